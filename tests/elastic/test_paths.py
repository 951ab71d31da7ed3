"""A single path between two members is cut or slow, while both reach all others."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from elastic import checks
from elastic.crowds import BATCH, HOST, Crowd, Measured, cluster_of, measure
from elastic.drawing import draw
from elastic.playing import play
from elastic.schedules import Event
from elastic.test_night import KEEP_S, MIDWAY_S, STEPS, D, MakeJob, notes, three
from elastic.test_returns import steps_of
from runtime.worker.test_own_trouble import A, B, C
from shoal.core.world import Members, Payload, Peer, Tag, World
from shoal.mixing.pricing.loss_costs import steps_per_exact_step
from shoal.simulation.virtual.faults import Arrive, Partition, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.wire import HEARTBEAT, HEARTBEAT_BYTES, Wire
from shoal.worlds.membership.peer_view import PeerView
from shoal.worlds.membership.voting import CUT_S
from shoal.worlds.process_peers import HEARTBEATS

pytestmark = pytest.mark.system


def cut(at: float, seconds: float, *paths: tuple[Peer, Peer]) -> Partition:
    return Partition((), at, seconds, links=frozenset(paths))


@pytest.mark.parametrize(("path", "waiting"), [((B, C), C), ((A, B), B)])
def test_one_end_of_a_cut_path_waits_while_the_others_train(
    make_job: MakeJob, tmp_path: Path, path: tuple[Peer, Peer], waiting: Peer
) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=40", "run.peer_deadline='0.15 s'")
    fault = cut(MIDWAY_S, CUT_S + 1.0, path)
    session = members.run((A, B, C), fault)
    healed_s = fault.at + fault.seconds
    third = next(peer for peer in (A, B, C) if peer not in path)
    assert sum(at < healed_s for at in steps_of(session, third, MIDWAY_S).values()) >= 5
    assert healed_s < min(steps_of(session, waiting, 2 * MIDWAY_S).values()) < healed_s + 0.5
    note = f"{waiting} cannot reach {path[0]}, and takes no part until it can"
    assert [notes(session, peer).count(note) for peer in (waiting, third)] == [1, 1]
    assert [waiting] not in [fields["peers"] for fields in session.fields(waiting, "members")]
    members.check_exports((A, B, C))


def test_a_newcomer_is_told_which_member_it_cannot_reach(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path, "run.steps=30", "run.peer_deadline='0.15 s'")
    session = members.run((A, B), Arrive(D, MIDWAY_S), cut(0.0, 1.5, (B, D)))
    assert notes(session, D)[0] == notes(session, A)[0] == f"{D} cannot reach {B}, and takes no part until it can"
    members.check_exports((A, B, D))


def test_a_host_gets_the_kept_model_from_the_members_that_it_reaches(make_job: MakeJob, tmp_path: Path) -> None:
    members = three("all-reduce", make_job, tmp_path)
    back = Arrive(A, 5.0, resumes=True)
    session = members.run((A, B, C), back, cut(2.0, KEEP_S, (A, C)), leaves={A: MIDWAY_S}, keep_s=KEEP_S)
    assert max(session.ended_at.values()) < back.at + 8.0
    assert session.outcomes[A].step == STEPS
    assert not steps_of(session, A, back.at)
    members.check_exports((A, B, C))


@pytest.mark.quick
def test_a_member_remains_shut_out_when_it_meets_another_that_is_alone() -> None:
    """That one is on its way to the group, and will not take it in."""
    elsewhere = {B: Members(5, (A, B), 20, 1), D: Members(3, (D,), 10, 2)}
    view = PeerView(C, Members(2, (C,), 0, 3), {B, C, D}, elsewhere)
    assert view.unreached() == (A,)


def steps_per_s(run: Measured) -> float:
    """The job's steps in each of the run's last 60 s."""
    steps = [(event.at, event.fields["step"]) for event in run.events_of("step")]
    until, last = max(steps)
    since, first = max(step for step in steps if step[0] <= until - 60)
    return (last - first) / (until - since)


def test_a_slow_path_that_has_recovered_is_noticed() -> None:
    strain = Strain(links=both_ways("friend-2", "friend-6"), at=0.0, seconds=90.0, bandwidth=0.3e6 / 8)
    run = measure(Crowd(members=8, seconds=160.0, faults=(strain,)))
    measured = [e for e in run.events_of("link") if (e.peer, e.fields["to"]) == ("friend-2", "friend-6")]
    assert measured[0].fields["bandwidth_bytes_per_s"] < strain.bandwidth
    assert measured[-1].fields["bandwidth_bytes_per_s"] > 10 * strain.bandwidth


def test_a_slow_path_is_named_without_waiting_for_the_bursts_that_test_it() -> None:
    """Beside the queued rounds, two of them would take over half a minute."""
    strain = Strain(links=both_ways("friend-2", "friend-6"), at=20.0, seconds=math.inf, bandwidth=0.4e6 / 8)
    run = measure(Crowd(members=12, seconds=35.0, faults=(strain,)))
    (named_at,) = [at for at, text in run.notes if text.startswith("the path")]
    assert named_at < strain.at + 30.0


def test_a_transfer_over_a_path_that_is_not_known_to_be_slow_is_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All would wait ten minutes for it. The schedule needs a pair that sums gradients until the others return."""

    def price(options: Mapping[str, Any], *, members: float, **settings: Any) -> float:
        is_streaming_pair = options.get("period") and members <= 2
        return steps_per_exact_step(options, members=members, **settings) * (2 if is_streaming_pair else 1)

    monkeypatch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", price)
    played = play(draw(95030), tmp_path)
    (stalled,) = played.events_of("link-stalled")
    assert stalled.at < played.schedule.of_kind("relaunch")[0].at + 60.0
    assert any(note.startswith("the path between a and b") for note in played.last_launch("a").notes)
    assert checks.problems(played) == []


