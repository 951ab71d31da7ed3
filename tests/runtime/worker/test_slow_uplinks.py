"""An elastic run on links that are slow for its devices: streamed deltas, catching up, standby, and changing links."""

import math
from dataclasses import replace
from itertools import pairwise, permutations
from random import Random

import pytest

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import ALONE_S, BATCH, FAST, FLOPS, RUN, homes, plan_of, storm, train
from shoal.core.loading import digest_of
from shoal.core.world import Link
from shoal.elastic.replicas.layout import LEFT_OUT
from shoal.mixing.deltas.agreed import AGREED
from shoal.mixing.deltas.streaming import StreamedDeltas
from shoal.mixing.pricing.loss_costs import steps_per_exact_step
from shoal.planners import planning
from shoal.simulation.virtual.faults import Arrive, Crash, Delay, Freeze, Partition, Strain
from shoal.simulation.virtual.world import VirtualWorld
from shoal.worlds.membership.roster import Roster
from shoal.worlds.peer import ROSTER
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

A, B, C = "p0000", "p0001", "p0002"
WIDER = "model.args.width=256"
PARAMETERS = 983_296
SHORT_STEPS = 64
STEP_S = 0.83
"""Timing simulations have about the proportions of an RTX 4090 with an 8B model, whose uplink carries 0.2 bits."""


def cards(n, bits):
    """With links that carry so many bits per parameter while two members take a step."""
    bandwidth = bits * PARAMETERS / 8 / (STEP_S / 2)
    return flat(n, latency=0.02, bandwidth=bandwidth, flops=6 * PARAMETERS * 192 / STEP_S, memory_bandwidth=1e11)


def dropped(bits, factor, *, at, seconds=1e9):
    return slowdown(2, at=at, bandwidth=cards(2, bits).link(A, B).bandwidth_bytes_per_s / factor, seconds=seconds)


def slowdown(n, *, at, bandwidth, seconds=1e9):
    links = frozenset(permutations(homes(n, FAST).peers, 2))
    return Strain(links=links, at=at, seconds=seconds, bandwidth=bandwidth)


def sent_bytes(played, *kinds):
    spans = played.simulation.traces[A].spans
    return sum(span.args["bytes"] for span in spans if span.lane == "send" and (span.name in kinds or not kinds))


def periods(played):
    return [choice["mixing"].get("period") for choice in played.choices]


def stalls(played):
    return sum(event.kind == "link-stalled" for event in played.simulation.traces[A].events)


@pytest.fixture(scope="module")
def long_job(make_job):
    return make_job(*RUN, WIDER, "run.steps=100", "run.log_every=10")


@pytest.fixture(scope="module")
def alone_s(long_job):
    seconds = train(long_job, cards(1, 1.0), numeric=False).seconds
    assert seconds == pytest.approx(100 * STEP_S, rel=0.05)
    return seconds


@pytest.mark.parametrize(("bits", "period"), [(2.0, 1), (0.2, 6), (0.1, 12)])
def test_the_period_is_the_shortest_that_the_link_carries(long_job, alone_s, bits, period):
    played = train(long_job, cards(2, bits), numeric=False)
    assert periods(played)[0] == period
    assert alone_s / played.seconds > 1.8


def test_the_host_works_alone_behind_a_useless_link_and_says_why(long_job, alone_s):
    played = train(long_job, cards(2, 0.01), numeric=False)
    assert played.choices[0]["standby"] == (B,)
    assert "Mbit/s costs more" in played.reports("note")[0]["text"]
    assert played.outcomes[B].stopped
    assert played.seconds < alone_s / 0.95


@pytest.mark.parametrize(("bits", "at_end"), [(5000.0, "gradients"), (60.0, "deltas"), (8.0, "deltas"), (0.2, "alone")])
def test_a_link_that_drops_fiftyfold_costs_less_than_one_machine_would(long_job, alone_s, bits, at_end):
    played = train(long_job, cards(2, bits), dropped(bits, 50, at=10.0), numeric=False)
    last = played.choices[-1]
    method = "alone" if last["standby"] else "deltas" if "period" in last["mixing"] else "gradients"
    assert method == at_end
    assert played.seconds < alone_s / (0.95 if at_end == "alone" else 1.5)


