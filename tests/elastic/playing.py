"""Plays a schedule in the simulator. Each member has a run folder of its own."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from elastic import materials, revisions, slow_members, spikes, test_faulty_members
from elastic.disks import Disk, DiskUse
from elastic.schedules import MOST_STRIDE, TIMING, Event, Schedule
from shoal.core.world import World
from shoal.elastic import controller
from shoal.runtime.step.trainer import Trainer
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Delay, Fault, Freeze, Partition, Router, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.wire import Wire
from shoal.transport.peering.lobby import LAST_WORD_S
from shoal.utils import trace
from shoal.worlds.settings import WorldSettings

PATIENCE = 3
"""A run is over after the last event and this many times what its steps and transfers need. A member that has missed
the end waits as long for the others, instead of a day, and one that still runs after that hangs."""


@dataclass
class Launch:
    """One process of a member. It has neither an `outcome` nor an `error` if it was killed.

    Args:
        first_peers: the epoch in which it began to train. Its report of that leaves out the members on standby.
    """

    member: str
    began: float
    ended: float = 0.0
    outcome: Outcome | None = None
    error: Exception | None = None
    reports: list[tuple[float, Report]] = field(default_factory=list)
    first_peers: list[str] = field(default_factory=list)

    @property
    def has_finished(self) -> bool:
        return self.outcome is not None and not self.outcome.stopped

    def fields(self, kind: str) -> list[dict[str, Any]]:
        return [report.fields for _, report in self.reports if report.kind == kind]

    def results_at(self, steps: int) -> list[float]:
        """When it has shown that it has the model of a run with so many `steps`."""
        kinds = "done", "checkpoint", "serving"
        return [at for at, report in self.reports if report.kind in kinds and report.fields["step"] == steps]

    @property
    def held_out_losses(self) -> dict[int, float]:
        """Step → the loss of its last evaluation, unless a return has undone that."""
        losses: dict[int, float] = {}
        for _, report in self.reports:
            if report.kind == "eval":
                losses[report.fields["step"]] = report.fields["loss"]
            elif found := re.search(r"going back to \D+(\d+)", report.fields.get("text", "")):
                losses = {step: loss for step, loss in losses.items() if step <= int(found[1])}
        return losses

    @property
    def notes(self) -> list[str]:
        return [fields["text"] for fields in self.fields("note")]


@dataclass
class Played:
    """What became of a schedule.

    Args:
        limit_s: when the members that still ran were killed.
        drawn: the training samples that any member has read.
        epochs: the highest number of a membership epoch.
        announced: member → what it exported when it first said that it keeps or serves the final model.
        unheld: the members that have trained on a shard without having it, and that shard.
        second_ending: what became of a further `shoal end`, after the first had ended the run.
    """

    schedule: Schedule
    root: Path
    limit_s: float
    launches: list[Launch] = field(default_factory=list)
    events: list[trace.Event] = field(default_factory=list)
    drawn: frozenset[int] = frozenset()
    epochs: int = 0
    announced: dict[str, materials.Weights] = field(default_factory=dict)
    unheld: set[tuple[str, int]] = field(default_factory=set)
    disks: dict[str, DiskUse] = field(default_factory=dict)
    used_settings: list[revisions.UsedSettings] = field(default_factory=list)
    second_ending: Launch | None = None

    @cached_property
    def checkpoints(self) -> spikes.Disks:
        return spikes.Disks(self.root)

    @property
    def ending(self) -> Launch | None:
        """The launch of the host that says that it has ended the run."""
        launch = self.last_launch(self.schedule.host)
        return launch if launch.outcome is not None and launch.outcome.ended_by else None

    @property
    def finishers(self) -> dict[str, Launch]:
        return {launch.member: launch for launch in self.launches if launch.has_finished}

    @cached_property
    def exports(self) -> dict[str, materials.Weights]:
        job = materials.job_of(self.schedule)
        return {member: materials.exported(job, self.root / member) for member in self.finishers}

    def last_launch(self, member: str) -> Launch | None:
        return next((launch for launch in reversed(self.launches) if launch.member == member), None)

    def events_of(self, kind: str) -> list[trace.Event]:
        return [event for event in self.events if event.kind == kind]


class NoPrompts:
    """The mailbox that every member of a real pool has."""

    def take(self) -> None:
        return None


def play(schedule: Schedule, root: Path) -> Played:
    needed_s = _needed_s(schedule)
    played = Played(schedule, root, 2 * needed_s)
    members = _Members(played)
    limits = [Crash(member, at=played.limit_s) for member in schedule.speeds]
    simulation = members.simulation([*faults_of(schedule), *limits])
    materials.TRAINING_SET.drawn.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(controller, "MEMBERS_WAIT_S", needed_s)
        members.prepare(patch)
        results = simulation.run(members.program, peers=schedule.founders, return_exceptions=True)
    played.drawn = frozenset(materials.TRAINING_SET.drawn)
    events = sorted((event for each in simulation.traces.values() for event in each.events), key=lambda e: e.at)
    played.events = spikes.with_generations(schedule, events)
    for member, result in results.items():
        launch = played.last_launch(member)
        if isinstance(result, Exception) and "crashed as planned" not in str(result):
            launch.error = result  # a background task may have raised it
    if played.ending is not None and schedule.layout != TIMING:
        played.second_ending = _end_again(played)
    return played


def _end_again(played: Played) -> Launch:
    """The host's user types `shoal end` once more, when nobody is left."""
    host = played.schedule.host
    events = tuple(replace(event, at=0.0) for event in played.schedule.of_kind("expulsion", "shoal end"))
    again = Played(replace(played.schedule, events=events), played.root, played.limit_s)
    members = _Members(again)
    members.simulation([Crash(host, at=played.limit_s)]).run(members.program, peers=[host], return_exceptions=True)
    return again.launches[0]


