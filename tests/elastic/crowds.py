"""Timing simulations of a long LoRA job on an 8B model, in a large group with home uplinks.

The workers' own code runs with the defaults of a hosted run, on a `Wire`. Nothing is computed, so the plan needs only
the adapter's size and the time of a pass.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from shoal.cluster import Cluster
from shoal.cluster.cards import device_names, homes, named_card
from shoal.core.plan import BlockSpec, Costs, ParamSlice, Plan, Route, Segment, Sync
from shoal.core.world import Peer, Work, World
from shoal.job import Job, load
from shoal.preparation.defaults import open_defaults
from shoal.runtime.worker import Report, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from shoal.simulation.virtual.wire import Wire
from shoal.utils.trace import Event
from shoal.worlds.settings import WorldSettings

HOST = "host"
PARAMETERS = 41_943_040
BUCKETS = 2
"""A real plan has 65. Streamed deltas send all in one message, so more would only slow the simulation."""
BATCH = 8
RECORD_FLOPS = 1e13
BATCH_S = {"T4": 7.7, "4090": 0.83}
"""Card → its time for `BATCH` records."""
LEAST_PASS_S = 0.2
UPLINK_BYTES_PER_S = 2.5e6
ARRIVAL_S = 5.0
"""When the friends ask to join."""
POLL_S = 1.0
LONGEST_START_S = 1200.0
"""If the roles have not settled by then, the measurement begins anyway."""
CHURN_S = 300.0
STALL_S = 10.0
STALL_EVERY_S = 600.0
STALLS_FROM_S = 20.0


@dataclass(frozen=True, kw_only=True)
class Crowd:
    """A group and what happens to it.

    Args:
        members: with the host.
        seconds, steps: it is measured for at least so long, once the roles have settled.
        arrives: the host begins alone, and the friends come at once. Otherwise all begin together.
        arrival_gap_s: instead, each comes so long after the one before.
        slow: the speed of the last friend, as a share of the others'.
        churn_s: at this interval a friend leaves, in turn by Ctrl-C and by a power cut. In between, another joins.
        stall_every_s: each member is suspended for `STALL_S` once in every such interval, at a random time.
        settings: overrides of the job.
        faults: further ones.
    """

    members: int
    card: str = "T4"
    seconds: float = 0.0
    steps: int = 10
    arrives: bool = False
    arrival_gap_s: float = 0.0
    slow: float = 1.0
    churn_s: float = math.inf
    stall_every_s: float = math.inf
    seed: int = 0
    settings: tuple[str, ...] = ()
    faults: tuple[Fault, ...] = ()

    @property
    def peers(self) -> list[Peer]:
        """Those that are there before any churn."""
        return device_names(self.members)


@dataclass(frozen=True, kw_only=True)
class Measured:
    """A run from the time `settled_s`, at which nobody was catching up any more, for `seconds`.

    Args:
        records: trained on, without those whose work was lost.
        steps, step_s: of the member with the most.
        uploads, uploads_before: member → kind of message → bytes: in one of those steps, and in all before them.
        progress: the run's own estimate of a record's worth, as a share of its worth on one machine.
        events, notes: of all members and of the host, from the beginning.
    """

    crowd: Crowd
    settled_s: float
    seconds: float
    records: float
    steps: int
    step_s: float
    uploads: Mapping[Peer, Mapping[str, float]]
    uploads_before: Mapping[Peer, Mapping[str, float]]
    progress: float
    events: Sequence[Event]
    notes: Sequence[tuple[float, str]]

    @property
    def record_s(self) -> float:
        return self.seconds / self.records

    @property
    def speed_up(self) -> float:
        return BATCH_S[self.crowd.card] / BATCH / self.record_s

    @property
    def worth(self) -> float:
        return self.speed_up * self.progress

    @property
    def most_bytes(self) -> float:
        """The largest upload of a member in a step."""
        return max(sum(kinds.values()) for kinds in self.uploads.values())

    def events_of(self, kind: str) -> list[Event]:
        return [event for event in self.events if event.kind == kind]

    @property
    def later_epochs(self) -> list[Event]:
        """The decisions after `settled_s`."""
        return [event for event in self.events_of("roles") if event.at > self.settled_s]

    @property
    def choice(self) -> Mapping:
        """The fields of the last ``synchronisation`` event."""
        return self.events_of("synchronisation")[-1].fields


def job_of(crowd: Crowd) -> Job:
    return open_defaults(load(Path(__file__).with_name("crowd.toml"), crowd.settings))


def plan_of(job: Job) -> Plan:
    """The host's plan for itself."""
    blocks = tuple(
        BlockSpec(
            name=f"bucket-{k}",
            slices=(ParamSlice(name=f"adapter.{k}", shape=(PARAMETERS // BUCKETS,), dtype="float32"),),
            decay=True,
            ready=(k + 1) / BUCKETS,
        )
        for k in range(BUCKETS)
    )
    return Plan(
        routes=(Route(name=HOST, segments=(Segment(name="model", device=HOST),), share=job.batch.size),),
        blocks=blocks,
        sync=(Sync(blocks=tuple(block.name for block in blocks), mixing=job.mixing.name, topology=None),),
        island={HOST: 0},
        costs=Costs(forward_flops=RECORD_FLOPS / 3, backward_flops=2 * RECORD_FLOPS / 3),
        model_digest="",
    )


def cluster_of(crowd: Crowd, machines: int) -> Cluster:
    cluster = homes([named_card(crowd.card, key="card")] * machines, UPLINK_BYTES_PER_S)
    flops = BATCH * RECORD_FLOPS / BATCH_S[crowd.card]
    speeds = defaultdict[Peer, float](lambda: 1.0, {crowd.peers[-1]: crowd.slow})
    devices = [replace(each, flops=speeds[each.name] * flops, pass_time_s=LEAST_PASS_S) for each in cluster.devices]
    return replace(cluster, devices=tuple(devices))


def _changes(crowd: Crowd) -> list[tuple[float, Peer, Peer]]:
    """When a friend leaves, who that is, and who then joins."""
    random = Random(crowd.seed)
    friends = crowd.peers[1:]
    changes = []
    for k in range(int(crowd.seconds / crowd.churn_s)):
        leaver = friends.pop(random.randrange(len(friends)))
        friends.append(f"friend-{crowd.members + k}")
        changes.append(((k + 0.25) * crowd.churn_s, leaver, friends[-1]))
    return changes


def _stalls(crowd: Crowd) -> list[Fault]:
    random = Random(crowd.seed)
    return [
        Freeze(peer, STALLS_FROM_S + (k + random.random()) * crowd.stall_every_s, STALL_S)
        for k in range(math.ceil(crowd.seconds / crowd.stall_every_s))
        for peer in crowd.peers
    ]


class _Pass(NamedTuple):
    """A computation of `records`, and its member's `uploads` until its `start`."""

    start: float
    records: float
    uploads: Counter[str]


class _Enough(Exception):
    """Ends the simulation."""


@dataclass
class _Observer:
    """Follows a run, and ends it when it has been measured."""

    crowd: Crowd
    wire: Wire
    passes: defaultdict[Peer, list[_Pass]] = field(default_factory=lambda: defaultdict(list))
    reports: list[tuple[float, Peer, Report]] = field(default_factory=list)
    settled_s: float = 0.0
    uploads_before: dict[Peer, Counter[str]] = field(default_factory=dict)

    def paced(self, peer: Peer, seconds: Seconds) -> Seconds:
        def counted(computation: Work, start: float) -> float:
            if computation.passes:
                self.passes[peer].append(_Pass(start, computation.flops / RECORD_FLOPS, self.wire.uploads[peer].copy()))
            return seconds(computation, start)

        return counted

    async def watch(self, world: World, simulation: Simulation) -> None:
        while world.now() < LONGEST_START_S and not self._has_settled(simulation):
            await world.sleep(POLL_S)
        self.settled_s = world.now()
        self.uploads_before = {peer: Counter(kinds) for peer, kinds in self.wire.uploads.items()}
        await world.sleep(self.crowd.seconds)
        while _most_steps(simulation, self.settled_s) <= self.crowd.steps or self.progress is None:
            await world.sleep(POLL_S)
        raise _Enough

    @property
    def progress(self) -> float | None:
        """As in `Measured`; None until a step has been reported with the settled roles."""
        fields = (report.fields for at, _, report in reversed(self.reports) if at > self.settled_s)
        return next((each["progress"] for each in fields if "progress" in each), None)

    def _has_settled(self, simulation: Simulation) -> bool:
        """Whether all have a lasting role, and the rounds in flight have filled the links."""
        decisions = [event for trace in simulation.traces.values() for event in trace.events if event.kind == "roles"]
        last = max(decisions, key=lambda event: event.at, default=None)
        if last is None or len(last.fields["roles"]) < self.crowd.members:
            return False
        return "catching up" not in last.fields["roles"].values() and _most_steps(simulation, last.at) >= 3


def _most_steps(simulation: Simulation, since: float) -> int:
    traces = simulation.traces.values()
    return max(sum(event.kind == "step" and event.at > since for event in trace.events) for trace in traces)


def _counted(events: Sequence[Event], passes: Sequence[_Pass]) -> list[tuple[float, float]]:
    """The end and the records of each step of one member. Probes and aborted passes do not count."""
    steps = []
    began = 0.0
    for event in events:
        if event.kind == "step":
            steps.append((event.at, sum(each.records for each in passes if began <= each.start < event.at)))
        if event.kind in ("step", "synchronisation"):
            began = event.at
    return steps


def _records_until(steps: Sequence[tuple[float, float]], time: float) -> float:
    """The step in progress counts in proportion."""
    records = began = 0.0
    for ended, count in steps:
        records += count * min(1.0, max(0.0, (time - began) / max(ended - began, 1e-9)))
        began = ended
    return records


def _step_uploads(observer: _Observer, peer: Peer, ends: Sequence[float], steps: int) -> dict[str, float]:
    """The mean over whole steps of `peer`, which had these `ends`, or else over the group's `steps`."""
    passes = observer.passes[peer]
    firsts = [next((each for each in passes if each.start >= at), None) for at in ends if at > observer.settled_s]
    marks = [each.uploads for each in firsts if each is not None]
    if len(marks) > 1:
        return {kind: nbytes / (len(marks) - 1) for kind, nbytes in (marks[-1] - marks[0]).items()}
    uploads = observer.wire.uploads[peer] - observer.uploads_before.get(peer, Counter())
    return {kind: nbytes / steps for kind, nbytes in uploads.items()}


def in_pair(run: Measured) -> Measured:
    """Two members with the period of `run`."""
    settings = (*run.crowd.settings, f"mixing.period={run.choice['mixing']['period']}", 'mixing.name="adaptive"')
    return measure(replace(run.crowd, members=2, settings=settings))


@cache
def measure(crowd: Crowd) -> Measured:
    job = job_of(crowd)
    plan = plan_of(job)
    changes = _changes(crowd)
    cluster = cluster_of(crowd, crowd.members + len(changes))
    faults = [*_stalls(crowd), *crowd.faults]
    if crowd.arrives:
        faults += [Arrive(peer, ARRIVAL_S + k * crowd.arrival_gap_s) for k, peer in enumerate(crowd.peers[1:])]
    faults += [Arrive(joiner, at + crowd.churn_s / 2) for at, _, joiner in changes]
    faults += [Crash(leaver, at=at, silent=True) for at, leaver, _ in changes[1::2]]
    stops = {leaver: at for at, leaver, _ in changes[::2]}
    observer = _Observer(crowd, Wire(job.run.peer_deadline))
    simulation = Simulation(
        cluster,
        WorldSettings.of(job),
        numeric=False,
        open=True,
        faults=faults,
        span_limit=0,
        paces={peer: partial(observer.paced, peer) for peer in cluster.peers},
        wire=observer.wire,
        network_seed=crowd.seed,
    )

    async def program(world: World) -> None:
        me = world.me
        if me == HOST:
            world.spawn(observer.watch(world, simulation), "observer")
        await work(
            world,
            job,
            plan,
            tell=lambda report: observer.reports.append((world.now(), me, report)),
            should_stop=lambda: world.now() >= stops.get(me, math.inf),
            local_workers=(me,),
            is_host=me == HOST,
        )

    with suppress(_Enough):
        simulation.run(program, peers=[HOST] if crowd.arrives else crowd.peers)
    return _measured(observer, simulation)


def _measured(observer: _Observer, simulation: Simulation) -> Measured:
    began = observer.settled_s
    steps = {peer: _counted(trace.events, observer.passes[peer]) for peer, trace in simulation.traces.items()}
    ends = max(([at for at, _ in each if at > began] for each in steps.values()), key=len)
    ended = ends[-2]  # by which the others have at least begun the step that this member has ended last
    records = sum(_records_until(each, ended) - _records_until(each, began) for each in steps.values())
    lost = [(at, report.fields["again"]) for at, _, report in observer.reports if "again" in report.fields]
    records -= max((count for _, count in lost), default=0) - max((n for at, n in lost if at <= began), default=0)
    assert observer.progress is not None
    return Measured(
        crowd=observer.crowd,
        settled_s=began,
        seconds=ended - began,
        records=records,
        steps=len(ends),
        step_s=(ends[-1] - ends[0]) / (len(ends) - 1),
        uploads={
            peer: _step_uploads(observer, peer, [at for at, _ in each], len(ends)) for peer, each in steps.items()
        },
        uploads_before=observer.uploads_before,
        progress=observer.progress,
        events=sorted((event for trace in simulation.traces.values() for event in trace.events), key=lambda e: e.at),
        notes=[(at, each.fields["text"]) for at, peer, each in observer.reports if (peer, each.kind) == (HOST, "note")],
    )
