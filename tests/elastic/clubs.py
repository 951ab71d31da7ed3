"""Timing simulations of a run on a sharded corpus, which only the host has at first. The job is that of `crowds`."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from unittest import mock

from elastic import crowds
from shoal.core.world import Peer, World
from shoal.data.shards import Index
from shoal.elastic import controller
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Outcome, Report, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault
from shoal.simulation.virtual.shard_cache import VirtualShardCache
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.wire import Wire
from shoal.utils.trace import Event
from shoal.worlds.settings import WorldSettings

HOST = crowds.HOST
MEMBERS_WAIT_S = 300.0


@dataclass
class Club:
    """What became of a run.

    Args:
        passes: each worker's computed steps, as the time, the step and the positions of its samples.
        unheld: the shards that a worker has trained on without having them.
    """

    index: Index
    wire: Wire
    results: Mapping[Peer, Outcome | BaseException] = field(default_factory=dict)
    reports: list[tuple[float, Peer, Report]] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    passes: defaultdict[Peer, list[tuple[float, int, list[int]]]] = field(default_factory=lambda: defaultdict(list))
    unheld: list[tuple[Peer, int]] = field(default_factory=list)

    @property
    def counts(self) -> Counter[int]:
        """Position → the completed steps that have computed it, whether or not their work has survived."""
        return Counter(position for passes in self.passes.values() for _, _, each in passes for position in each)

    @property
    def surviving(self) -> Counter[int]:
        """`counts` without the steps that a failed member has taken with it, as the others have reported them."""
        losses = [
            (peer, kept, at)
            for at, _, report in self.reports
            if report.kind == "members"
            for peer, kept in report.fields["kept"].items()
        ]
        return Counter(
            position
            for peer, passes in self.passes.items()
            for ended, t, positions in passes
            if not any(peer == lost and t >= kept and ended <= at for lost, kept, at in losses)
            for position in positions
        )

    def shard_bytes(self, peer: Peer) -> int:
        """What `peer` has uploaded for shards, with all headers and requests."""
        return sum(nbytes for kind, nbytes in self.wire.uploads[peer].items() if kind.startswith("shards"))

    def lines(self, peer: Peer) -> list[tuple[float, str]]:
        """The notes and waits on a member's screen."""
        return [(at, each.fields["text"]) for at, own, each in self.reports if own == peer and "text" in each.fields]

    def said(self, peer: Peer, text: str) -> list[float]:
        """The times at which a member's screen has shown a line with `text`."""
        return [at for at, line in self.lines(peer) if text in line]

    def check_complete(self, *peers: Peer) -> None:
        """These members have finished, nobody has lacked a shard, and no position counts twice."""
        for peer in peers:
            assert isinstance(outcome := self.results[peer], Outcome), outcome
            assert not outcome.stopped
        assert not self.unheld
        assert max(self.surviving.values()) == 1

    def events_of(self, kind: str) -> list[Event]:
        return [event for event in self.events if event.kind == kind]


def comings_and_goings(seed: int, members: int, seconds: float) -> tuple[list[Fault], dict[Peer, float]]:
    """The `faults` and `stops` of a run that takes about `seconds`.

    The friends come in its first half. Two in three leave again, by Ctrl-C, a crash or a power cut, and a third of
    these return with their disks.
    """
    random = Random(seed)
    faults: list[Fault] = []
    stops: dict[Peer, float] = {}
    for friend in crowds.Crowd(members=members).peers[1:]:
        arrival_s = random.uniform(1, seconds / 2)
        departure_s = arrival_s + random.uniform(0.1, 0.5) * seconds
        faults.append(Arrive(friend, arrival_s))
        if random.random() < 1 / 3:
            continue
        way = random.choice(["Ctrl-C", "crash", "power cut"])
        if way == "Ctrl-C":
            stops[friend] = departure_s
        else:
            faults.append(Crash(friend, at=departure_s, silent=way == "power cut"))
        if random.random() < 1 / 3:
            faults.append(Arrive(friend, departure_s + random.uniform(0.1, 0.3) * seconds))
    return faults, stops


def play(
    index: Index,
    members: int,
    *,
    passes: float = 1.0,
    faults: Sequence[Fault] = (),
    stops: Mapping[Peer, float] = {},
    caches: Mapping[Peer, VirtualShardCache] = {},
    settings: Sequence[str] = (),
    card: str = "T4",
    seed: int = 0,
) -> Club:
    """The host begins alone, and friends come by `faults`.

    Args:
        stops: when members press Ctrl-C. One that arrives again later stays.
        caches: those that are not the usual ones.
    """
    steps = int(passes * index.windows) // crowds.BATCH
    crowd = crowds.Crowd(members=members, card=card, settings=(f"run.steps={steps}", *settings))
    job = crowds.job_of(crowd)
    plan = crowds.plan_of(job)
    club = Club(index, Wire(job.run.peer_deadline))
    disks = {peer: VirtualShardCache(index, is_origin=peer == HOST) for peer in crowd.peers} | dict(caches)
    simulation = Simulation(
        crowds.cluster_of(crowd, members),
        WorldSettings.of(job),
        numeric=False,
        open=True,
        faults=faults,
        span_limit=0,
        wire=club.wire,
        network_seed=seed,
    )
    step = Trainer.step
    recover = Trainer.recover

    def positions_in(trainer: Trainer, t: int) -> list[int]:
        return [position for span in trainer.drawn.spans(t, trainer.world.me) for position in range(*span)]

    def record(trainer: Trainer, t: int) -> None:
        is_skipped = any(start <= t < stop for start, stop in trainer.skipped_steps)
        if (positions := positions_in(trainer, t)) and not is_skipped:
            club.passes[trainer.world.me].append((trainer.world.now(), t, positions))

    async def recorded_step(trainer: Trainer, t: int):
        me = trainer.world.me
        blocks = {index.block_at(job.run.seed, position) for position in positions_in(trainer, t)}
        club.unheld += [(me, shard) for block in blocks for shard in block.shards if not disks[me].has(shard)]
        tally = await step(trainer, t)
        record(trainer, t)
        return tally

    async def recorded_recovery(trainer: Trainer, t: int) -> int:
        if (done := await recover(trainer, t)) > t:
            record(trainer, t)
        return done

    async def program(world: World) -> Outcome:
        me = world.me
        stop_s = stops[me] if stops.get(me, -math.inf) >= world.now() else math.inf
        return await work(
            world,
            job,
            plan,
            tell=lambda report: club.reports.append((world.now(), me, report)),
            should_stop=lambda: world.now() >= stop_s,
            shards=disks[me],
            local_workers=(me,),
            is_host=me == HOST,
        )

    with (
        mock.patch.multiple(Trainer, step=recorded_step, recover=recorded_recovery),
        mock.patch.object(controller, "MEMBERS_WAIT_S", MEMBERS_WAIT_S),
    ):
        club.results = simulation.run(program, peers=[HOST], return_exceptions=True)
    club.events = sorted((e for trace in simulation.traces.values() for e in trace.events), key=lambda e: e.at)
    return club
