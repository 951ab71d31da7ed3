"""One peer's part of a run, whatever the world and whoever its members are."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from shoal.job import Job
from shoal.plan import Plan
from shoal.worker.folder import RunFolder
from shoal.worker.open_run import OpenRun
from shoal.worker.run import Run, Wishes
from shoal.worker.setup import load
from shoal.worker.telling import Outcome, Report
from shoal.world import Work, World


async def work(
    world: World,
    job: Job,
    plan: Plan,
    *,
    folder: RunFolder | None = None,
    resume: bool = False,
    tell: Callable[[Report], None] = lambda report: None,
    should_stop: Callable[[], bool] = lambda: False,
    last_step: int | None = None,
    saves: Collection[int] | None = None,
) -> Outcome:
    """Train. `should_stop` is polled between steps; when one peer says so, all stop after the same step, save once and
    return; all the same after `last_step`, if they know it beforehand. Likewise they save when the clock says so, or
    after the steps `saves`. Without a `folder` nothing is written.

    In an open run `should_stop` makes this peer leave, while the others go on; the last one saves and stops.

    In timing mode only the training steps are rehearsed: evaluation, checkpoints and reports of losses are left out.
    """
    wishes = Wishes(folder=folder, resume=resume, tell=tell, should_stop=should_stop, last_step=last_step, saves=saves)
    if world.open:
        return await OpenRun(world, job, plan, wishes).go()
    loaded = None
    if world.numeric and (
        job.model.pretrained or job.model.weights
    ):  # it may take minutes, and peers expect heartbeats
        loaded = await world.run(partial(load, world, job, plan), Work("load", slow=True))
    return await Run(world, job, plan, wishes, loaded).go()
