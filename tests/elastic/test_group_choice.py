"""What a large group decides for a long job on an 8B model, with home uplinks."""

from dataclasses import replace
from itertools import cycle, pairwise
from random import Random
from unittest import mock

import pytest

from elastic import crowds
from elastic.crowds import BATCH, BATCH_S, HOST, LEAST_PASS_S, UPLINK_BYTES_PER_S, Crowd
from shoal.cluster.cards import device_names
from shoal.cluster.pass_cost import PassCost
from shoal.core.plan import BlockSpec, Costs, ParamSlice
from shoal.data.block_leases import BlockOrder
from shoal.data.shards import Index
from shoal.elastic.decision import decide
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.replicas.tuning import Tuner
from shoal.elastic.reports import Compute, MemberLinks, MemberReport, Stock, Wishes
from shoal.mixing.pricing import subsets
from shoal.mixing.pricing.prices import Deltas
from shoal.preparation.defaults import open_defaults

pytestmark = pytest.mark.system

FRIEND = "friend-1"
NEWCOMER = MemberState(met=(0,) * crowds.BUCKETS)


def decided(
    members,
    card="T4",
    *settings,
    uplinks=None,
    speeds=None,
    noise=0.0,
    seed=0,
    previous=None,
    states=None,
    path=(),
    corpus=None,
    stocks=None,
    least_s=LEAST_PASS_S,
):
    """`uplinks`, `speeds`: member → its own, as a share of the usual one. `states`: member → what it holds. `path`:
    the ends of a very slow one. `stocks`: member → what it has of the `corpus`."""
    job = crowds.job_of(Crowd(members=members, settings=settings))
    random = Random(seed)
    peers = sorted(device_names(members))

    def noisy(value):
        return value * random.uniform(1 - noise, 1 + noise)

    def report(peer):
        uplink = UPLINK_BYTES_PER_S * (uplinks or {}).get(peer, 1.0)
        sample_s = BATCH_S[card] / BATCH / (speeds or {}).get(peer, 1.0)
        cost = PassCost(sample_s=sample_s, least_s=least_s, micro=BATCH)
        bandwidths = {other: uplink / 1000 if {peer, other} == {*path} else uplink for other in peers if other != peer}
        return MemberReport(
            held=(states or {}).get(peer, NEWCOMER),
            compute=Compute(machine=peer, speed=noisy(cost.speed), pass_cost=cost, micro=BATCH),
            links=MemberLinks(near={other: (noisy(0.02), noisy(each)) for other, each in bandwidths.items()}),
            wishes=Wishes(is_host=peer == HOST),
            stock=(stocks or {}).get(peer, Stock()),
        )

    rules = ReplicaRules(job, crowds.plan_of(job))
    if corpus is not None:
        rules.block_order = BlockOrder(corpus, job.run.seed, job.batch.size, job.run.steps)
    return decide({peer: report(peer) for peer in peers}, previous, rules)


def worth(members, card="T4", *settings):
    return BATCH_S[card] / decided(members, card, *settings).order.choice.cost_s


@pytest.mark.parametrize("card", BATCH_S)
@pytest.mark.parametrize("steps", [pytest.param(200, marks=pytest.mark.slow), 20000])
def test_doubling_a_group_never_lowers_its_worth(card, steps):
    worths = [worth(members, card, f"run.steps={steps}") for members in (2, 4, 8, 16, 32, 64)]
    assert all(more >= fewer * (1 - 1e-9) for fewer, more in pairwise(worths)), worths
    assert worths[-1] > 1.2 * worths[0]


def test_32_slow_cards_are_worth_clearly_more_than_16():
    assert worth(32) > 1.25 * worth(16)


def of_mixed_cards(members, batch):
    """A step takes as long with any `batch`, and the uplinks make a larger one pay."""
    speeds = dict(zip(device_names(members), cycle([share * batch / 32 for share in (1, 0.5, 0.7, 0.25)])))
    settings = (f"batch.size={batch}", "batch.adjustable=true", "run.steps=5869")
    uplinks = dict.fromkeys(speeds, 0.075)
    return decided(members, "T4", *settings, speeds=speeds, uplinks=uplinks, least_s=0.0).order.choice


