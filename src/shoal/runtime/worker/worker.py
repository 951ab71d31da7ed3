"""One peer's part of a run, whatever the world and whoever its members are."""

from __future__ import annotations

from collections.abc import Callable, Collection

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.job import Job
from shoal.runtime.worker.epoch import RunOptions
from shoal.runtime.worker.folder import RunFolder
from shoal.runtime.worker.log_exchange import SharedLogs
from shoal.runtime.worker.reporting import Outcome, Report
from shoal.runtime.worker.run import Run
from shoal.runtime.worker.weights import LocalWeights, Weights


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
    cluster: Cluster | None = None,
    weights: Weights | None = None,
    check_plan: Callable[[Plan], None] = lambda plan: None,
    logs: SharedLogs | None = None,
) -> Outcome:
    """Train. `should_stop` is polled between steps; when one peer says so, all stop after the same step, save once and
    return; all the same after `last_step`, if they know it beforehand. Likewise they save when the clock says so, or
    after the steps `saves`. Without a `folder` nothing is written.

    In an open run `should_stop` makes this peer leave, while the others go on; the last one saves and stops. Where its
    members hold parts of the model, they plan anew at each change: `cluster` describes at least this peer's device,
    `weights` brings the pretrained weights of its stages, and `check_plan` may refuse another member's plan.
    Members with separate folders all pass `logs`, and exchange them when the run ends.

    In timing mode only the training steps are rehearsed: evaluation, checkpoints and reports of losses are left out.
    """
    run_options = RunOptions(
        folder=folder,
        resume=resume,
        tell=tell,
        should_stop=should_stop,
        last_step=last_step,
        saves=saves,
        cluster=cluster,
        weights=weights or LocalWeights(),
        check_plan=check_plan,
        logs=logs,
    )
    return await Run(world, job, plan, run_options).go()
