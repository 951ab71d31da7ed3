"""A job in a virtual world: the workers' own code, on the cluster's predicted speeds and links, in this one process."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.streaming import blocks_below
from shoal.core.world import World
from shoal.errors import ShoalError
from shoal.job import Job
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.runtime.worlds.settings import WorldSettings
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Jitter, Part
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from shoal.utils.trace import Trace


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsal:
    """What a rehearsal came to. `traces` hold each worker's spans and events, also where it failed.

    `error` is what ended it early: a `ShoalError`, whatever the model's code raised, or Ctrl-C; `failed` is the worker
    that raised it, or None where it was none of them.
    """

    outcomes: Mapping[str, Outcome]
    traces: Mapping[str, Trace]
    seconds: float
    error: Exception | KeyboardInterrupt | None = None
    failed: str | None = None

    def or_raise(self) -> Rehearsal:
        """This one, unless something ended it early: then that is raised."""
        if self.error is not None:
            raise self.error
        return self


def rehearse(
    job: Job,
    cluster: Cluster,
    plan: Plan,
    *,
    timing: bool = False,
    faults: Sequence[Fault] = (),
    open: bool = False,
    folder: RunFolder | None = None,
    resume: bool = False,
    tell: Callable[[Report], None] = lambda report: None,
    should_stop: Callable[[], bool] = lambda: False,
    paces: Mapping[str, Callable[[Seconds], Seconds]] | None = None,
) -> Rehearsal:
    """Run `job` on a virtual `cluster`.

    Args:
        timing: compute no values, only how long everything takes.
        faults: what happens meanwhile to devices and links.
        open: members may come, leave and die while the others go on. Who arrives before anything else happens to it
            comes later.
        folder: where checkpoints go; None keeps none.
        resume: continue from the folder's newest whole checkpoint.
        tell: gets the leader's reports as they come.
        should_stop: polled by every worker; all stop after the same step.
        paces: as of a `Simulation`.
    """
    settings, numeric = WorldSettings.of(job), not timing
    how = {"numeric": numeric, "jitter": jitter(job), "blocks_below": blocks_below(plan), "paces": paces}
    simulation = Simulation(cluster, settings, faults=faults, open=open, **how)

    raised: list[tuple[Exception, str]] = []
    begun = ended = 0

    async def program(world: World) -> Outcome | None:
        nonlocal ended
        taking_part = False

        def say(report: Report) -> None:
            """In an open run everybody tells everything, each newcomer that it begins, too: one is enough."""
            nonlocal begun, taking_part
            if report.kind == "start":
                begun, taking_part = begun + 1, True
            if not open or (world.me == world.members.leader and (begun == 1 or report.kind != "start")):
                tell(report)

        try:
            outcome = await work(
                world, job, plan, folder=folder, resume=resume, tell=say, should_stop=should_stop, cluster=cluster
            )
            ended += 1
            return outcome
        except Exception as error:
            if open and ended and not taking_part:
                return None  # it came when the others were done
            raised.append((error, world.me))
            raise

    outcomes: Mapping[str, Outcome] = {}
    error: Exception | KeyboardInterrupt | None = None
    try:
        begin = [peer for peer in plan.peers if peer not in _later(faults)]
        outcomes = {peer: found for peer, found in simulation.run(program, peers=begin).items() if found is not None}
        if not outcomes:
            raise ShoalError(f"nobody is left: the last worker was lost at {simulation.now:g} s")
    except (Exception, KeyboardInterrupt) as caught:
        error = caught
    return Rehearsal(
        outcomes=outcomes,
        traces=simulation.traces,
        seconds=simulation.now,
        error=error,
        failed=next((peer for known, peer in raised if known is error), None),
    )


def _later(faults: Sequence[Fault]) -> set[str]:
    """Who arrives before anything else happens to them."""
    first: dict[str, Fault] = {}
    for fault in faults:
        if isinstance(fault, Arrive | Part | Crash):
            first.setdefault(fault.peer, fault)
    return {peer for peer, fault in first.items() if isinstance(fault, Arrive)}


def jitter(job: Job) -> Jitter:
    """How computations depart from their predicted times, as the job's ``[simulate]`` says."""
    table = job.simulate
    return Jitter(
        kind=table.jitter, spread=table.spread, straggler=table.straggler, slowdown=table.slowdown, seed=table.seed
    )
