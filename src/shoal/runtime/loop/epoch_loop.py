"""The steps of one membership epoch, and what happens between them: reports, evaluation, checkpoints, samples."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from torch import Tensor, nn

from shoal.core import loading
from shoal.core.state import Block, transfer
from shoal.core.world import Peer, Work
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.phases import is_phase
from shoal.runtime.loop.checkpointing import Saver
from shoal.runtime.loop.dropping import Dropping
from shoal.runtime.loop.early_stopping import stops_early
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.evaluation import Evaluator
from shoal.runtime.loop.history import History
from shoal.runtime.loop.interludes import interlude
from shoal.runtime.loop.lifecycle import Signal
from shoal.runtime.loop.membership import Membership
from shoal.runtime.loop.reporting import Activity, Report
from shoal.runtime.loop.samples import Sampler
from shoal.runtime.loop.step_reports import StepReporter
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.meter import Meter
from shoal.runtime.step.setup import Parts
from shoal.tensors.storage import is_base_weight


class LoopHook:
    """Optional work between the steps of one epoch, in the order of these methods."""

    global_model: Callable[[Block], Tensor] | None = None
    """Gives a bucket's values in the run's model, if that is not the mean of the workers' models."""

    async def begin_epoch(self, done: int) -> None:
        """Called first, with the number of steps done."""

    async def begin_waiting(self, done: int) -> None:
        """Called instead of all other methods in an epoch with too few members to train."""

    async def before_step(self, t: int) -> None:
        """Called before every step, also one that this worker skips because it has joined late."""

    async def prepare_step(self, t: int) -> None:
        """Called just before this worker computes step `t`, after a checkpoint that was due."""

    async def after_step(self, done: int) -> None:
        """Called before the reports, the evaluation and the checkpoint that are due after `done` steps."""

    def round_interrupted(self, done: int) -> bool:
        """Whether the steps done include those of a round of synchronisation that has yet to be completed."""
        return False


