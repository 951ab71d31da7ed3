"""Plays the visits of a club against the workers' own code, in timing mode."""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from elastic.weeks import accounts, skipping
from elastic.weeks.accounts import Loss, Model, Note, Seconds, Stretch, Use
from elastic.weeks.machines import Machine, TimedSaver
from elastic.weeks.skipping import Group, Skip
from elastic.weeks.visits import Parting, Visit
from shoal.cluster import Cluster
from shoal.core.plan import Plan, Segment
from shoal.core.streaming import Passes
from shoal.core.world import Peer, Work, World
from shoal.elastic import contents, meeting
from shoal.elastic.controller import Controller
from shoal.elastic.decision import Role
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.layout import Idle
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.errors import ShoalError
from shoal.job import Job
from shoal.mixing.deltas.exchange import OneHop, TwoHops
from shoal.runtime.loop.epoch import Epoch
from shoal.runtime.loop.epoch_loop import Training
from shoal.runtime.loop.membership import LOAD
from shoal.runtime.loop.settings import Revision, Timed, store
from shoal.runtime.step import state_transfer
from shoal.runtime.worker import Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Jitter
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Speed
from shoal.simulation.virtual.wire import Wire
from shoal.simulation.virtual.world import VirtualWorld
from shoal.utils.trace import Trace
from shoal.worlds.membership.roster import Roster
from shoal.worlds.settings import WorldSettings

PART_BYTES = 1 << 22
"""Transfers travel in messages of this size, and a delta in one."""
RETRY_S = 60.0
"""A member without a checkpoint that finds nobody tries again after this time."""
JITTER = Jitter(kind="log-normal", spread=0.03)
SAVING = Work("checkpoint", lane="to_host", slow=True)


@dataclass(frozen=True, kw_only=True)
class Club:
    """A hosted run that keeps to a time.

    Args:
        plans: member → the host's plan with its own memory settings. The host is the first.
        offloading: the members whose buckets are in main memory.
        starting_s, saving_s: the times to start a process, and to write or read a checkpoint.
        cpu_clock: by which decisions are charged.
        skips: whether steady stretches are extrapolated.
    """

    job: Job
    timed: Timed
    cluster: Cluster
    plans: Mapping[Peer, Plan]
    visits: Sequence[Visit]
    offloading: Collection[Peer] = ()
    starting_s: float
    saving_s: float
    cpu_clock: Callable[[], float] = time.process_time
    skips: bool = True


@dataclass(kw_only=True)
class Played:
    """Args:
    seconds: member → its time while it was present.
    training_s: the time in which some member trained, with the meetings in between.
    ended_s: when the last step was done; infinite if the visits ran out first.
    """

    seconds: dict[Peer, Seconds] = field(default_factory=dict)
    training_s: float = 0.0
    ended_s: float = math.inf
    steps: int = 0
    kept_passes_s: float = 0.0
    losses: list[Loss] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    errors: list[Note] = field(default_factory=list)
    decisions_s: list[float] = field(default_factory=list)
    renewals: Counter[str] = field(default_factory=Counter)
    changes: int = 0
    simulated_s: float = 0.0

    @property
    def total(self) -> Seconds:
        total = accounts.no_seconds()
        for seconds in self.seconds.values():
            for use, amount in seconds.items():
                total[use] += amount
        return total


class _Over(Exception):
    """Ends the simulation."""


