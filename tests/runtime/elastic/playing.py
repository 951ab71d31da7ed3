"""Plays a schedule in the simulator. Each member has a run folder of its own."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest import mock

from runtime.elastic import materials
from runtime.elastic.schedules import SLOW_PATH, SLOWEST_PATH_BYTES_PER_S, Event, Schedule
from shoal.core.world import World
from shoal.runtime.elastic import controller
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.runtime.worlds.settings import WorldSettings
from shoal.simulation.virtual.faults import Arrive, Crash, Delay, Fault, Freeze, Partition, Router, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils import trace

PATIENCE = 3
"""A run is over after the last event and this many times what its steps and transfers need. A member that has missed
the end waits as long for the others, instead of a day, and one that still runs after that hangs."""


@dataclass
class Launch:
    """One process of a member. It has neither an `outcome` nor an `error` if it was killed."""

    member: str
    began: float
    ended: float = 0.0
    outcome: Outcome | None = None
    error: Exception | None = None
    reports: list[tuple[float, Report]] = field(default_factory=list)

    @property
    def has_finished(self) -> bool:
        return self.outcome is not None and not self.outcome.stopped

    def fields(self, kind: str) -> list[dict[str, Any]]:
        return [report.fields for _, report in self.reports if report.kind == kind]


@dataclass
class Played:
    """What became of a schedule.

    Args:
        limit_s: when the members that still ran were killed.
        drawn: the training samples that any member has read.
        epochs: the highest number of a membership epoch.
        announced: member → what it exported when it first said that it keeps or serves the final model.
    """

    schedule: Schedule
    root: Path
    limit_s: float
    launches: list[Launch] = field(default_factory=list)
    events: list[trace.Event] = field(default_factory=list)
    drawn: frozenset[int] = frozenset()
    epochs: int = 0
    announced: dict[str, materials.Weights] = field(default_factory=dict)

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
    job = materials.job_of(schedule)
    plan = materials.plan_of(schedule)
    cluster = materials.cluster_of(schedule)
    last_event = max((event.until for event in schedule.events), default=0.0)
    alone_s = materials.alone(schedule).seconds / schedule.speeds[schedule.anchor]
    transfers_s = len(schedule.speeds) * materials.transfer_s(schedule)
    keep_s = (schedule.returns_at(schedule.host) or 0.0) + schedule.host_step_s + schedule.step_s
    needed_s = last_event + keep_s + PATIENCE * (alone_s + schedule.host_step_s + transfers_s)
    played = Played(schedule, root, 2 * needed_s)

    async def program(world: World) -> None:
        me = world.me
        launch = Launch(me, world.now())
        played.launches.append(launch)
        serves = me == schedule.anchor and schedule.latecomer is not None
        stops = [event.at for event in schedule.of(me, "ctrl-c") if event.at >= launch.began]

        def should_stop() -> bool:
            if serves:
                latecomer = played.last_launch(schedule.latecomer)
                return latecomer is not None and latecomer.ended > 0
            return bool(stops) and world.now() >= stops[0]

        def tell(report: Report) -> None:
            launch.reports.append((world.now(), report))
            if report.kind == "serving" and me not in played.announced and schedule.layout == "replicas":
                played.announced[me] = materials.exported(job, root / me)

        try:
            launch.outcome = await work(
                world,
                job,
                plan,
                folder=RunFolder(root / me).make(),
                resume=True,
                cluster=cluster,
                tell=tell,
                should_stop=should_stop,
                serve=serves,
                mailbox=NoPrompts() if schedule.layout == "pool" else None,
                local_workers=(me,),
                drops_steps=True,
                is_host=me == schedule.host,
                keep_s=keep_s,
            )
        except Exception as error:
            launch.error = error
            raise
        finally:
            launch.ended = world.now()
            played.epochs = max(played.epochs, world.members.epoch)

    faults = [fault for event in schedule.events for fault in _faults(schedule, event)]
    if schedule.redial_s:
        faults += [Router(member, schedule.redial_s) for member in schedule.speeds if member != schedule.host]
    faults += [Crash(member, at=played.limit_s) for member in schedule.speeds]
    if schedule.jitter_s:
        faults.append(Delay(schedule.jitter_s, schedule.seed))
    simulation = Simulation(cluster, WorldSettings.of(job), faults=faults, open=True, network_seed=schedule.seed)
    materials.TRAINING_SET.drawn.clear()
    with mock.patch.object(controller, "MEMBERS_WAIT_S", needed_s):
        results = simulation.run(program, peers=schedule.founders, return_exceptions=True)
    played.drawn = frozenset(materials.TRAINING_SET.drawn)
    played.events = sorted((e for each in simulation.traces.values() for e in each.events), key=lambda e: e.at)
    for member, result in results.items():
        launch = played.last_launch(member)
        if isinstance(result, Exception) and "crashed as planned" not in str(result):
            launch.error = result  # a background task may have raised it
    return played


def _faults(schedule: Schedule, event: Event) -> list[Fault]:
    member = event.members[0]
    path = frozenset(permutations(event.members, 2))
    match event.kind:
        case "join" | "relaunch":
            return [Arrive(member, event.at, resumes=bool(schedule.redial_s) and member == schedule.host)]
        case "cut":
            return [Partition((), event.at, event.seconds, links=path)]
        case "slow path":
            bandwidth = max(SLOWEST_PATH_BYTES_PER_S, SLOW_PATH * materials.uplink_bytes_per_s(schedule))
            return [Strain(links=path, at=event.at, seconds=math.inf, bandwidth=bandwidth)]
        case "crash" | "power-cut":
            return [Crash(member, at=event.at, silent=event.kind == "power-cut")]
        case "partition":
            return [Partition((event.members,), event.at, event.seconds)]
        case "sleep" if event.redial_s:
            apart = Partition((event.members,), event.at, event.seconds + event.redial_s)
            return [Freeze(member, event.at, event.seconds), apart]
        case "sleep" | "lapses":
            return [Freeze(member, event.at + k * event.period_s, event.seconds) for k in range(event.count)]
        case "ctrl-c":  # the member polls for it
            return []