class Training:
    """The training loop's state for one membership epoch.

    Args:
        previous_stopping: that of the previous epoch.
        hooks: makes this epoch's hooks.
    """

    def __init__(
        self,
        job: Job,
        epoch: Epoch,
        membership: Membership,
        run_options: RunOptions,
        history: History,
        previous_stopping: Stopping | None,
        hooks: Callable[[Training], Sequence[LoopHook]],
    ) -> None:
        self.job = job
        self.epoch = epoch
        self._membership = membership
        self.run_options = run_options
        self.history = history
        self.world = epoch.world
        self.plan = epoch.plan
        self.parts = epoch.parts
        self._reports_to_user = self.world.open or self.world.me == self.world.members.leader
        """Whether this worker reports to a user. In an elastic run every member does."""
        self.meter = Meter(self.world, everyone=self.world.open)
        self.baseline_due = epoch.baseline and history.done == 0
        """Whether `begin` evaluates a pretrained model."""
        self._hooks = hooks(self)
        self._evaluator = Evaluator(
            job,
            epoch,
            history,
            self.meter,
            folder=run_options.folder,
            tell=self.tell,
            show_activity=self._show_activity,
            global_model=next((hook.global_model for hook in self._hooks if hook.global_model is not None), None),
        )
        self._reporter = StepReporter(epoch, run_options, history, self.meter, self.tell)
        self.saver = membership.saver(epoch, self._on_saved)
        self.stopping = membership.stopping(epoch, previous_stopping)
        self._dropping = self._new_dropping()

    def _new_dropping(self) -> Dropping:
        leaves_alone = self.world.open and self.epoch.keeps_parts
        return Dropping(
            self.world,
            self.parts,
            self.run_options,
            self.history,
            leaves_alone=leaves_alone,
            is_alone=self.epoch.is_alone,
        )

    @property
    def peers(self) -> tuple[Peer, ...]:
        """The members that train in this epoch, without spares."""
        return self.world.peers

    def tell(self, report: Report) -> None:
        if self._reports_to_user:
            self.run_options.tell(report)
            self._membership.reported(report)

    def _show_activity(self, activity: Activity) -> None:
        if self._reports_to_user:
            self.run_options.show_activity(activity)

    async def begin(self) -> None:
        """Do the work that is due before the epoch's first step."""
        epoch = self.epoch
        done = self.history.done
        if epoch.note:
            self.tell(Report(kind="note", fields={"step": done, "text": epoch.note}))
        for hook in self._hooks:
            await hook.begin_epoch(done)
        if self.baseline_due and (self.job.model.pretrained or self.job.model.weights):
            await self._evaluate(0)
            if not self.history.baseline.batches and (sampler := self._sampler()) is not None:
                self._show_activity(Activity("sampling", done))
                with interlude(self.world, "samples"):
                    await sampler.before_training()
        if done == self.history.first:
            self.history.interval.restart_clock()  # start-up is excluded from the throughput
        if epoch.report_pending:
            await self._after_step(done)
        elif self._evaluation_was_dropped(done):
            self.history.outdate_evaluation()
            await self._evaluate_and_save(done)
        if epoch.checkpoint_pending:
            await self._save(done)

    def _evaluation_was_dropped(self, done: int) -> bool:
        """Whether the choice of the best checkpoint lacks the evaluation after `done` steps."""
        run = self.job.run
        best = self.history.best
        if not (run.keep_best and run.evaluation_period and done) or done % run.evaluation_period:
            return False
        can_drop = self.parts.loaded is not None and self.parts.mixing.traits.replicas_equal
        return can_drop and not self.history.is_at_end and (best is None or best.evaluated < done)

    async def _evaluate(self, done: int) -> None:
        """An evaluation that a stop may drop, unless the run is complete."""
        evaluation = self._evaluator.evaluate(done)
        await (evaluation if self.history.is_at_end else self._dropping.evaluation(done, evaluation))

    async def begin_waiting(self) -> None:
        """Instead of `begin`, in an epoch with too few members."""
        for hook in self._hooks:
            await hook.begin_waiting(self.history.done)

    async def advance(self) -> None:
        """Run the next step and the periodic work after it."""
        t = self.history.done
        for hook in self._hooks:
            await hook.before_step(t)
        if t < self.epoch.first_step:
            await self.parts.trainer.skip(t)
        else:
            await self._step(t)
        done = self.parts.trainer.drawn.after_turn(t)
        self.history.record_step(done - t)
        for hook in self._hooks:
            await hook.after_step(done)
        await self._after_step(done)

    def _is_due(self, period: int | None, done: int) -> bool:
        """Whether the turn that has ended after `done` steps has reached a multiple of `period`."""
        before = self.parts.trainer.drawn.before_turn(done)
        return period is not None and period > 0 and done // period > before // period

    async def finish_updates(self) -> None:
        """Complete the parameters, before anything but a step reads them."""
        if self.parts.mixing.traits.windows or self.parts.mixing.traits.gathers:  # Caramel; ZeRO
            await self.parts.mixing.settle()

    async def pause_for_change(self) -> None:
        """`pause` before the members change. A failure takes a pool back to its last checkpoint, so it first writes one
        that it has agreed on."""
        is_owed = not self.epoch.keeps_parts and await self.stopping.owes_save(self.history.done - 1)
        await self.pause(save=is_owed or self.epoch.saves_on_change)

    async def pause(self, *, save: bool = False) -> None:
        """Drain all communication."""
        await self.parts.mixing.leave()
        if save:
            await self._save(self.history.done)
        await self.flush()

    async def end(self) -> None:
        """The run is over, or stopped: evaluate, save, and leave nothing in flight."""
        done = self.history.done
        stopped = not self.history.is_complete
        was_assessed = self.history.has_final_model and self.history.is_evaluated(done)  # by those who have trained it
        if stops_early(self.job, done, self.history.best):
            text = "stopping early: the held-out loss has not fallen for run.patience evaluations"
            self.tell(Report(kind="note", fields={"step": done, "text": text}))
        if not stopped and self.world.open:  # elastic members with experts copy those that they lack
            await self.parts.trainer.complete(done)
        await self.parts.mixing.leave()
        self._evaluator.mean_is_fresh = False
        if self.parts.mixing.traits.agreed and not self.history.has_final_model:
            self.history.outdate_evaluation()  # the last streamed deltas have only now been applied
        if stopped:
            self.tell(Report(kind="stopping", fields={"step": done}))
        elif self.parts.loaded is not None:
            if self.parts.mixing.traits.agreed:  # streamed deltas
                await self.world.run(self._adopt_agreed_weights, Work("mean", lane="update"))
            await self._evaluator.evaluate(done)
            await self._finish(done)
        if done > self.history.first or self.epoch.saves_last:
            await self._save(done)
        await self.flush()
        if self.saver is not None and self.saver.problem and self.saver.all_or_nothing:
            await self._retry_save(self.saver, done)
        if not (stopped or was_assessed) and (sampler := self._sampler()) is not None:
            self._show_activity(Activity("sampling", done))
            with interlude(self.world, "samples"):
                await sampler.after_training(done)

    def _adopt_agreed_weights(self) -> None:
        """Before the last evaluation, because a failure in it may leave this member to finish alone."""
        for block in self.parts.blocks:
            block.step(block.mixing_state.get(self.parts.mixing.traits.agreed), 0.0)

    @property
    def _keeps_own_result(self) -> bool:
        """Whether this member's shard is all that it has of the final model."""
        has_own_folder = self.run_options.local_workers is not None
        return has_own_folder and self.epoch.keeps_parts and self.parts.trainer.holds_whole_model

    async def _finish(self, done: int) -> None:
        """Give all members one final model, if their shards would not."""
        history = self.history
        if not history.has_final_model and self._shards_differ_from_model():
            mean = self._evaluator.mean
            if mean is None or not self._evaluator.mean_is_fresh:
                mean = await self._evaluator.refreshed_mean(done)
            await self.world.run(mean.adopt, Work("mean", lane="update"))
            history.outdate_checkpoint()
        if not self._keeps_own_result:
            return
        history.record(Signal.MODEL_FINALISED)
        history.attendance.add_results(done, self.peers)
        history.outdate_checkpoint()  # an earlier checkpoint of this step is out of date

    def _shards_differ_from_model(self) -> bool:
        """Whether the mean of the shards on this disk would not be the run's model."""
        if self.parts.mixing.traits.agreed:  # streamed deltas
            return True
        return self._keeps_own_result and len(self.peers) > 1 and self._replicas_differ()

    def _replicas_differ(self) -> bool:
        """Whether the members' parameters or buffers may differ, although their mean is the run's model."""
        traits = self.parts.mixing.traits
        if self.parts.loaded is None or traits.has_global_model or not traits.agrees:  # federation; no mixing
            return False
        return not traits.replicas_equal or bool(transfer.buffers(self.parts.loaded.model))

    async def release(self) -> None:
        """Wait until no peer of this epoch needs this worker any more."""
        await self.parts.trainer.finish()
        await self.stopping.finish()

    def release_mean(self) -> None:
        """Call it before the next epoch, which may replace the agreed weights."""
        if self._evaluator.mean is not None:
            self._evaluator.mean.release()

    @property
    def save_was_interrupted(self) -> bool:
        return self.saver is not None and self.saver.interrupted

    @property
    def round_interrupted(self) -> bool:
        """See `LoopHook.round_interrupted`."""
        return any(hook.round_interrupted(self.history.done) for hook in self._hooks)

    def replace_parts(self, parts: Parts) -> None:
        """After a `pause`, go on with `parts`, which have the same model and buckets."""
        self.parts = parts
        self._evaluator.parts = parts
        self._dropping = self._new_dropping()
        self.saver = self._membership.saver(replace(self.epoch, parts=parts), self._on_saved)

    async def mean_before(self, t: int) -> nn.Module:
        """The local part of the mean model before step `t`; that of the evaluation, if there has just been one."""
        if self._evaluator.mean is not None and self.history.is_evaluated(t):
            return self._evaluator.mean.copy
        return (await self._evaluator.refreshed_mean(t)).copy

    async def save_now(self) -> None:
        """Write and commit a checkpoint, for which all workers have stopped before the same step."""
        await self._save(self.history.done, counted=False)
        await self.flush()

    async def save_alone(self) -> None:
        """Write a checkpoint that is complete without the others."""
        if self.saver is not None:
            self.saver.go_solo()
            await self._save(self.history.done)
            await self.saver.flush()

    async def _step(self, t: int) -> None:
        """Do step `t` and count it, after a checkpoint if it is time for one."""
        if self.stopping.saves_after(self.parts.trainer.drawn.before_turn(t)):
            await self._save(t, counted=False)
        for hook in self._hooks:
            await hook.prepare_step(t)
        self._show_activity(Activity("training", t))
        self.parts.gate.defers = self.history.watch.defers
        tally = await self._dropping.step(t, self.parts.trainer.step(t))
        self.world.event("step", step=t, loss=float.hex(tally.loss), weight=tally.weight)
        self.history.watch.observe_step(t, tally, self.parts.gate, has_samples=self.world.me not in self.plan.idle)
        self.history.interval.add(tally)

    async def _after_step(self, done: int) -> None:
        """The periodic work after `done` steps: reports, evaluation, checkpoints."""
        run = self.job.run
        self._reporter.warn_refused(done, self.parts)
        if self._is_due(run.log_every, done) or done == run.steps:
            self._reporter.report(done, self.parts)
        if done == run.steps:  # the last losses decide whether the model is a result
            await self.meter.flush()
        is_left_to_end = done == run.steps and (run.keep_best or self.parts.mixing.traits.agreed)
        if self.parts.loaded is not None and not is_left_to_end:  # with streamed deltas, only `end` has the final model
            await self._evaluate_and_save(done)
        self.history.record_reports(done)

    async def _evaluate_and_save(self, done: int) -> None:
        run = self.job.run
        if self._is_due(run.evaluation_period, done) and done >= self.epoch.evaluates_from:
            with self.history.interval.untimed():
                await self._evaluate(done)
                await self._sample_meanwhile(done)
            if self.history.best is not None and self.history.best.step == done:
                await self._save(done, model=self._evaluated_model())
        saved_by_end = self.history.is_at_end and self._keeps_own_result
        if self._is_due(run.checkpoint_every, done) and not saved_by_end:
            await self._save(done)

    async def _sample_meanwhile(self, done: int) -> None:
        """Pretraining is long, and its loss says little, so it shows what the model that was just evaluated writes."""
        if is_phase(self.job) and not self.history.is_at_end and (sampler := self._sampler()) is not None:
            self._show_activity(Activity("sampling", done))
            with interlude(self.world, "samples"):
                await sampler.at_evaluation(done)

    def _evaluated_model(self) -> nn.Module | None:
        """The mean model, if the shards on this disk would not give it."""
        mean = self._evaluator.mean
        return mean.copy if mean is not None and self._shards_differ_from_model() else None

    async def _retry_save(self, saver: Saver, done: int) -> None:
        """Retry the final checkpoint; the failed attempt has freed disk space."""
        await saver.save(done, self.history.meta_at(done))
        await saver.flush()
        if saver.problem:
            folder = self.run_options.folder
            hint = "free disk space there, and continue with --resume"
            path = str(folder and folder.checkpoints)
            raise UserError(f"the last checkpoint could not be saved: {saver.problem}", file=path, hint=hint)

    async def flush(self) -> None:
        """Wait for pending checkpoints and reports."""
        if self.saver is not None:
            with interlude(self.world, "checkpoints"):
                await self.saver.flush()
        await self.meter.flush()

    async def _save(self, done: int, *, counted: bool = True, model: nn.Module | None = None) -> None:
        if self.saver is not None and not self.history.is_saved(done):
            self.history.record_save(done)
            self._show_activity(Activity("saving", done))
            with interlude(self.world, "checkpoints"):
                await self.finish_updates()
                await self.digest(done)
                await self.saver.save(done, self.history.meta_at(done), counted=counted, model=model)
        self.stopping.saved()

    def _on_saved(self, step: int, result: Path | str) -> None:
        if isinstance(result, str):
            self.world.event("unsaved", step=step, why=result)
        self.history.record_checkpoint(step, result, self.tell)

    def _sampler(self) -> Sampler | None:
        """None if the run generates no text."""
        loaded = self.parts.loaded
        if not self.job.run.sample or loaded is None or self._evaluator.mean is None:
            return None
        if loaded.corpus.vocab is None or not loaded.task.continues_text:
            return None
        return Sampler(
            world=self.world,
            job=self.job,
            plan=self.plan,
            parts=self.parts,
            corpus=loaded.corpus,
            model=self._evaluator.mean.copy,
            tell=self.tell,
            warn=self.run_options.tell,
        )

    async def digest(self, done: int) -> str:
        """Hash the model. This runs off the event loop, since a large model would delay heartbeats, and on the update
        lane, so that no update interleaves."""
        if self.parts.loaded is None:
            return ""
        model = self.parts.loaded.model
        tensors = [*(p for p in model.parameters() if not is_base_weight(p)), *model.buffers()]
        digest = await self.world.run(partial(loading.digest_of, tensors), Work("digest", lane="update", slow=True))
        self.world.event("digest", step=done, digest=digest)
        return digest