class _Director:
    """Brings and takes the members at their times, and decides what is skipped. Its times are those of the visits."""

    def __init__(self, club: Club, root: Path, show: Callable[[Note], None]) -> None:
        self._club = club
        self._show = show
        self._host = next(iter(club.plans))
        self.machines = {peer: Machine(peer=peer, folder=RunFolder(root / peer).make()) for peer in club.plans}
        self.played = Played()
        comings = [(visit.start, partial(self._come, self.machines[visit.peer])) for visit in club.visits[1:]]
        goings = [(visit.stop, partial(self._go, self.machines[visit.peer], visit.parting)) for visit in club.visits]
        self._changes = deque(sorted([*comings, *goings], key=lambda change: change[0]))
        self._run: Any = None
        self._skipped_s = 0.0
        self._groups: dict[object, Group] = {}
        self._latest: Stretch | None = None
        self._saved_at = 0.0
        self._counted_at = 0.0

    @property
    def now(self) -> float:
        return self._run.loop.time() + self._skipped_s

    def _switch(self, machine: Machine, use: Use | None) -> None:
        training = (Use.STEPS, Use.ROUNDS, Use.LINKS, Use.MEETINGS, Use.FAILURES, Use.CHECKPOINTS)
        if any(each.has_trained and each.use in training for each in self.machines.values()):
            self.played.training_s += self.now - self._counted_at
        self._counted_at = self.now
        machine.skipped_s = self._skipped_s
        machine.switch(use, self.now)
        if use is not Use.CHECKPOINTS:
            machine.has_trained = use is Use.STEPS or (machine.has_trained and use in training)

    def record(self, peer: Peer, use: Use, *, ended: Use | None = None) -> None:
        """A member goes on with `use`. The step that it has begun is booked as `ended`."""
        machine = self.machines[peer]
        if machine.is_running:
            machine.use = ended if ended is not None and machine.use is Use.STEPS else machine.use
            self._switch(machine, use)

    # ----------------------------------------------------------------------------------------------- coming and going

    async def program(self, world: Any) -> None:
        machine = self.machines[world.me]
        if self._run is None:
            self._run = world._shared
            self._run._left += 1  # so that it outlasts hours with nobody
            self._switch(machine, Use.STARTING)
            self._schedule()
        machine.worker = next(each for each in self._run.running() if each.world is world)
        machine.model = Model()
        try:
            await work(
                world,
                self._club.job,
                self._club.plans[world.me],
                folder=machine.folder,
                resume=True,
                local_workers=(world.me,),
                is_host=world.me == self._host,
                should_stop=lambda: machine.is_stopped,
                tell=partial(self._tell, world.me),
            )
        except ShoalError as error:
            self.played.errors.append(Note(self.now, world.me, str(error)))
            self._show(self.played.errors[-1])
        if machine.use is not None:
            self._switch(machine, None if machine.is_stopped else Use.LOCKED_OUT)

    def _tell(self, peer: Peer, report: Report) -> None:
        if report.kind == "note":
            self.played.notes.append(Note(self.now, peer, report.fields["text"]))
            self._show(self.played.notes[-1])

    def _schedule(self) -> None:
        """Look at the changes again when the next is due, and at least every `RETRY_S`."""
        loop = self._run.loop
        self._timer = loop.call_later(min(RETRY_S, self._changes[0][0] - self.now), self._make_changes)

    def _make_changes(self) -> None:
        if all(each.use in (None, Use.LOCKED_OUT) for each in self.machines.values()):
            self._skipped_s += max(0.0, self._changes[0][0] - self.now)
        while self._changes and self._changes[0][0] <= self.now + 1e-6:
            self.played.changes += 1
            self._changes.popleft()[1]()
        if self._changes:
            self._schedule()
        else:
            self._end()

    def _come(self, machine: Machine) -> None:
        self._show(Note(self.now, machine.peer, "comes"))
        machine.is_stopped = False
        if machine.freeze is not None:
            machine.wake(self._run)
            for group in self._groups.values():
                if group.stretch is machine.stretch:  # it may go on, if this member was alone
                    group.ends.clear()
        self._switch(machine, machine.asleep_in if machine.is_running else Use.STARTING)
        if not machine.is_running:
            self._run.loop.call_later(self._club.starting_s, self._launch, machine)

    def _launch(self, machine: Machine) -> None:
        if machine.use is None:
            return
        resumes = machine.checkpoint is not None or machine.peer == self._host
        if resumes or any(each.is_running for each in self.machines.values()):
            self._switch(machine, Use.STARTING)
            self._run._membership._arrive(Arrive(machine.peer, 0.0, resumes=resumes))
        else:
            self._switch(machine, Use.LOCKED_OUT)
            self._run.loop.call_later(RETRY_S, self._launch, machine)

    def _go(self, machine: Machine, parting: Parting) -> None:
        self._show(Note(self.now, machine.peer, f"leaves: {parting.value}"))
        if parting is Parting.CTRL_C and machine.is_running:
            machine.is_stopped = True
            return
        machine.asleep_in = machine.use
        self.record(machine.peer, Use.FAILURES, ended=Use.FAILURES)
        self._switch(machine, None)
        if machine.is_running and parting is Parting.SLEEP:
            machine.fall_asleep(self._run, 1 + [*self.machines].index(machine.peer))
        elif machine.is_running:
            self._run.crash(machine.worker, silent=True)

    def _end(self) -> None:
        played = self.played
        for machine in self.machines.values():
            self._switch(machine, None)
            played.seconds[machine.peer] = machine.seconds.copy()
        assert self._latest is not None
        stretches = [group.stretch for group in self._groups.values()]
        played.losses = accounts.losses(stretches, self._latest, played.notes)
        played.kept_passes_s = accounts.kept_passes_s(self._latest)
        played.simulated_s = self._run.loop.time()
        self._run._finished.set_exception(_Over())

    # -------------------------------------------------------------------------------------------------- epochs, steps

    def begin(self, controller: Any, entry: Epoch | Idle | None) -> None:
        """A member has left a meeting with `entry`."""
        peer = controller._world.me
        decision = controller._previous
        role = decision and decision.roles.get(peer)
        if isinstance(entry, Idle) or (decision is not None and decision.lacking):
            self.record(peer, Use.WAITING)
        elif entry is None:
            is_bypassed = peer in controller._world.members.bypassed
            self.record(peer, Use.STANDBY if role is Role.STANDBY and not is_bypassed else Use.CATCHING_UP)
        else:
            self.record(peer, Use.STEPS if role is Role.WORKER else Use.STANDBY)
        if isinstance(entry, Epoch):  # a group that waits has taken its common model too
            self._join_group(self.machines[peer], controller._world, decision)

    def _join_group(self, machine: Machine, world: World, decision: Any) -> None:
        key = _key_of(world)
        if key not in self._groups:
            holders = [self.machines[peer].model for peer in decision.order.continuing]
            parent = max(holders, key=lambda model: model.step).stretch
            stride = math.ceil(decision.order.choice.stride)
            self._groups[key] = Group(stretch=Stretch(parent=parent, start=decision.step, stride=stride))
        machine.stretch = self._groups[key].stretch
        machine.model = Model(machine.stretch.parent, decision.step)
        machine.turns.clear()
        if machine.use is Use.STEPS:
            machine.stretch.done[machine.peer] = decision.step

    def after_turn(self, training: Training, controller: Any) -> None:
        world = controller._world
        machine = self.machines[world.me]
        history = training.history
        group = self._groups[_key_of(world)]
        stretch = self._latest = group.stretch
        stretch.passes_s += machine.book_turn(world.now())
        turn = training.parts.trainer.drawn.turn(history.done)
        if turn not in group.skips:
            group.ends.append(self._run.loop.time())
            group.skips[turn] = self._decide_skip(group, training, controller)
        skip = group.skips[turn]
        stretch.passes_s += machine.book_skip(skip.steps_s, skip.saving_s)
        skipping.carry_out(skip, training)
        machine.model = Model(stretch, history.done)
        if machine.peer in stretch.done:
            stretch.done[machine.peer] = history.done
        if skip.saving_s:
            assert isinstance(training.saver, TimedSaver)
            training.saver.keep(history.done, history.meta_at(history.done))
        if stretch.stop >= training.job.run.steps and math.isinf(self.played.ended_s):
            self.played.ended_s = self.now
            self.played.steps = stretch.stop
            self._end()

    def _decide_skip(self, group: Group, training: Training, controller: Any) -> Skip:
        """A skip ends with the next checkpoint at the latest."""
        club = self._club
        due_s = self._saved_at + club.job.run.checkpoint_interval - self.now
        until_change_s = self._changes[0][0] - self.now - club.saving_s
        skip = Skip()
        if club.skips and self._is_steady(controller):
            skip = group.steady_skip(training, due_s, until_change_s)
        if skip.steps_s >= due_s and until_change_s > 0:
            skip = skip._replace(saving_s=club.saving_s)
            self._saved_at = self.now + skip.seconds
        self._skipped_s += skip.seconds
        for machine in self.machines.values():
            if machine.peer not in training.peers:
                machine.skipped_s = self._skipped_s
        if skip.seconds:
            self._timer.cancel()
            self._schedule()
        return skip

    def _is_steady(self, controller: Any) -> bool:
        """Whether all who are present have a lasting role, and nobody asks for another."""
        world = controller._world
        present = {peer: each for peer, each in self.machines.items() if each.use not in (None, Use.LOCKED_OUT)}
        is_settled = all(each.use in (Use.STEPS, Use.STANDBY) and not each.is_stopped for each in present.values())
        return is_settled and present.keys() == {*world.peers} and not world.change_agreed()

    # --------------------------------------------------------------------------------------------------- computations

    def paced(self, peer: Peer, _: object) -> Callable[[Work, float], float]:
        """The simulator's times of computations, each as if the bus were free, and those that it does not model."""
        club = self._club
        machine = self.machines[peer]
        factor = JITTER.factors(peer)
        known: dict[object, float] = {}

        def seconds(computation: Work, start: float) -> float:
            if computation is meeting.DECIDING:
                return self.played.decisions_s[-1]
            if computation is SAVING or computation is LOAD:
                return club.saving_s
            key = computation.lane, computation.flops, computation.touched_bytes, len(computation.moves)
            if key not in known:
                device = club.cluster.device(peer)
                speed = Speed(device, Trace(span_limit=0), lambda: 1.0, blocks_below=peer in club.offloading)
                known[key] = speed(computation, 0.0)
            duration = known[key] * factor()
            if computation.passes or computation.lane == "update":
                machine.in_turn[Use.PASSES if computation.passes else Use.UPDATES] += duration
            return duration

        return seconds

    async def write(self, world: World) -> None:
        """Take the time of a checkpoint that is not on the timer."""
        use = self.machines[world.me].use
        self.record(world.me, Use.CHECKPOINTS)
        await world.run(lambda: None, SAVING)
        self.record(world.me, use or Use.FAILURES)