def test_a_spare_finds_a_slow_path_to_it_before_the_workers_wait(tmp_path: Path) -> None:
    """They would let it fall 64 steps behind."""
    end = Event(80.0, "shoal end", (HOST,))
    events = Event(20.0, "slow direction", ("friend-7", HOST)), end
    schedule = draw(93207)
    played = play(replace(schedule, events=events, speeds={**schedule.speeds, HOST: 0.4}), tmp_path)
    assert played.events_of("roles")[0].fields["roles"][HOST] == "spare"
    assert any(note.startswith("the path between friend-7 and host") for note in played.last_launch(HOST).notes)


@pytest.mark.quick
@pytest.mark.parametrize(("receiver", "connections"), [("friend-1", 1), ("friend-2", 2)])
def test_a_simulated_slow_path_carries_only_its_own_heartbeats(receiver: Peer, connections: int) -> None:
    strain = Strain(links=both_ways(HOST, "friend-1"), at=0.0, seconds=math.inf, bandwidth=1e4)
    wire = Wire(peer_deadline=HEARTBEATS)

    async def program(world: World) -> None:
        await world.sleep(10.5)
        if world.me == HOST:
            await world.send(receiver, Tag("text"), Payload((), 1))
        elif world.me == receiver:
            await world.recv(Tag("text"), source=HOST)

    Simulation(cluster_of(Crowd(members=3), 3), faults=[strain], wire=wire).run(program)
    assert wire.uploads[HOST][HEARTBEAT] == 10 * connections * HEARTBEAT_BYTES


def both_ways(one: Peer, other: Peer) -> frozenset[tuple[Peer, Peer]]:
    return frozenset(permutations((one, other)))


@pytest.mark.parametrize(
    ("members", "links", "mbit_per_s", "at"),
    [
        (8, both_ways("friend-2", "friend-6"), 1.0, 40.0),
        (8, both_ways("friend-2", "friend-6"), 0.3, 0.0),
        pytest.param(8, both_ways("friend-2", "friend-6"), 2.2, 40.0, marks=pytest.mark.slow),
        pytest.param(8, frozenset({(HOST, "friend-4")}), 1.0, 40.0, marks=pytest.mark.slow),
        pytest.param(5, both_ways("friend-1", "friend-3"), 1.0, 40.0, marks=pytest.mark.slow),
    ],
)
def test_a_slow_path_costs_at_most_one_member_and_is_named(
    members: int, links: frozenset[tuple[Peer, Peer]], mbit_per_s: float, at: float
) -> None:
    strain = Strain(links=links, at=at, seconds=math.inf, bandwidth=mbit_per_s * 1e6 / 8)
    run = measure(Crowd(members=members, seconds=180.0, faults=(strain,)))
    without_one = measure(Crowd(members=members - 1))
    assert steps_per_s(run) >= 0.9 / (BATCH * without_one.record_s)
    (note,) = [text for _, text in run.notes if text.startswith("the path")]
    assert note.startswith("the path between {} and {} ".format(*sorted(min(links))))
    assert len(run.later_epochs) == 1
    assert sum(kinds.get("link-ping", 0) for kinds in run.uploads.values()) < 0.05 * members * run.most_bytes


@pytest.mark.slow
@pytest.mark.parametrize("seed", [91033, 91158])
def test_a_large_group_with_shards_settles_beside_a_slow_path(tmp_path: Path, seed: int) -> None:
    """In the first, one end stands by, so the path carries nothing. In the second, 30 members wait for snapshots."""
    assert checks.problems(play(draw(seed), tmp_path)) == []