def _keep_s(schedule: Schedule) -> float:
    return (schedule.returns_at(schedule.host) or 0.0) + schedule.host_step_s + schedule.step_s


def _needed_s(schedule: Schedule) -> float:
    last_event = max((event.until for event in schedule.events), default=0.0)
    if schedule.layout == TIMING:
        return last_event
    alone_s = spikes.lengthening(schedule) * materials.alone(schedule).seconds / schedule.speeds[schedule.anchor]
    transfers_s = len(schedule.speeds) * materials.transfer_s(schedule)
    last_event += slow_members.allowance_s(schedule)
    return last_event + _keep_s(schedule) + PATIENCE * (alone_s + schedule.host_step_s + transfers_s)


class _Members:
    """The program of every member, and its shards."""

    def __init__(self, played: Played) -> None:
        schedule = played.schedule
        self._played = played
        self._schedule = schedule
        self._job = materials.job_of(schedule)
        self._plan = materials.plan_of(schedule)
        self._cluster = materials.cluster_of(schedule)
        self._is_numeric = schedule.layout != TIMING
        self._shards: dict[str, Disk] = {}
        if schedule.has_shards:
            index = materials.index_of(schedule)
            self._shards = {member: Disk(schedule, index, member) for member in schedule.speeds}
            played.disks = {member: disk.use for member, disk in self._shards.items()}

    def simulation(self, faults: Sequence[Fault]) -> Simulation:
        timing = {"numeric": False, "span_limit": 0, "wire": Wire(self._job.run.peer_deadline)}
        return Simulation(
            self._cluster,
            WorldSettings.of(self._job),
            faults=faults,
            open=True,
            network_seed=self._schedule.seed,
            **({} if self._is_numeric else timing),
        )

    def prepare(self, patch: pytest.MonkeyPatch) -> None:
        """Break the faulty members, and watch the shards. So short a run would repay neither strides nor deltas."""
        schedule = self._schedule
        for defect in schedule.defects:
            test_faulty_members.Fault(defect.member, defect.part, defect.times, defect.noise).inject(patch)
        if schedule.period:
            patch.setattr("shoal.mixing.pricing.prices.steps_per_exact_step", lambda options, **settings: 1.0)
            patch.setattr("shoal.elastic.replicas.rules.MOST_STRIDE", MOST_STRIDE)
        spikes.inject(patch, schedule, self._played.checkpoints)
        if schedule.revised is not None:
            patch.setattr(Trainer, "step", revisions.recording(Trainer.step, self._played.used_settings))
        if schedule.has_shards and schedule.layout != "pool":
            patch.setattr(Trainer, "step", self._watching_shards(Trainer.step))

    def _watching_shards(self, step: Callable[[Trainer, int], Any]) -> Callable[[Trainer, int], Any]:
        def watched(trainer: Trainer, t: int) -> Any:
            me = trainer.world.me
            cache = self._shards[me]
            positions = [position for span in trainer.drawn.spans(t, me) for position in range(*span)]
            blocks = {cache.index.block_at(self._job.run.seed, position) for position in positions}
            self._played.unheld |= {(me, shard) for block in blocks for shard in block.shards if not cache.has(shard)}
            return step(trainer, t)

        return watched

    def _awaits_host(self) -> bool:
        """Whether the host returns, and has neither the result nor an error yet. Friends that serve leave it to their
        users to keep the run up for it."""
        schedule = self._schedule
        host = self._played.last_launch(schedule.host)
        return bool(schedule.returns_at(schedule.host)) and host.error is None and not host.results_at(schedule.steps)

    async def program(self, world: World) -> None:
        played = self._played
        schedule = self._schedule
        me = world.me
        launch = Launch(me, world.now())
        played.launches.append(launch)
        serves = me == schedule.anchor and schedule.latecomer is not None
        stops = [event.at for event in schedule.of(me, "ctrl-c", "expulsion") if event.at >= launch.began]
        ended_at = schedule.ended_at if me == schedule.host else math.inf

        def should_stop() -> bool:
            if serves:
                latecomer = played.last_launch(schedule.latecomer)
                return latecomer is not None and latecomer.ended > 0 and not self._awaits_host()
            return bool(stops) and world.now() >= stops[0]

        def tell(report: Report) -> None:
            launch.reports.append((world.now(), report))
            if report.kind == "start":
                launch.first_peers = [*world.members.peers]
            if report.kind == "serving" and me not in played.announced:
                played.announced[me] = materials.exported(self._job, played.root / me)

        try:
            launch.outcome = await work(
                world,
                revisions.first_job(schedule, self._job),
                self._plan,
                folder=RunFolder(played.root / me).make() if self._is_numeric else None,
                resume=True,
                cluster=self._cluster,
                shards=self._shards.get(me),
                tell=tell,
                should_stop=should_stop,
                serve=serves,
                mailbox=NoPrompts() if schedule.layout == "pool" else None,
                local_workers=(me,),
                drops_steps=True,
                is_host=me == schedule.host,
                keep_s=_keep_s(schedule),
                ends_run=lambda: world.now() >= ended_at,
                take_order=lambda: (
                    revisions.order_at(world.now(), schedule, self._job) if me == schedule.host else None
                ),
                is_expelled=lambda peer: any(event.at <= world.now() for event in schedule.of(peer, "expulsion")),
            )
        except Exception as error:
            launch.error = error
            raise
        finally:
            launch.ended = world.now()
            played.epochs = max(played.epochs, world.members.epoch)