def _key_of(world: World) -> object:
    members = world.members
    return members.mark, members.epoch, members.since, members.peers


@contextmanager
def _observed(director: _Director, club: Club) -> Generator[None]:
    """Give the workers their machines' clocks and disks, and tell `director` what they do."""

    async def begin(original: Any, controller: Any, last: object) -> object:
        director.record(controller._world.me, Use.MEETINGS)
        entry = await original(controller, last)
        director.begin(controller, entry)
        return entry

    async def recover(original: Any, controller: Any, *arguments: object) -> None:
        director.record(controller._world.me, Use.MEETINGS, ended=Use.FAILURES)
        await original(controller, *arguments)

    async def pause(original: Any, training: Training, **options: object) -> None:
        director.record(training.world.me, Use.ROUNDS)
        await original(training, **options)

    async def measure(original: Any, links: Any, reports: object) -> bool:
        director.record(links._world.me, Use.LINKS)
        has_measured = await original(links, reports)
        director.record(links._world.me, Use.MEETINGS)
        return has_measured

    def once_awake(original: Any, owner: Any, *arguments: object) -> None:
        """The simulator lets a sleeper's timers go on."""
        freeze = director.machines[owner._me if isinstance(owner, Roster) else owner.me].freeze
        if freeze is None:
            original(owner, *arguments)
        else:
            owner._loop.at(freeze.at + freeze.seconds, lambda _: original(owner, *arguments), None)

    async def advance(original: Any, training: Training) -> None:
        await original(training)
        director.after_turn(training, training._membership)

    async def run(original: Any, world: World, fn: Any, computation: Work, *, timing: object = None) -> object:
        return await original(world, fn, computation, timing=fn() if computation is LOAD else timing)

    def decide(original: Any, *arguments: object) -> object:
        began = club.cpu_clock()
        decision = original(*arguments)
        director.played.decisions_s.append(club.cpu_clock() - began)
        return decision

    def saver(_: Any, layout: Any, world: World, parts: object, on_saved: Any) -> TimedSaver:
        shard_meta = partial(layout._shard_meta, parts)
        return TimedSaver(director.machines[world.me], shard_meta, partial(director.write, world), on_saved)

    known_moves: dict[object, object] = {}

    def moves(original: Any, passes: Passes, segment: Segment, kinds: str, samples: float, *more: object) -> object:
        key = id(segment.pages), kinds, samples
        if key not in known_moves:
            known_moves[key] = original(passes, segment, kinds, samples, *more)
        return known_moves[key]

    def now(world: Any) -> float:
        return world._loop.time() + director.machines[world.me].skipped_s

    def around(owner: object, name: str, wrapper: Any) -> tuple[object, str, object]:
        original = getattr(owner, name)
        return owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options)

    replacements = [
        around(Controller, "_begin", begin),
        around(Controller, "recover", recover),
        around(Training, "pause", pause),
        around(KnownLinks, "measure", measure),
        around(Roster, "_remind", once_awake),
        around(VirtualWorld, "_fade", once_awake),
        around(Training, "advance", advance),
        around(VirtualWorld, "run", run),
        around(meeting, "decide", decide),
        around(ReplicaLayout, "_saver", saver),
        around(Passes, "moves", moves),
        (VirtualWorld, "now", now),
        (OneHop, "FRAME_BYTES", 1 << 40),
        (TwoHops, "FRAME_BYTES", 1 << 40),
        (contents, "MAX_PART_BYTES", PART_BYTES),
        (state_transfer, "MIN_PIECE_BYTES", PART_BYTES),
        (state_transfer, "MAX_PIECE_BYTES", PART_BYTES),
    ]
    with ExitStack() as patches:
        for owner, name, value in replacements:
            patches.enter_context(patch.object(owner, name, value))
        yield


def play(club: Club, root: Path, show: Callable[[Note], None] = lambda note: None) -> Played:
    """Until the last step or the last visit. The members' run folders are made in `root`."""
    director = _Director(club, root, show)
    host = next(iter(club.plans))
    store(replace(Revision.of(club.job), timed=club.timed, end_order=1), director.machines[host].folder.revision)
    simulation = Simulation(
        club.cluster,
        WorldSettings.of(club.job),
        numeric=False,
        open=True,
        span_limit=0,
        paces={peer: partial(director.paced, peer) for peer in club.plans},
        wire=Wire(club.job.run.peer_deadline),
    )
    with _observed(director, club), suppress(_Over):
        simulation.run(director.program, peers=[host])
    events = (event for trace in simulation.traces.values() for event in trace.events)
    director.played.renewals.update(event.fields["reason"] for event in events if event.kind == "renewal")
    return director.played