@pytest.fixture(scope="module")
def short_job(make_job):
    """It takes one machine 53 s, so a stall may cost less than 3 s."""
    return make_job(*RUN, WIDER, f"run.steps={SHORT_STEPS}", "run.keep_best=true", 'mixing.bucket="1 MiB"')


def exact_steps(played):
    """The progress of a run of two members."""
    firsts = [choice["step"] for choice in played.choices]
    lengths = [after - before for before, after in pairwise([*firsts, SHORT_STEPS])]
    costs = [steps_per_exact_step(choice["mixing"], members=2, steps=SHORT_STEPS) for choice in played.choices]
    return sum(length / cost for length, cost in zip(lengths, costs, strict=True))


@pytest.mark.parametrize("at", [0.0, 1.0, 3.0, 26.5])  # the greeting, the first steps, and the last deltas
def test_a_friend_is_worth_no_less_than_one_machine_whenever_its_link_drops(short_job, at):
    played = train(short_job, cards(2, 0.2), dropped(0.2, 50, at=at), numeric=False)
    assert stalls(played) == 1
    assert exact_steps(played) * STEP_S / played.seconds > 0.96


@pytest.mark.parametrize("links", [{(A, B), (B, A)}, {(A, B)}, {(B, A)}], ids=["both", "uplink", "downlink"])
def test_the_host_does_not_wait_for_a_ballot_over_a_stalled_link(short_job, links):
    stall = Strain(links=frozenset(links), at=1.0, seconds=1e9, bandwidth=300.0)
    played = train(short_job, cards(2, 0.08), stall, numeric=False)
    lost_steps = played.reports("members")[-1]["again"] / BATCH
    assert [choice["standby"] for choice in played.choices] == [(), (B,)]
    assert "whose link has stalled" in played.reports("note")[-1]["text"]
    assert played.outcomes[B].stopped
    assert (SHORT_STEPS - lost_steps) * STEP_S / played.seconds > 0.95


@pytest.mark.parametrize(
    "fault",
    [Delay(0.3), slowdown(2, at=0.8, bandwidth=1.0, seconds=1.0), slowdown(2, at=20.0, bandwidth=1.0, seconds=2.0)],
    ids=["jitter", "early outage", "later outage"],
)
def test_jitter_and_short_outages_are_not_taken_for_a_slow_link(short_job, fault):
    played = train(short_job, cards(2, 0.2), fault, numeric=False)
    assert not stalls(played)
    assert periods(played) == [6]


def test_the_ballot_after_a_stall_does_not_fill_the_link_with_repetitions(short_job):
    played = train(short_job, cards(2, 0.2), dropped(0.2, 400, at=5.0), numeric=False)
    assert played.choices[-1]["standby"] == (B,)
    assert sent_bytes(played, ROSTER) < 700


def test_a_step_that_outlasts_the_wait_deadline_on_a_slowed_link_is_not_repeated_for_ever(long_job):
    cluster = flat(2, latency=0.02, bandwidth=1e5, flops=2e6, memory_bandwidth=1e11)
    played = train(long_job, cluster, slowdown(2, at=2000.0, bandwidth=2e3), numeric=False)
    assert periods(played)[0] is None
    assert periods(played)[-1] == 1
    assert len(played.choices) < 5


def test_a_link_that_is_a_few_times_slower_gets_a_longer_period_within_a_few_steps(long_job):
    played = train(long_job, cards(2, 1.3), dropped(1.3, 3, at=5.0), numeric=False)
    assert periods(played) == [1, 3]
    assert played.choices[1]["step"] < 20


def test_a_friend_on_standby_trains_again_when_its_link_recovers(make_job):
    job = make_job(*RUN, WIDER, "run.steps=600", "run.log_every=100")
    played = train(job, cards(2, 0.4), dropped(0.4, 50, at=10.0, seconds=60.0), numeric=False)
    assert [choice["standby"] for choice in played.choices] == [(), (B,), (B,), ()]
    assert periods(played)[-1] == periods(played)[0]


def test_a_friend_on_standby_trains_again_when_its_device_recovers(make_job):
    job = make_job(*RUN, WIDER, "run.steps=300", "run.log_every=10", "batch.size=8")
    played = train(job, cards(2, 1.3), slow=(B, 10.0, 40.0), numeric=False)
    assert 0 in [choice["shares"].get(B, 0) for choice in played.choices]
    assert played.choices[-1]["shares"] == {A: 4, B: 4}