def test_a_decision_does_not_cost_more_for_a_larger_batch():
    def counts(batch):
        with (
            mock.patch.object(Tuner, "group", autospec=True, side_effect=Tuner.group) as divisions,
            mock.patch.object(Tuner, "seconds", lambda *given: shares.append(None) or seconds(*given)),
        ):
            shares = []
            assert of_mixed_cards(30, batch).stride > 1
        return divisions.call_count, len(shares)

    seconds = Tuner.seconds
    divisions, shares = counts(512)
    more_divisions, more_shares = counts(8192)
    assert divisions < 600
    assert more_divisions < 1.25 * divisions
    assert more_shares < 1.25 * shares


def test_the_few_batches_that_are_tried_lose_under_one_percent(monkeypatch):
    choice = of_mixed_cards(16, 512)
    monkeypatch.setattr(subsets, "COARSE_GROWTH", 1.0)
    exhaustive = of_mixed_cards(16, 512)
    assert exhaustive.stride > 1
    assert choice.cost_s < 1.01 * exhaustive.cost_s


def test_slower_members_get_one_sample_each_of_a_small_batch_that_fits_their_speeds():
    speeds = dict(zip(device_names(20), [1.04] * 12 + [0.52] * 8, strict=True))
    choice = decided(20, "T4", "run.steps=20000", speeds=speeds, least_s=0.0).order.choice
    assert sorted(choice.shares.values()) == [1] * 8 + [2] * 12


def test_two_members_take_the_plain_mean_and_the_jobs_batch():
    choice = decided(2, "4090").order.choice
    assert ([*choice.options], choice.stride, [*choice.shares.values()]) == (["period"], 1, [4, 4])


def test_a_group_beyond_the_batch_takes_several_steps_at_once():
    decision = decided(16)
    choice = decision.order.choice
    assert (len(choice.workers), sum(choice.shares.values())) == (16, choice.stride * BATCH)
    assert choice.options["momentum"] > 0.5
    assert f"takes {sum(choice.shares.values())} samples at once" in decision.reason


@pytest.mark.parametrize("members", [3, 5, 7, 11, 15])
def test_a_group_of_any_size_has_equal_shares_and_gains_from_its_last_member(members):
    shares = decided(members).order.choice.shares.values()
    assert (len(shares), min(shares)) == (members, max(shares))
    assert worth(members) > worth(members - 1)


@pytest.mark.parametrize("setting", ["batch.adjustable=false", f"batch.size={BATCH}"])
def test_a_size_that_the_user_wrote_is_kept_with_a_note(setting):
    decision = decided(16, "T4", setting)
    assert (decision.order.choice.stride, len(decision.order.choice.workers)) == (1, BATCH)
    assert "set batch.adjustable = true" in decision.reason


def test_a_size_from_the_command_line_may_be_marked_too():
    job = crowds.job_of(Crowd(members=2, settings=("batch.size=8", "batch.adjustable=true")))
    assert open_defaults(job).batch.adjustable


def test_an_optimizer_that_the_rule_does_not_suit_keeps_its_settings():
    choice = decided(16, "T4", "optimizer.name=sgd").order.choice
    assert (choice.stride, [*choice.options]) == (1, ["period"])


def test_options_that_the_job_sets_are_kept():
    choice = decided(8, "T4", "mixing.period=12", "mixing.momentum=0.25").order.choice
    assert choice.options == {"period": 12, "momentum": 0.25}


def test_unequal_members_get_the_outer_momentum_of_as_many_equal_ones():
    unequal = decided(4, "T4", "mixing.period=4", speeds={HOST: 5.0}).order.choice
    equal = decided(4, "T4", "mixing.period=4").order.choice
    assert sorted(unequal.shares.values()) == [1, 1, 1, 5]
    assert unequal.options["momentum"] == equal.options["momentum"] == 0.42


def test_chunks_follow_the_uplinks():
    choice = decided(8, uplinks={FRIEND: 0.45, "friend-2": 0.7}).order.choice
    owners = choice.options["owners"]
    assert FRIEND in choice.workers
    assert FRIEND not in owners
    assert 0 < owners["friend-2"] < 0.6 * owners[HOST]


def test_a_member_on_a_useless_link_is_left_out_of_a_large_group():
    choice = decided(17, uplinks={FRIEND: 0.01}).order.choice
    assert (len(choice.workers), FRIEND in choice.shares) == (16, False)


