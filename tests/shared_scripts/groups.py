"""Simulates a run whose members are `StandIn` scripts, each with a run folder of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from safetensors.torch import load_file
from torch import Tensor

from shared_scripts.stand_in import Learner, Pace, StandIn, Taken
from shoal.api.sharing.weights import TrainableWeights
from shoal.cluster import Cluster
from shoal.core.world import World
from shoal.export.export import export, newest
from shoal.job import Job, load
from shoal.planners import planning
from shoal.preparation.defaults import open_defaults
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.shared_scripts import jobs
from shoal.simulation.virtual.faults import Crash, Fault
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils import toml, trace
from shoal.worlds.settings import WorldSettings
from worlds.clusters import flat

LATENCY_S = 0.03
FAST_BYTES_PER_S = 1e8


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A run.

    Args:
        paces: of all members. Those that are no `founders` come by an `Arrive` among the `faults`.
        stops: member → when its user presses Ctrl-C.
        breaks_at: the step before which the host's script leaves its loop, and ends the run.
        parting_report: that of the host's script, when it leaves its loop.
        overrides: of the job, as for ``--set``.
        limit_s: when the members that still run are killed.
    """

    learner: Callable[[], Learner]
    steps: int
    batch: int
    paces: Mapping[str, Pace]
    host: str = "a"
    founders: Sequence[str] = ("a",)
    uplink_bytes_per_s: float = FAST_BYTES_PER_S
    faults: Sequence[Fault] = ()
    stops: Mapping[str, Sequence[float]] = field(default_factory=dict)
    breaks_at: int | None = None
    parting_report: bytes = b""
    overrides: Sequence[str] = ()
    keep_s: float = 0.0
    limit_s: float = 1e4
    seed: int = 0


@dataclass
class Launch:
    """One run of a member's script. It has neither an `outcome` nor an `error` if it was killed."""

    member: str
    script: StandIn
    began: float
    ended: float = 0.0
    outcome: Outcome | None = None
    error: BaseException | None = None
    reports: list[tuple[float, Report]] = field(default_factory=list)

    @property
    def has_finished(self) -> bool:
        return self.outcome is not None and not self.outcome.stopped


@dataclass
class Group:
    """What became of a `Setting`."""

    setting: Setting
    job: Job
    root: Path
    launches: list[Launch] = field(default_factory=list)
    events: list[trace.Event] = field(default_factory=list)

    @property
    def finishers(self) -> dict[str, Launch]:
        return {launch.member: launch for launch in self.launches if launch.has_finished}

    @cached_property
    def results(self) -> dict[str, Tensor]:
        """The final weights of each of the `finishers`."""
        results = {}
        for member in self.finishers:
            saved = newest(self.root / member / "checkpoints", self.job.run.steps)
            results[member] = load_file(export(self.job, saved, self.root / member / "model").path)["weights"].clone()
        return results

    @property
    def choices(self) -> list[dict[str, Any]]:
        """The fields of each member's record of each epoch's method and shares."""
        return [event.fields for event in self.events if event.kind == "synchronisation"]

    def taken(self, member: str) -> list[Taken]:
        """The steps of a member's scripts, without trials."""
        steps = [each for launch in self.launches if launch.member == member for each in launch.script.taken]
        return [each for each in steps if each.order is None or not each.order.is_trial]

    def raise_errors(self) -> Group:
        for launch in self.launches:
            if launch.error is not None:
                raise launch.error
        return self


def simulate(setting: Setting, root: Path) -> Group:
    job = _job(setting, root)
    cluster = _cluster(setting)
    plan = planning.plan(job, replace(cluster, devices=(cluster.device(setting.host),)))
    group = Group(setting, job, root)

    async def program(world: World) -> None:
        me = world.me
        has_run = any(launch.member == me for launch in group.launches)
        is_shared = me != setting.host or has_run or len(setting.founders) > 1
        steps = setting.breaks_at if me == setting.host and setting.breaks_at else setting.steps
        script = StandIn(
            world, setting.learner(), setting.paces[me], steps=steps, batch=setting.batch, is_shared=is_shared
        )
        script.parting_report = setting.parting_report if me == setting.host else b""
        launch = Launch(me, script, world.now())
        group.launches.append(launch)
        running = asyncio.get_running_loop().create_task(script.run())
        stop_at = min((at for at in setting.stops.get(me, ()) if at >= launch.began), default=float("inf"))

        def should_stop() -> bool:
            if world.now() >= stop_at:
                running.cancel()
                script.channel.is_closed = True
            return running.done() or script.channel.is_closed

        try:
            launch.outcome = await work(
                world,
                job,
                plan,
                folder=RunFolder(root / me).make(),
                resume=True,
                cluster=cluster,
                tell=lambda report: launch.reports.append((world.now(), report)),
                should_stop=should_stop,
                local_workers=(me,),
                drops_steps=True,
                is_host=me == setting.host,
                ends_run=lambda: script.step == steps < setting.steps,
                keep_s=setting.keep_s,
                channel=script.channel,
            )
        except Exception as error:
            launch.error = error
            raise
        finally:
            launch.ended = world.now()
            if not running.cancel() and not running.cancelled():
                launch.error = running.exception()

    faults = [*setting.faults, *(Crash(member, at=setting.limit_s) for member in setting.paces)]
    simulation = Simulation(cluster, WorldSettings.of(job), faults=faults, open=True, network_seed=setting.seed)
    results = simulation.run(program, peers=[*setting.founders], return_exceptions=True)
    group.events = sorted((e for each in simulation.traces.values() for e in each.events), key=lambda e: e.at)
    for launch in {launch.member: launch for launch in group.launches}.values():
        result = results.get(launch.member)
        if isinstance(result, Exception) and "crashed as planned" not in str(result):
            launch.error = result  # a background task may have raised it
    return group


def _job(setting: Setting, root: Path) -> Job:
    learner = setting.learner()
    tables = jobs.tables(
        size=TrainableWeights(learner.model).size,
        is_adapter=False,
        terms="",
        seed=0,
        is_adaptive=learner.is_adaptive,
        steps=setting.steps,
        batch=setting.batch,
    )
    root.mkdir(exist_ok=True)
    (root / "job.toml").write_text(toml.dumps(tables))
    return open_defaults(load(root / "job.toml", [*setting.overrides, "run.threads=1"]))


def _cluster(setting: Setting) -> Cluster:
    """Each member is a machine of its own, whose connections share its uplink."""
    uplink = setting.uplink_bytes_per_s
    cluster = flat(len(setting.paces), latency=LATENCY_S, bandwidth=uplink, up=uplink)
    devices = zip(cluster.devices, setting.paces, strict=True)
    return replace(cluster, devices=tuple(replace(device, name=member) for device, member in devices))