def test_a_member_that_only_pauses_is_not_taken_for_a_slow_link(long_job):
    played = train(long_job, cards(2, 2.0), Freeze(B, 10.0, 0.4), slow=(B, 20.0, 21.0), numeric=False)
    assert not stalls(played)
    assert {choice["standby"] for choice in played.choices} == {()}


def test_the_host_computes_throughout_a_join(long_job, alone_s):
    played = train(long_job, cards(2, 0.5), Arrive(B, 10.0), first=1, numeric=False)
    assert [(choice["shares"], choice["standby"]) for choice in played.choices] == [
        ({A: 12}, ()),
        ({A: 12}, (B,)),
        ({A: 6, B: 6}, ()),
    ]
    assert played.choices[2]["step"] - played.choices[1]["step"] >= 7
    assert max(after - before for before, after in pairwise(played.ends)) < 2.5 * STEP_S
    assert sent_bytes(played, "snapshot", "state") < 1.1 * PARAMETERS


def longest_pause(played):
    """Between two computations of the host."""
    spans = sorted((span.start, span.stop) for span in played.simulation.traces[A].spans if span.lane == "compute")
    return max(start - end for (_, end), (start, _) in pairwise(spans))


@pytest.mark.parametrize("devices", [1, 2])
def test_a_joiner_measures_both_directions_of_its_link_while_the_host_computes(long_job, monkeypatch, devices):
    monkeypatch.setattr(VirtualWorld, "link", lambda world, to: Link(0.0, math.inf))
    bandwidths = {(0, 1): 1.5e5, (1, 0): 5e4}
    cluster = flat(
        1 + devices,
        flops=6 * PARAMETERS * 192 / STEP_S,
        memory_bandwidth=1e11,
        hosts=[0, 1, 1][: 1 + devices],
        link=lambda a, b: (1e-5, 1e10) if a == b else (0.02, bandwidths[a, b]),
    )

    def roster(loop, me, members, **options):
        """A machine's devices join together, as they do in real processes."""
        return Roster(loop, me, members, siblings={*cluster.peers[1:]} - {me} if me != A else (), **options)

    monkeypatch.setattr("shoal.simulation.virtual.membership.Roster", roster)
    arrivals = [Arrive(peer, 10.0) for peer in cluster.peers[1:]]
    played = train(long_job, cluster, *arrivals, first=1, numeric=False, cluster=cluster)
    for sender, to, expected in ((A, cluster.peers[-1], 1.5e5), (cluster.peers[-1], A, 5e4)):
        links = [event.fields for event in played.simulation.traces[sender].events if event.kind == "link"]
        measured = next(link["bandwidth_bytes_per_s"] for link in links if link["to"] == to)
        assert measured == pytest.approx(expected, rel=0.05)
    assert not played.choices[-1]["standby"]
    assert longest_pause(played) < 0.3


SLOW = (0.02, 2e4)
"""For the narrow model: its snapshot takes about two steps, and exact gradients take seven."""
NARROW_PARAMETERS = 7696
STEPS = 40


@pytest.fixture(scope="module")
def job(make_job):
    return make_job(*RUN, f"run.steps={STEPS}", "run.eval_every=10", "run.keep_best=true")


@pytest.fixture(scope="module")
def loss_alone(job):
    return train(job, homes(1, FAST)).stayed[0].eval_loss


@pytest.mark.quick
def test_evaluations_and_the_final_model_need_no_traffic(job, loss_alone):
    played = train(job, homes(2, SLOW))
    assert periods(played) == [1]
    assert sent_bytes(played, "deltas") > 0.9 * sent_bytes(played)
    assert played.stayed[0].digest == played.stayed[1].digest
    assert played.stayed[0].eval_loss < 1.01 * loss_alone
    assert [fields["step"] for fields in played.reports("eval")] == [10, 20, 30, 40]
    assert 0.8 < played.reports("step")[-1]["progress"] < 1