def test_a_slow_link_is_named_only_for_a_member_that_would_otherwise_train():
    uplinks = {FRIEND: 0.01, "friend-2": 0.01}
    reason = decided(8, uplinks=uplinks, speeds={"friend-2": 0.01}).reason
    assert f"no samples for {FRIEND}, since the others would wait for {FRIEND}'s uplink of 0.2 Mbit/s" in reason
    assert "no samples for friend-2, since that would not make the run faster: friend-2 takes" in reason


@pytest.mark.parametrize("members", [6, 25, 30])
def test_a_member_that_has_received_the_model_keeps_it_while_the_next_one_receives_it(members):
    """A further member may not pay while the snapshot takes half of the links."""
    *holders, first, second = device_names(members)
    received = replace(NEWCOMER, bases={"snapshot": 190}, snapshot="snapshot", received=1.0)
    trained = replace(received, line="a", lines={"a": 0}, trunk="a", local=True, done=200, met=(180, 180), undoable=2)
    states = dict.fromkeys(holders, trained)
    before = decided(members, states=states)
    assert before.order.catching_up == tuple(sorted((first, second)))
    admission = decided(members, states=states | {first: received}, previous=before).order.admission
    assert (admission.promoted, admission.receivers, admission.snapshot) == ((first,), (second,), "snapshot")


@pytest.mark.parametrize("card", ["T4", pytest.param("4090", marks=pytest.mark.slow)])
def test_noise_changes_nothing_in_a_group_of_64(card):
    first = decided(64, card, noise=0.08)
    assert "owners" not in first.order.choice.options
    decision = decided(64, card, noise=0.08, seed=1, previous=first)
    assert decision.order.choice.outline == first.order.choice.outline


def test_the_owners_outer_step_is_priced():
    def step_s(momentum):
        return Deltas(1, momentum=momentum).step_s(group)

    job = crowds.job_of(Crowd(members=4))
    matrix = BlockSpec(
        name="w", slices=(ParamSlice(name="w", shape=(512, 512), dtype="float32"),), decay=False, ready=1
    )
    costs = Costs(forward_flops=1e10, backward_flops=2e10)
    peers = sorted(device_names(4))
    times = Tuner(
        fixed={},
        plan=replace(crowds.plan_of(job), blocks=(matrix,), costs=costs),
        micro=BATCH,
        speeds=dict.fromkeys(peers, 1.0),
        links={peer: {other: (0.0, 1e15) for other in peers if other != peer} for peer in peers},
    )
    group = times.group(dict.fromkeys(peers, BATCH // 4))
    flops = 5 * 3 * 2 * 512**3  # five iterations of three products
    assert step_s(0.5) - step_s(0.0) == pytest.approx(flops / 4 / 3e10)


def test_32_fast_cards_all_train_with_a_long_period_if_the_run_has_enough_rounds_for_it():
    uplinks = dict.fromkeys(device_names(32), 0.2)
    long = decided(32, "4090", "run.steps=200000", uplinks=uplinks).order.choice
    assert len(long.workers) == 32
    assert long.options["period"] > 32
    assert long.step_s < 1.1 * long.compute_s
    short = decided(32, "4090", "run.steps=1000", uplinks=uplinks).order.choice
    assert short.options.get("period", 0) <= 32


def test_a_slow_path_that_a_method_cannot_avoid_costs_one_of_its_ends():
    path = ("friend-2", "friend-3")
    workers = decided(5, "T4", 'mixing={name="adaptive", period=8, hops=1}', path=path).order.choice.workers
    (idle,) = {*device_names(5)} - {*workers}
    assert idle in path


@pytest.mark.parametrize("friends_have_all", [False, True])
def test_a_host_that_uploads_the_corpus_owns_smaller_chunks(friends_have_all):
    """Seven T4s train on 1 MB of these tokens per second."""
    corpus = Index.synthetic(blocks=80, shards=1, windows=2000, sequence=1 << 16)
    friends = [peer for peer in device_names(8) if peer != HOST]
    stocks = {peer: Stock(blocks=tuple(range(80)) if friends_have_all else (k,)) for k, peer in enumerate(friends)}
    stocks[HOST] = Stock(is_origin=True)
    choice = decided(8, "T4", "run.steps=20000", corpus=corpus, stocks=stocks).order.choice

    assert len(choice.workers) == 8
    owners = choice.options.get("owners") or dict.fromkeys(choice.workers, 1)
    assert (owners.get(HOST, 0) < owners[FRIEND] / 2) == (not friends_have_all)
