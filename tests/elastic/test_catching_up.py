"""Members that lack the model of a run that streams deltas: joiners, members that return, and the end of the run."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from safetensors.torch import load_file

from runtime.worker.hosted import Members
from runtime.worker.test_adaptive import ALONE_S, FAST, FLOPS, RUN, Played, homes, plan_of, train
from runtime.worker.test_own_trouble import members_of
from runtime.worker.test_slow_uplinks import NARROW_PARAMETERS, PARAMETERS, STEP_S, WIDER, agreed_digests
from shoal.cluster import Cluster
from shoal.core.world import Peer
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.elastic.stages.replication import SHARD
from shoal.mixing.deltas.agreed import AGREED
from shoal.simulation.virtual.faults import Arrive, Crash, Freeze, Partition, Strain
from shoal.simulation.virtual.world import VirtualWorld
from worlds.clusters import flat

__all__ = ["agreed_digests"]
pytestmark = pytest.mark.system

A, B, C, D, E = homes(5, FAST).peers
SNAPSHOT_S = 17.0
"""On one uplink, as for the adapter of an 8B model at 20 Mbit/s."""


def cards(n: int, *, down: float = 1.0, step_s: float = STEP_S) -> Cluster:
    """All links of a member share its uplink. Its downlink is `down` times as fast."""
    up = PARAMETERS / SNAPSHOT_S
    flops = 6 * PARAMETERS * 192 / step_s
    return flat(n, latency=0.02, bandwidth=up, up=up, down=down * up, flops=flops, memory_bandwidth=1e11)


def snapshots(played: Played, to: Peer | None = None, senders: tuple[Peer, ...] = (A, B, C, D, E)) -> float:
    """How many have been sent."""
    traces = [trace for peer, trace in played.simulation.traces.items() if peer in senders]
    spans = [span for trace in traces for span in trace.spans if (span.lane, span.name) == ("send", "snapshot")]
    return sum(span.args["bytes"] for span in spans if to in (None, span.args["to"])) / PARAMETERS


def trains_from(played: Played, peer: Peer, after: float = 0.0) -> float:
    """When `peer` first begins an epoch together with the host."""
    events = [event for event in played.simulation.traces[peer].events if event.kind == "synchronisation"]
    return next(event.at for event in events if event.at > after and A in event.fields["shares"])


@pytest.fixture(scope="module")
def wide_job(make_job):
    return make_job(*RUN, WIDER, "run.steps=70", "run.log_every=20")


def test_a_joiner_keeps_its_snapshot_under_an_epoch_every_five_seconds(wide_job, monkeypatch):
    before_step = ReplicaLayout.before_step

    async def renewing(layout):
        if layout._history.done % round(5 / STEP_S) == 0:
            layout._world.renew()
        await before_step(layout)

    monkeypatch.setattr(ReplicaLayout, "before_step", renewing)
    played = train(wide_job, cards(2), Arrive(B, 10.0), first=1, numeric=False)
    assert sum(choice["standby"] == (B,) for choice in played.choices) >= 4
    assert 1.0 <= snapshots(played) < 1.2
    assert trains_from(played, B) < 10 + 1.4 * SNAPSHOT_S


@pytest.mark.parametrize(
    "fault",
    [Crash(B, at=20.0), pytest.param(Partition(((C,),), 20.0, 2.0), marks=pytest.mark.slow)],
    ids=["sender", "joiner"],
)
def test_a_joiner_keeps_its_snapshot_after_a_failure(make_job, fault):
    job = make_job(*RUN, WIDER, "run.steps=200", "run.log_every=20")
    played = train(job, cards(3, down=4.0, step_s=1.5 * STEP_S), Arrive(C, 10.0), fault, first=2, numeric=False)
    assert min(snapshots(played, senders=(A,)), snapshots(played, senders=(B,))) > 0.1
    assert 1.0 <= snapshots(played) < 1.2
    assert played.choices[-1]["shares"][C]


def test_four_friends_who_arrive_one_after_another_finish_no_later_than_one(make_job):
    job = make_job(*RUN, WIDER, "run.steps=200", "run.log_every=20")
    arrivals = [Arrive(peer, 10.0 + 14 * k) for k, peer in enumerate((B, C, D, E))]
    one = train(job, cards(2), arrivals[0], first=1, numeric=False)
    four = train(job, cards(5), *arrivals, first=1, numeric=False)
    assert four.seconds <= one.seconds
    assert max(snapshots(four, to=peer) for peer in (B, C, D, E)) < 1.2


@pytest.mark.slow
def test_friends_who_arrive_during_a_transfer_train_about_as_soon_as_the_links_allow(make_job):
    """Each has its downlink or the free part of the uplinks to itself, from when the one before it is done."""
    job = make_job(*RUN, WIDER, "run.steps=90", "run.log_every=20")
    played = train(job, cards(4, step_s=3.8), Arrive(B, 10.0), Arrive(C, 25.0), Arrive(D, 40.0), first=1, numeric=False)
    times = [trains_from(played, peer) for peer in (B, C, D)]
    for before, after in zip([10.0, *times], times, strict=False):
        assert after - before < SNAPSHOT_S + 3 * 3.8


@pytest.mark.parametrize("n", [pytest.param(2, marks=pytest.mark.slow), 4])
def test_a_member_that_was_cut_off_for_seconds_needs_no_transfer(make_job, n):
    job = make_job(*RUN, WIDER, "run.steps=60", "run.log_every=20")
    played = train(job, cards(n, step_s=3.8), Partition(((B,),), 20.0, 6.0), numeric=False)
    assert not snapshots(played)
    assert trains_from(played, B, after=26.0) < 26.0 + 2.1 * 3.8
    assert len(played.choices[-1]["shares"]) == n


STEPS = 48
NARROW = (0.02, 8e3)
"""A snapshot of the narrow model takes about a second, or four steps of one member."""


@pytest.fixture(scope="module")
def job(make_job):
    return make_job(*RUN, f"run.steps={STEPS}", "mixing.period=3")


@pytest.fixture(scope="module")
def undisturbed_loss(job):
    return train(job, homes(2, NARROW)).stayed[0].eval_loss


@pytest.mark.parametrize(
    ("n", "first", "faults"),
    [
        (3, 1, [Arrive(B, 0.5), Arrive(C, 1.3)]),
        (2, 2, [Partition(((B,),), 2.0, 0.8)]),
        pytest.param(2, 2, [Freeze(B, 2.0, 0.8), Freeze(A, 4.5, 0.8)], marks=pytest.mark.slow),
    ],
    ids=["joiners", "cut off", "sleepers"],
)
def test_set_backs_leave_equal_weights_and_do_no_harm(job, undisturbed_loss, agreed_digests, n, first, faults):
    played = train(job, homes(n, NARROW), *faults, first=first)
    assert len(played.choices[-1]["shares"]) == n
    assert bool(snapshots(played)) == (first < n)
    assert all(len(digests) == 1 for digests in agreed_digests.values())
    assert len({outcome.digest for outcome in played.outcomes.values()}) == 1
    assert played.stayed[0].eval_loss < 1.01 * undisturbed_loss


def test_the_checkpoint_after_a_return_stores_the_agreed_weights(job, tmp_path):
    members = Members(job.with_values({"run.steps": 30}), plan_of(job), homes(2, NARROW), tmp_path)
    session = members.run((A, B), Partition(((B,),), 1.0, 0.5))
    assert [fields["came"] for fields in session.fields(A, "members")] == [[], [B]]
    for peer in (A, B):
        shard = load_file(tmp_path / peer / "checkpoints" / "step-00000030" / f"{peer}.safetensors")
        agreed = {key.partition("/")[2]: value for key, value in shard.items() if key.startswith(f"mixing.{AGREED}/")}
        assert agreed
        torch.testing.assert_close(agreed, {name: shard[f"model/{name}"] for name in agreed}, rtol=0, atol=0)


def test_a_member_does_not_return_if_the_last_steps_could_not_repair_the_set_back(job):
    played = train(job, homes(2, NARROW), Freeze(B, STEPS * ALONE_S / 2 - 1.8, 2.2))
    assert played.choices[2]["standby"] == (B,)
    assert STEPS - 8 < played.choices[2]["step"] < STEPS


WEIGHTS_BYTES = 4 * NARROW_PARAMETERS
SHORT = 12
CRASH_S = 12.0


@pytest.fixture
def model_bytes(monkeypatch):
    """Sender and receiver → the bytes of training state."""
    sent = Counter[tuple[Peer, Peer]]()
    send = VirtualWorld.send

    async def counting(world, to, tag, body, **options):
        sent[world.me, to] += body.nbytes if tag.kind in ("state", "snapshot", "final-model", SHARD) else 0
        await send(world, to, tag, body, **options)

    monkeypatch.setattr(VirtualWorld, "send", counting)
    return sent


@pytest.mark.parametrize("faults", [[], [Crash(B, at=CRASH_S)]], ids=["undisturbed", "a holder fails"])
def test_the_final_model_is_one_copy_of_the_weights(make_job, tmp_path, model_bytes, faults):
    job = make_job(*RUN, f"run.steps={SHORT}")
    cluster = flat(3, flops=FLOPS, link=lambda a, b: (0.02, 2e3) if 2 in (a, b) else NARROW, speed={2: 0.1})
    members = Members(job, plan_of(job), cluster, tmp_path)
    session = members.run((A, B, C), *faults)
    members.check_exports([*session.outcomes])
    assert C in session.outcomes
    assert min(model_bytes[A, C], model_bytes[B, C]) > 0
    assert 0.7 < model_bytes.total() / WEIGHTS_BYTES < 1.2
    assert any(fields["text"].endswith(" left") for fields in session.fields(C, "waiting"))


@pytest.mark.parametrize("link", [FAST, NARROW], ids=["gradients", "deltas"])
def test_a_member_that_got_only_the_weights_resumes_with_more_steps(make_job, tmp_path, model_bytes, link):
    job = make_job(*RUN, f"run.steps={SHORT}")
    members = Members(job, plan_of(job), homes(2, (0.02, 2e3), speed={1: 0.1}), tmp_path)
    members.run((A, B))
    members.check_exports((A, B))
    assert model_bytes.total() < 2 * WEIGHTS_BYTES
    longer = job.with_values({"run.steps": 2 * SHORT})
    members = Members(longer, plan_of(job), homes(2, link), tmp_path)
    model_bytes.clear()
    session = members.run((A, B))
    assert session.fields(A, "start")[0]["first_step"] == SHORT
    assert bool(model_bytes.total()) == (link == FAST)
    members.check_exports((A, B))
    alone = Members(job, plan_of(job), homes(1, FAST), tmp_path / "alone")
    alone.run((A,))
    expected = alone.with_job(longer).run((A,)).outcomes[A].eval_loss
    assert session.outcomes[A].eval_loss < (1 + 1e-6 if link == FAST else 1.01) * expected


def test_the_copy_of_a_pools_checkpoint_goes_on_after_a_failure(make_job, tmp_path, model_bytes):
    members = members_of("pooled", make_job, tmp_path, "run.steps=2")
    members.run((A, B))
    nbytes = sum(file.stat().st_size for file in (tmp_path / A / "checkpoints").glob("step-*2/*.safetensors"))
    slow = Strain(links=frozenset({(A, C), (B, C)}), at=0.0, seconds=1e9, bandwidth=nbytes / 10)
    model_bytes.clear()
    members.run((A, B), Arrive(C, 2.0), slow, Crash(A, at=6.0), serving={A, B}, leaves={B: 25.0})
    members.check_exports((B, C))
    assert min(model_bytes[A, C], model_bytes[B, C]) > 0.2 * nbytes
    assert model_bytes[A, C] + model_bytes[B, C] < 1.2 * nbytes