def test_a_machine_with_two_devices_sends_one_delta(job, loss_alone):
    cluster = flat(4, flops=FLOPS, hosts=[0, 0, 1, 1], link=lambda a, b: FAST if a == b else SLOW)
    played = train(job, cluster, cluster=cluster)
    assert periods(played) == [1]
    for sender, expected in ((A, STEPS * math.ceil(NARROW_PARAMETERS / 512) * (512 / 8 + 4)), (B, 0)):
        spans = played.simulation.traces[sender].spans
        sent = [span.args for span in spans if (span.lane, span.name) == ("send", "deltas")]
        assert sum(args["bytes"] for args in sent if args["to"] >= C) == expected
    assert len({outcome.digest for outcome in played.stayed}) == 1
    assert played.stayed[0].eval_loss < 1.02 * loss_alone


def test_a_joiner_that_has_caught_up_does_not_set_the_model_back(job, loss_alone):
    played = train(job, homes(2, SLOW), Arrive(B, 10 * ALONE_S), first=1)
    assert [choice["standby"] for choice in played.choices] == [(), (B,), ()]
    assert played.stayed[0].digest == played.stayed[1].digest
    assert played.stayed[0].eval_loss < 1.01 * loss_alone


def test_members_that_were_cut_off_do_not_wait_to_merge(job):
    played = train(job, homes(2, (0.02, 1e4)), Partition(((B,),), 1.0, 2.0))
    assert periods(played)[-1] == 1
    assert played.reports("members")[0]["left"] == [B]
    assert not sent_bytes(played, "state")
    assert played.stayed[0].digest == played.stayed[1].digest


@pytest.fixture
def agreed_digests(monkeypatch):
    """(membership, version) → the digests of the agreed weights at each member."""
    digests = {}
    end = StreamedDeltas.end

    async def recording(self, t):
        await end(self, t)
        agreed = [piece for block in self.blocks for _, piece in block.pieces(block.mixing_state[AGREED])]
        digests.setdefault((self.world.members, self.blocks[0].shared_version), set()).add(digest_of(agreed))

    monkeypatch.setattr(StreamedDeltas, "end", recording)
    return digests


def hosted(job, root, cluster):
    return Members(job, plan_of(job), cluster, root)


@pytest.mark.parametrize("seed", sorted({*some(range(80), 5), 24}))  # in 24, one fails during the last evaluation
def test_members_agree_on_the_model_after_any_fault(job, loss_alone, tmp_path, agreed_digests, seed):
    random = Random(seed)
    seconds = STEPS * ALONE_S / 2
    n, first, faults = storm(seed, seconds)
    if seed % 3 == 1:
        faults.append(Partition(((random.choice((A, B)),),), random.uniform(0.5, 2.0), random.uniform(0.2, 1.0)))
    if seed % 3 == 2:
        faults.append(slowdown(n, at=random.uniform(1.0, seconds), bandwidth=2e3, seconds=random.uniform(2.0, 8.0)))
    members = hosted(job, tmp_path, homes(n, (0.02, 3e4)))
    session = members.run(members.cluster.peers[:first], *faults)
    finished = [peer for peer, outcome in session.outcomes.items() if not outcome.stopped]
    assert A in finished
    assert agreed_digests
    assert all(len(digests) == 1 for digests in agreed_digests.values())
    members.check_exports(finished)
    assert session.outcomes[A].eval_loss < 1.05 * loss_alone


@pytest.mark.parametrize("seed", some(range(40), 4))
def test_a_bypassed_member_returns_and_all_agree_on_the_model(job, tmp_path, agreed_digests, seed):
    """Any of three members is the host, so that the coordinator of ballots may be the one that is bypassed."""
    random = Random(seed)
    host, stalled, third = random.sample((A, B, C), 3)
    links = frozenset(pair for pair in permutations((A, B, C), 2) if stalled in pair)
    at = random.uniform(0.6, 1.2)
    faults = [Strain(links=links, at=at, seconds=random.uniform(2.0, 3.0), bandwidth=random.choice((50.0, 500.0)))]
    if seed % 2:
        faults.append(Crash(third, at=at + random.uniform(0.5, 3.0)))
    cluster = homes(3, (0.02, 3e4))
    plan = planning.plan(job, replace(cluster, devices=(cluster.device(host),)))
    members = Members(job, plan, cluster, tmp_path)
    session = members.run((A, B, C), *faults)
    assert seed % 2 or any(membership.bypassed == (stalled,) for membership, _ in agreed_digests)
    assert all(len(digests) == 1 for digests in agreed_digests.values())
    assert not any(outcome.stopped for outcome in session.outcomes.values())
    members.check_exports(list(session.outcomes))


