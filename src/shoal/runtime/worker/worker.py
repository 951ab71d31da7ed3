"""The entry point of a worker, for every world.

This is the only place that selects the membership policy, the executor and the hooks. The run loop and the step know
them only as `Membership`, `Executor`, `LoopHook` and `StepHook`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, replace
from functools import cache, partial
from typing import Any

from shoal.cluster import Cluster
from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.plan import Plan, ReferencePass
from shoal.core.privacy.noise import Budget
from shoal.core.state.soundness import Returns
from shoal.core.world import Peer, Work, World
from shoal.elastic.controller import Controller
from shoal.elastic.keeping import ResultKeeper
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.last_holder import LastHolder
from shoal.elastic.layout import MemberContext, is_pooled
from shoal.elastic.monitor import Monitor
from shoal.elastic.notices import Notices
from shoal.elastic.rebalancing import Rebalancing, rebalances
from shoal.elastic.replicas.layout import ReplicaLayout
from shoal.elastic.replicas.script_layout import ScriptLayout
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.elastic.revising import first_revision
from shoal.elastic.shards.supply import Supply
from shoal.elastic.stages.layout import StageLayout
from shoal.elastic.timing import StepBoundaries
from shoal.job import Job
from shoal.mixing import traits_of
from shoal.mixing.federated import Federated
from shoal.optim.schedules import Bend
from shoal.planners.sync import has_common_count
from shoal.runtime.hooks import own_float16, stage_float16
from shoal.runtime.hooks.adaptive_codecs import CodecAdapter
from shoal.runtime.hooks.codec_check import codec_check
from shoal.runtime.hooks.federation import BatchLimit, Federation, refuse_unfederated_plan
from shoal.runtime.hooks.ledger import LedgerFiles
from shoal.runtime.hooks.lora_phases import AlternatingFactors, phases_of
from shoal.runtime.hooks.task_batches import TaskBatches
from shoal.runtime.loop.divergence import FAILED_ALONE, SoundnessWatch, return_text
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.history import History
from shoal.runtime.loop.lifecycle import Phase
from shoal.runtime.loop.membership import Fixed, Membership
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.returns import RETURNS, GoingBack, remove_undone
from shoal.runtime.loop.run import Run
from shoal.runtime.loop.weights import LocalWeights, Weights
from shoal.runtime.rollouts.groups import Rollouts
from shoal.runtime.rollouts.scoring import Scoring
from shoal.runtime.rollouts.supervision import Supervision
from shoal.runtime.step.setup import Executor, Parts, mixing_options
from shoal.runtime.step.trainer import StepHook, Trainer
from shoal.shared_scripts.channel import Channel, ProcessChannel
from shoal.shared_scripts.jobs import is_shared
from shoal.shared_scripts.script import Script
from shoal.shared_scripts.script_trainer import ScriptExecutor
from shoal.utils import registry

UNLOAD = Work("unload", slow=True)


async def work(
    world: World,
    job: Job,
    plan: Plan,
    *,
    weights: Weights | None = None,
    channel: Channel | None = None,
    **options: Any,
) -> Outcome:
    """Train as one peer of a run. `options` are fields of `RunOptions`.

    `should_stop` is polled between steps. When it is true at any peer, all peers stop after the same step, save once
    and return. They do the same after `last_step`. They also save on a timer, or after the steps in `saves`. Without a
    `folder` nothing is written. The spent privacy budget is kept in `ledger`, by default in `folder`. With
    `drops_steps` at all peers, `should_stop` is also polled during a long step, which is then dropped.

    In an elastic run `should_stop` makes only this peer leave; the last peer saves and stops. Members that hold parts
    of the model replan at each change: `cluster` describes at least this peer's device, `weights` fetches its stages'
    pretrained weights, and `check_plan` may refuse another member's plan. Members with separate folders all pass
    `logs`, and exchange them when the run ends. They also pass `local_workers`, the workers that share their folder,
    whose checkpoints then depend on no other member. `byte_s` is the computing time that each byte of traffic takes.
    If they all pass their `shards` of a corpus, they send each other those that they need.

    If all peers have a `mailbox`, they answer its prompts between steps. With `serve` they go on answering after the
    last step, until this peer is stopped. With `serve` and `local_workers`, members that come after the last step are
    given the final model meanwhile.

    The workers that have begun an elastic run pass `is_host`. When `ends_run` is true at one of them, all members save
    and stop. A member that finishes without them keeps the result for them for up to `keep_s`. It first drops its
    model, and calls `on_rest` to free that memory. The host does not look for a member of which `is_expelled` is
    true. `on_work` gets every member's FLOPs in the model whenever they change. The members adopt the newest
    `revision` of the settings, by default that in `folder`, and `take_order` gives an organiser's changes to them.

    After a spike of the loss, or once the gradients are no longer finite, all peers return to a sound checkpoint.

    The job of a shared script has its steps computed through `channel`, by default by the script that has started it.

    Timing mode simulates only the training steps, without evaluation, checkpoints or loss reports.
    """
    given = RunOptions(executor=select_executor, weights=weights or LocalWeights(), **options)
    history = History(
        world, job, first_revision(job, given), SoundnessWatch(given.folder, can_return=not is_shared(job))
    )

    def is_stopped() -> bool:
        has_finished = history.lifecycle.phase in (Phase.SERVING, Phase.STAYING)
        return given.should_stop() or history.error is not None or (has_finished and given.ends_run())

    ledger = given.ledger or (given.folder and LedgerFiles(given.folder.ledger(world.me)))
    run_options = replace(given, should_stop=is_stopped, ledger=ledger)
    script = None
    if is_shared(job):
        channel = channel or ProcessChannel(int(job.model.args["size"]))
        script = Script(world, job, channel, should_stop=given.should_stop, ends_run=given.ends_run)
    take_part = partial(_take_part, world, job, plan.for_worker(world.me), script)
    outcome = await take_part(run_options, history)
    return await ResultKeeper(world, job, run_options, take_part, history).keep(outcome)


async def _take_part(
    world: World, job: Job, plan: Plan, script: Script | None, run_options: RunOptions, history: History
) -> Outcome:
    """From loading the model to the outcome. Nothing that refers to the model outlives this call."""
    pooled = world.open and is_pooled(job)
    refuse_unfederated_plan(job, plan, pooled=pooled)
    local_workers = run_options.local_workers
    machine = _workers_of_machine(world.me, run_options.cluster) if local_workers is None else local_workers
    links = KnownLinks(world, machine, measures=pooled or (is_adaptive(job) and plan.experts is None))
    open_budget = cache(partial(Budget, ledger=run_options.ledger))  # no return refunds it
    hooks = partial(_loop_hooks, open_budget=open_budget)
    if run_options.folder is not None and history.watch.returns.targets:
        await world.run(partial(remove_undone, run_options.folder, history.watch.returns), UNLOAD)
    while True:
        if (returns := history.watch.returns).targets:
            history.attendance.go_back(returns.start, len(returns.targets))
            world.event(RETURNS, **asdict(returns))
        with suppress(GoingBack):
            return await _run_with(world, job, plan, script, run_options, history, links=links, hooks=hooks)
        await _go_back(world, plan, run_options, history)
        run_options = replace(run_options, resume=True)


async def _go_back(world: World, plan: Plan, run_options: RunOptions, history: History) -> None:
    """Drop the model and the checkpoints that a return has undone, and announce it.

    Raises:
        Diverged: the run gives up.
    """
    watch = history.watch
    before = watch.returns
    await world.run(partial(watch.go_back, history.job, plan), UNLOAD)
    await world.run(run_options.on_rest, UNLOAD)
    decided = watch.returns
    text = FAILED_ALONE
    if decided != before:
        text = return_text(decided)
        fields = {"to": decided.start, "reason": decided.reason, "rate": decided.rate, "number": len(decided.targets)}
        world.event("returned", step=max(history.done, decided.reached), **fields)
    if world.open or world.me == world.members.leader:
        run_options.tell(Report(kind="note", fields={"step": history.done, "text": text}))
    history.record_return()


async def _run_with(
    world: World,
    job: Job,
    plan: Plan,
    script: Script | None,
    run_options: RunOptions,
    history: History,
    *,
    links: KnownLinks,
    hooks: Callable[[Training], list[LoopHook]],
) -> Outcome:
    """`_run`, with the executors and the supervision that `job` needs."""
    monitor = Monitor(world, links, history.job.run.steps)
    float16 = own_float16.Float16State(run_options.tell)
    scoring = Scoring(world, job, lambda: history.code_owners) if job.grpo.rewards and world.numeric else None
    executor = partial(
        select_executor,
        monitor=monitor if world.open else None,
        float16=float16,
        scoring=scoring,
        script=script,
        reference=plan.reference,
        bend=lambda: history.revision.bend,
        returns=lambda: history.watch.returns,
        note=lambda text: run_options.tell(Report(kind="note", fields={"step": history.done, "text": text})),
    )
    run_options = replace(run_options, executor=executor)
    if scoring is None:
        return await _run(world, plan, run_options, history, monitor, hooks, script)
    supervision = Supervision(job, scoring, run_options)
    return await supervision.outcome_of(_run(world, plan, supervision.run_options, history, monitor, hooks))


async def _run(
    world: World,
    plan: Plan,
    run_options: RunOptions,
    history: History,
    monitor: Monitor,
    hooks: Callable[[Training], list[LoopHook]],
    script: Script | None = None,
) -> Outcome:
    job = history.job
    membership: Membership = Fixed(world, job, plan, run_options, history)
    if world.open:
        last_holder = LastHolder(world, run_options, history)
        run_options = replace(run_options, should_stop=last_holder.should_stop)
        shards = run_options.shards
        member = MemberContext(
            world=world,
            plan=plan,
            run_options=run_options,
            history=history,
            monitor=monitor,
            notices=Notices(world),
            last_holder=last_holder,
            supply=None if shards is None else Supply(world, job, run_options, shards, monitor),
        )
        replicas = ReplicaLayout if plan.experts is None else _from_system("expert-replicas")
        if script is not None:
            replicas = partial(ScriptLayout, script=script)
        layout = StageLayout(member) if is_pooled(job) else replicas(member)
        membership = Controller[Any, Any](member, layout)
    return await Run(world, run_options, history, membership, hooks).run()


def _workers_of_machine(me: Peer, cluster: Cluster | None) -> Collection[Peer]:
    if cluster is None or me not in cluster.peers:
        return (me,)
    host = cluster.host_of(me).name
    return [device.name for device in cluster.devices if device.host == host]


def assemble(world: World, job: Job, plan: Plan, *, before: Parts | None = None) -> Parts:
    """This worker's parts, for a caller that runs their trainer's steps itself. See `Executor.assemble`."""
    return select_executor(world, job, plan).assemble(before=before)


def select_executor(
    world: World,
    job: Job,
    plan: Plan,
    *,
    monitor: Monitor | None = None,
    float16: own_float16.Float16State | None = None,
    scoring: Scoring | None = None,
    script: Script | None = None,
    reference: ReferencePass | None = None,
    bend: Callable[[], Bend | None] = lambda: None,
    returns: Callable[[], Returns] = Returns,
    note: Callable[[str], None] = lambda text: None,
) -> Executor:
    """The executor of `plan`, with the job's step hooks. `monitor`, `float16` and `script` are those of a member of an
    elastic run."""
    traits = [traits_of(registry.split(sync.mixing)[0], mixing_options(job, sync)) for sync in plan.sync]
    if script is not None:
        executor_class = partial(ScriptExecutor, script=script)
    elif plan.flows:
        executor_class = _from_system("flow-trainer")
    elif plan.experts is not None:
        executor_class = _from_system("expert-trainer")
    elif any(group_traits.windows for group_traits in traits):
        executor_class = _from_system("windows")
    elif any(group_traits.gathers for group_traits in traits):
        executor_class = _from_system("gathering")
    elif has_common_count(job, plan):
        executor_class = _from_system("common-count")
    elif float16 is not None and own_float16.suits(world, job, plan):
        executor_class = partial(own_float16.Float16Executor, state=float16)
    elif float16 is not None and world.open and stage_float16.suits(world, job, plan):
        executor_class = partial(stage_float16.StageExecutor, state=float16)
    else:
        executor_class = Executor
    step_hooks = partial(_step_hooks, monitor=monitor, scoring=scoring)
    return executor_class(
        world,
        job,
        plan,
        step_hooks,
        _with_transfer_order,
        note=note,
        reference=reference,
        bend=bend(),
        returns=returns(),
    )


def _from_system(name: str) -> Any:
    """An executor, a hook, a layout or a view of the world that a published system adds to the worker."""
    return registry.strategy(registry.WORKER_PARTS, name)


def _with_transfer_order(world: World, job: Job, plan: Plan) -> World:
    return world if job.plan.transfer_order is None else _from_system("transfer-order")(world, job, plan)


def _step_hooks(trainer: Trainer, *, monitor: Monitor | None, scoring: Scoring | None) -> list[StepHook]:
    job = trainer.pipeline.job
    hooks: list[StepHook] = [] if monitor is None else [StepBoundaries(trainer, monitor)]
    if trainer.pipeline.generates and job.grpo.rewards:
        hooks.append(Rollouts(trainer, scoring or Scoring(trainer.world, job)))
    elif trainer.pipeline.generates:
        hooks.append(TaskBatches(trainer.pipeline))
    if trainer.world.open and rebalances(trainer):
        hooks.append(Rebalancing(trainer))
    if isinstance(trainer.mixing, Federated):
        hooks.append(BatchLimit(trainer.mixing))
    if job.compress.policy == "adaptive" and job.compress.every:
        hooks.append(CodecAdapter(trainer, job.compress.every))
    if job.batch.adapt_every:
        hooks.append(_from_system("omnilearn")(trainer, job.batch.adapt_every))
    if (limit := job.batch.drop_after) is not None:
        hooks.append(_from_system("drop-compute")(trainer.pipeline.world, None if limit == "auto" else limit))
    return hooks


def _loop_hooks(training: Training, *, open_budget: Callable[[float, float], Budget]) -> list[LoopHook]:
    parts = training.parts
    hooks: list[LoopHook] = []
    adaptive = training.world.open and is_adaptive(training.job)
    if (phases := phases_of(training.job, training.plan, parts.mixing, adaptive=adaptive)) is not None:
        hooks.append(AlternatingFactors(training, phases))
    if isinstance(parts.mixing, Federated):
        hooks.append(Federation(training, parts.mixing, open_budget))
    if parts.loaded is not None and lossy_activation_codecs(training.plan):
        hooks.append(codec_check(training))
    return hooks
