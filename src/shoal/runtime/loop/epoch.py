"""The options of a worker's run, and the description of one membership epoch."""

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.privacy.noise import Ledger
from shoal.core.world import Peer, World
from shoal.job import Job
from shoal.runtime.loop.chat import Mailbox
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.log_exchange import SharedLogs
from shoal.runtime.loop.report_fields import EpochFields
from shoal.runtime.loop.reporting import Activity, Report
from shoal.runtime.loop.settings import Order, Revision
from shoal.runtime.loop.shard_cache import ShardCache
from shoal.runtime.loop.weights import Weights
from shoal.runtime.step.setup import Executor, Parts


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The arguments of the entry point `work`, and `executor`, which it selects for each epoch's plan.

    Args:
        background: entered for each attempt, for tasks that answer other members.
        shared_code: names of the user's code that one member can run for all: the reward functions of `rollouts`.
            Without such a member they wait.
        runs_shared_code: this member can.
        spare_bytes: the space that shards may take in a folder of the cache, beside the run's checkpoints.
        is_kept: this worker has finished the run before, and resumes only to hand the result over.
        take_order: gives the latest request of this member's user to change the settings.
        run_clock: gives the time by a clock that all members share, if `World.now` is not one.
    """

    executor: Callable[[World, Job, Plan], Executor]
    weights: Weights
    folder: RunFolder | None = None
    resume: bool = False
    tell: Callable[[Report], None] = lambda report: None
    show_activity: Callable[[Activity], None] = lambda activity: None
    should_stop: Callable[[], bool] = lambda: False
    last_step: int | None = None
    saves: Collection[int] | None = None
    cluster: Cluster | None = None
    check_plan: Callable[[Plan], None] = lambda plan: None
    logs: SharedLogs | None = None
    ledger: Ledger | None = None
    mailbox: Mailbox | None = None
    serve: bool = False
    local_workers: Collection[Peer] | None = None
    byte_s: float = 0.0
    shards: ShardCache | None = None
    spare_bytes: Callable[[Path], float] | None = None
    drops_steps: bool = False
    is_host: bool = False
    keep_s: float = 0.0
    ends_run: Callable[[], bool] = lambda: False
    revision: Revision | None = None
    take_order: Callable[[], Order | None] = lambda: None
    run_clock: Callable[[], float] | None = None
    is_expelled: Callable[[Peer], bool] = lambda peer: False
    on_work: Callable[[Mapping[Peer, float]], None] = lambda work: None
    on_rest: Callable[[], object] = gc.collect
    is_kept: bool = False
    background: Callable[[], AbstractContextManager[object]] = nullcontext
    shared_code: tuple[str, ...] = ()
    runs_shared_code: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Epoch:
    """What a worker trains with until the membership changes.

    Args:
        world: its peers are those of `plan`; spares are not among them.
        first_step: the first step that this worker computes; the others do the earlier ones without it.
        report_pending, checkpoint_pending: a failure interrupted the work after the last step, or a checkpoint.
        saves_last: write the last checkpoint even if this worker has done no step.
        saves_on_change: write a checkpoint before the members change.
        keeps_parts: `parts` remain this worker's model in later epochs, so it can save them and leave at any time.
        log_readers: the members that get the workers' logs when the run ends, if not only the workers.
        is_alone: the run has no other member, not even a spare.
        lacks_members: they are too few to train.
        is_settled: the run has finished, its model has been evaluated, and all these members have saved it.
        hands_over: members on standby get the final model in a further epoch.
        awaits_latecomers: this worker keeps the finished run up, to give the model to members that come late.
        ends_serving: whether serving is over once these peers were asked to stop; None if they do not serve.
        baseline: evaluate the pretrained model before the first step.
        baseline_from: the batches of that evaluation which a member has done already.
        evaluates_from: periodic evaluations before this step are left out, since the model lacks part of its training.
        progress: the fraction of an exact step's progress that each step is expected to make.
        unmeasured: the respects in which that is extrapolated from the measured costs in loss.
        note: shown to the user when the epoch begins.
        fields: added to the report that announces the epoch.
    """

    world: World
    plan: Plan
    parts: Parts
    first_step: int = 0
    report_pending: bool = False
    checkpoint_pending: bool = False
    baseline: bool = False
    baseline_from: int = 0
    evaluates_from: int = 0
    saves_last: bool = False
    saves_on_change: bool = False
    keeps_parts: bool = True
    log_readers: World | None = None
    is_alone: bool = False
    lacks_members: bool = False
    is_settled: bool = False
    hands_over: bool = False
    awaits_latecomers: bool = False
    ends_serving: Callable[[set[Peer]], bool] | None = None
    progress: float = 1.0
    unmeasured: Sequence[str] = ()
    note: str = ""
    fields: EpochFields = field(default_factory=EpochFields)