def test_survivors_return_to_the_last_round_that_all_have(job, agreed_digests, monkeypatch):
    """The last messages of the member that fails reach only one of the others."""
    undone = []
    undo = StreamedDeltas.undo
    monkeypatch.setattr(StreamedDeltas, "undo", lambda self, rounds: undone.append(rounds) or undo(self, rounds))
    lost = []
    send = VirtualWorld.send

    async def losing(self, to, tag, body, **options):
        if (self.me, to) == (C, B) and (lost or (tag.kind == "updates" and self.now() > 0.6)):
            lost.append(tag)
        else:
            await send(self, to, tag, body, **options)

    monkeypatch.setattr(VirtualWorld, "send", losing)
    played = train(job, homes(3, (0.02, 4e4)), Crash(C, at=1.0))
    assert undone
    assert not sent_bytes(played, "state", "snapshot")
    assert all(len(digests) == 1 for digests in agreed_digests.values())
    assert played.outcomes[A].digest == played.outcomes[B].digest


def test_members_resume_their_deltas_without_a_transfer(job, loss_alone, tmp_path):
    members = hosted(job.with_values({"run.checkpoint_every": 15}), tmp_path, homes(2, SLOW))
    assert not members.run((A, B), Crash(A, step=18), Crash(B, step=18)).outcomes
    session = members.run((A, B))
    assert session.fields(A, "start")[0]["first_step"] == 15
    assert session.ended_at[A] < 0.7 * (STEPS - 15) * ALONE_S
    assert session.outcomes[A].eval_loss < 1.02 * loss_alone
    members.check_exports((A, B))


def test_a_member_that_comes_too_late_to_help_gets_the_final_model_after_the_host_has_saved_it(job, tmp_path):
    members = hosted(job, tmp_path, homes(2, (0.02, 5e3)))
    session = members.run((A,), Arrive(B, (STEPS - 6) * ALONE_S))
    assert "would not repay" in session.fields(B, "note")[0]["text"]
    kinds = [(peer, report.kind) for peer, report in session.reports if report.fields.get("step") == STEPS]
    assert kinds.index((A, "checkpoint")) < kinds.index((B, "checkpoint"))
    members.check_exports((A, B))


def test_a_member_that_cannot_be_given_the_final_model_is_told_how_to_get_it(job, tmp_path):
    members = hosted(job, tmp_path, homes(2, (0.02, 150.0)))
    session = members.run((A, B))
    assert session.outcomes[A].missing == (B,)
    assert session.fields(B, "note")[-1]["text"] == LEFT_OUT
    assert session.fields(B, "step")[-1]["step"] == STEPS
    assert [session.outcomes[peer].left_out for peer in (A, B)] == [False, True]


def test_the_run_ends_at_the_deadline_if_no_handover_is_agreed(job, tmp_path, monkeypatch):
    members = hosted(job.with_values({"run.wait_deadline": 30.0}), tmp_path, homes(2, (0.02, 5e3)))
    requests = []
    monkeypatch.setattr(VirtualWorld, "renew", lambda world: requests.append(world.now()))
    session = members.run((A,), Arrive(B, (STEPS - 6) * ALONE_S))
    assert 30.0 < session.ended_at[A] - requests[-1] < 32.0
    assert session.outcomes[A].missing == (B,)
    assert not session.outcomes[A].stopped
    assert session.fields(B, "note")[-1]["text"] == LEFT_OUT


def test_a_member_on_standby_gets_the_model_of_a_run_that_stops_early(job, tmp_path):
    stalling = job.with_values({"optimizer.lr": 1e-30, "run.patience": 1, "run.eval_every": 2})
    session = hosted(stalling, tmp_path, homes(2, (0.02, 5e3), speed={1: 0.05})).run((A, B))
    assert session.fields(B, "waiting")[0]["text"] == "on standby"
    assert session.outcomes[A].step < STEPS
    assert session.outcomes[B].digest == session.outcomes[A].digest
    assert session.outcomes[A].missing == ()
