"""The entry point of a worker, for every world and every kind of membership."""

from __future__ import annotations

from collections.abc import Callable, Collection

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.privacy.noise import Ledger
from shoal.core.world import Peer, World
from shoal.job import Job
from shoal.runtime.hooks.ledger import LedgerFiles
from shoal.runtime.loop.chat import Mailbox
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.log_exchange import SharedLogs
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.run import Run
from shoal.runtime.loop.weights import LocalWeights, Weights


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
    ledger: Ledger | None = None,
    mailbox: Mailbox | None = None,
    serve: bool = False,
    local_workers: Collection[Peer] | None = None,
) -> Outcome:
    """Train as one peer of a run.

    `should_stop` is polled between steps. When it is true at any peer, all peers stop after the same step, save once
    and return. They do the same after `last_step`. They also save on a timer, or after the steps in `saves`. Without a
    `folder` nothing is written. The spent privacy budget is kept in `ledger`, by default in `folder`.

    In an elastic run `should_stop` makes only this peer leave; the last peer saves and stops. Members that hold parts
    of the model replan at each change: `cluster` describes at least this peer's device, `weights` fetches its stages'
    pretrained weights, and `check_plan` may refuse another member's plan. Members with separate folders all pass
    `logs`, and exchange them when the run ends. They also pass `local_workers`, the workers that share their folder,
    whose checkpoints then depend on no other member.

    If all peers have a `mailbox`, they answer its prompts between steps. With `serve` they go on answering after the
    last step, until this peer is stopped. With `serve` and `local_workers`, members that come after the last step are
    given the final model meanwhile.

    Timing mode simulates only the training steps, without evaluation, checkpoints or loss reports.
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
        ledger=ledger or (folder and LedgerFiles(folder.ledger(world.me))),
        mailbox=mailbox,
        serve=serve,
        local_workers=local_workers,
    )
    return await Run(world, job, plan, run_options).go()