def faults_of(schedule: Schedule) -> list[Fault]:
    """What the simulator makes of the events, the routers and the jitter."""
    faults = [fault for event in schedule.events for fault in _faults(schedule, event)]
    if schedule.redial_s:
        faults += [Router(member, schedule.redial_s) for member in schedule.speeds if member != schedule.host]
    faults += slow_members.faults_of(schedule)
    if schedule.jitter_s:
        faults.append(Delay(schedule.jitter_s, schedule.seed))
    return faults


def _faults(schedule: Schedule, event: Event) -> list[Fault]:
    member = event.members[0]
    path = frozenset(permutations(event.members, 2))
    match event.kind:
        case "join" | "relaunch":
            return [Arrive(member, event.at, resumes=bool(schedule.redial_s) and member == schedule.host)]
        case "cut":
            return [Partition((), event.at, event.seconds, links=path)]
        case "slow path" | "slow direction":
            links = path if event.kind == "slow path" else frozenset({event.members})
            bandwidth = materials.slow_path_bytes_per_s(schedule)
            return [Strain(links=links, at=event.at, seconds=math.inf, bandwidth=bandwidth)]
        case "crash" | "power-cut":
            return [Crash(member, at=event.at, silent=event.kind == "power-cut")]
        case "partition":
            return [Partition((event.members,), event.at, event.seconds)]
        case "sleep" if event.redial_s:
            apart = Partition((event.members,), event.at, event.seconds + event.redial_s)
            return [Freeze(member, event.at, event.seconds), apart]
        case "sleep" | "lapses":
            return [Freeze(member, event.at + k * event.period_s, event.seconds) for k in range(event.count)]
        case "exile":
            return [Partition((event.members,), event.at, math.inf)]
        case "expulsion":  # it is told, and the others then refuse its connections
            return [Partition((event.members,), event.at + LAST_WORD_S, math.inf)]
        case "shoal end":  # a host that still runs polls for it
            return [Arrive(member, event.at, resumes=True)]
        case "ctrl-c":  # the member polls for it
            return []
