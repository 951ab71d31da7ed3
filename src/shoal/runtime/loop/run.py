"""The run loop of one worker: membership epochs, one after another, until the last step is done.

The loop does the work of the current `Phase` and records the resulting event. `shoal.runtime.loop.lifecycle` decides
which phase follows.

A run with fixed membership has a single epoch, and a failure ends it. In an elastic run the failure of a member ends
only the `World.attempt`; the survivors agree on the new membership and enter the next epoch.

A worker that cannot read its data first saves the steps that are done.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import assert_never

from shoal.core.state import checkpoint
from shoal.core.world import Members, World
from shoal.errors import NotAdmitted, PeerError, PeerLost, UserError
from shoal.job import Job
from shoal.runtime.loop.chat import Chat
from shoal.runtime.loop.dropping import Dropped
from shoal.runtime.loop.epoch import Epoch, RunOptions
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.history import History
from shoal.runtime.loop.interludes import interlude
from shoal.runtime.loop.lifecycle import Duties, EpochBegun, Event, Model, Phase, Signal
from shoal.runtime.loop.log_exchange import exchange_results, receive_logs, send_logs
from shoal.runtime.loop.membership import Membership
from shoal.runtime.loop.report_fields import DoneFields, MembersFields, WaitingFields
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.returns import GoingBack
from shoal.runtime.loop.served_model import served_model
from shoal.runtime.loop.shard_wait import ShardWait
from shoal.runtime.loop.step_reports import start_fields
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.compute import is_data_failure
from shoal.runtime.step.setup import Parts
from shoal.utils.system import quoted

LARGE_BYTES = 1 << 28
"""For a smaller model, collecting an epoch's garbage at once is not worth the time."""


class Run:
    """One worker's run.

    Args:
        membership: the policy that begins each epoch; it shares `history`.
        hooks: makes the hooks of an epoch.
    """

    def __init__(
        self,
        world: World,
        run_options: RunOptions,
        history: History,
        membership: Membership,
        hooks: Callable[[Training], Sequence[LoopHook]],
    ) -> None:
        self._world = world
        self._run_options = run_options
        self._history = history
        self._membership = membership
        self._hooks = hooks
        mailbox = run_options.mailbox
        self._chat = None if mailbox is None else Chat(world, history.job, mailbox, self._membership.leader)
        self._training: Training | None = None
        self._stopping: Stopping | None = None
        self._members: Members | None = None
        """The members of the last epoch in which this worker trained."""
        self._outcome: Outcome | None = None
        """The result of `Phase.REPORTING`."""

    async def run(self) -> Outcome:
        """From loading the model to the last checkpoint.

        Raises:
            GoingBack: the workers return to a sound checkpoint.
        """
        if not self._world.open or self._world.me in self._world.peers:  # a member may have left while it went back
            await self._membership.prepare()
        try:
            outcome = await (self._run_elastic() if self._world.open else self._run_fixed())
        except PeerError as error:
            self._interrupt_chat(error)
            raise
        except Exception as error:
            if is_data_failure(error) or self._is_refusal(error):
                await self._save_without_others()
            raise
        finally:
            if self._stopping is not None:
                self._stopping.cancel()
        self._refuse_unsaved(outcome)
        if self._history.error is not None:
            raise self._history.error
        return replace(outcome, missing=self._history.attendance.missing(outcome.step))

    def _is_refusal(self, error: Exception) -> bool:
        """Whether `error` keeps this member, whose model is intact, out of the next epoch."""
        is_intact = self._phase is Phase.ENTERING and self._history.lifecycle.model is not Model.SUPERSEDED
        return self._world.open and is_intact and isinstance(error, UserError)

    async def _save_without_others(self) -> None:
        """Save after a failure on which the workers cannot agree, if this one has all of the training state."""
        training = self._training
        if training is None or self._history.done == self._history.first or self._last_round_interrupted:
            return
        traits = training.parts.mixing.traits
        is_complete = training.parts.trainer.holds_whole_model and not (traits.shards or traits.gathers)
        # Workers with separate disks may all need the checkpoint before this one.
        is_spare = self._world.open or (traits.replicas_equal and self._job.run.keep > 1)
        if training.epoch.is_alone or (is_complete and is_spare):
            with suppress(PeerError):
                await training.save_alone()

    def _refuse_unsaved(self, outcome: Outcome) -> None:
        """Fail if this member's last checkpoint has. That is left until the others no longer need this member."""
        folder = self._run_options.folder
        problem = self._history.save_problem
        if folder is None or not problem:
            return
        hint = "free disk space there, and continue with --resume"
        if self._run_options.local_workers is not None:
            hint = f"free disk space there, and run `shoal join {quoted(str(folder.root))}`"
            if not outcome.stopped:
                hint += " while a member that has the model runs `shoal join` with its own folder and --serve"
        raise UserError(f"the last checkpoint could not be saved: {problem}", file=str(folder.checkpoints), hint=hint)

    async def _run_fixed(self) -> Outcome:
        """`_run_epochs`. If all workers drop a step, they save the state before it."""
        if not self._run_options.drops_steps:
            return await self._run_epochs()
        with suppress(Dropped):
            return await self._world.attempt(self._run_until_dropped())
        self._history.record(Signal.COMPLETED)  # of training
        await self._current.parts.trainer.recover(self._history.done)
        await self._current.end()
        self._history.record(Signal.STOPPED)
        return await self._report_outcome()

    async def _run_until_dropped(self) -> Outcome:
        """`_run_epochs`, as an attempt that ends with all its tasks when work is dropped."""
        try:
            return await self._run_epochs()
        except Dropped:
            if self._world.open:  # an elastic run goes on as after a failure
                self._membership.dropped()
                raise PeerLost(self._world.me, self._history.done, "has dropped the step") from None
            await self._current.flush()
            raise

    async def _run_elastic(self) -> Outcome:
        """`_run_epochs`, again after each failure of another member."""
        world = self._world
        history = self._history
        while world.me in (await self._membership.regroup()).peers:
            try:
                return await world.attempt(self._run_until_dropped())
            except NotAdmitted:
                world.rejoin()
            except PeerError as error:
                self._interrupt_chat(error)
                if self._phase is Phase.ENDING and history.has_final_model:  # nobody has said yet that it has saved
                    history.attendance.add_results(history.done, (), unsaved={*world.peers} - {world.me})
                history.record(Signal.FAILED)
                if self._phase is Phase.FINISHED:
                    return await self._report_outcome()
                if not isinstance(error, PeerLost):
                    await self._exclude(error)
                interrupted_step = history.done
                await self._membership.recover(self._parts, error)
                world.event("broken-off", step=interrupted_step, counts=history.done > interrupted_step)
                history.record_failure()
        history.record(Signal.DEPARTED)
        return await self._report_departure()

    def _interrupt_chat(self, error: PeerError) -> None:
        if self._chat is not None:
            self._chat.interrupted(error)

    async def _exclude(self, error: PeerError) -> None:
        """Treat a member that times out or sends malformed messages as failed."""
        is_own = error.peer == self._world.me
        if (is_own and not self._membership.may_repeat(error)) or error.peer not in self._world.peers:
            raise error
        if not is_own:
            self._world.event("refused", step=self._history.done, source=error.peer, why=error.why)

        async def lose() -> None:
            raise PeerLost(error.peer, error.step, error.why)

        with suppress(PeerLost):
            await self._world.attempt(lose())

    async def _run_epochs(self) -> Outcome:
        """Go through the phases until the run ends or is stopped, or this worker leaves."""
        listening = nullcontext() if self._chat is None else self._chat.listening()
        with listening, self._membership.watching(), self._run_options.background():
            while not self._phase.is_final:
                self._history.record(await self._run_phase(self._phase))
            if self._phase is Phase.LEFT:
                return await self._report_departure()
        return await self._report_outcome()

    async def _run_phase(self, phase: Phase) -> Event:
        match phase:
            case Phase.ENTERING:
                return await self._enter()
            case Phase.WAITING:
                return await self._wait()
            case Phase.TRAINING:
                return await self._train()
            case Phase.ENDING:
                await self._current.end()
                await self._membership.share_result()
                return Signal.COMPLETED
            case Phase.HANDING_OVER:
                return await self._hand_over()
            case Phase.SERVING:
                return await self._serve()
            case Phase.REPORTING:
                self._note_unused_serve()
                self._outcome = await self._report_outcome()
                return Signal.COMPLETED
            case Phase.EXCHANGING:
                return await self._exchange()
            case Phase.STAYING:
                return await self._stay()
            case Phase.FINISHED | Phase.STOPPED | Phase.LEFT:
                raise AssertionError(f"{phase} is final")
            case _:
                assert_never(phase)

    @property
    def _job(self) -> Job:
        return self._history.job

    @property
    def _phase(self) -> Phase:
        return self._history.lifecycle.phase

    @property
    def _current(self) -> Training:
        assert self._training is not None
        return self._training

    @property
    def _parts(self) -> Parts | None:
        return None if self._training is None else self._training.parts

    # ----------------------------------------------------------------------------------------------------- the phases

    async def _enter(self) -> Event:
        history = self._history
        was_interrupted = self._training is not None and self._training.save_was_interrupted
        history.record_epoch_end(save_was_interrupted=was_interrupted)
        if self._training is not None:
            self._training.release_mean()
            if not self._training.epoch.keeps_parts:
                self._training = None  # so that its stages can be freed before the next ones are loaded
        with interlude(self._world, "membership"):
            epoch = await self._membership.enter(self._parts)
        if epoch is None:
            return Signal.DEPARTED if history.ended_by else Signal.STOPPED
        self._training = Training(
            self._job, epoch, self._membership, self._run_options, history, self._stopping, self._hooks
        )
        self._stopping = self._training.stopping
        if self._world.numeric and self._world.open and sum(b.nbytes for b in epoch.parts.blocks) >= LARGE_BYTES:
            gc.collect()  # the former synchronisation algorithm is in reference cycles, with its vectors
        if self._chat is not None:
            self._chat.stopping = self._stopping
        self._announce(self._training, epoch)
        duties = Duties(
            hands_over=epoch.hands_over,
            answers_prompts=self._chat is not None and epoch.ends_serving is not None,
            awaits_latecomers=epoch.awaits_latecomers,
        )
        is_blocked = epoch.lacks_members and (not history.is_at_end or self._last_round_interrupted)
        return EpochBegun(duties=duties, is_blocked=is_blocked, is_settled=epoch.is_settled)

    async def _wait(self) -> Event:
        training = self._current
        history = self._history
        await training.begin_waiting()
        await training.release()
        if history.first < history.done and not history.is_at_end:
            await training.save_alone()
            history.outdate_checkpoint()  # the members of the next epoch must agree on it
        with interlude(self._world, "membership"):
            has_changed = await self._membership.await_change(Phase.WAITING)
        return self._change() if has_changed else Signal.STOPPED

    async def _train(self) -> Event:
        training = self._current
        history = self._history
        shard_wait = ShardWait(training)
        await training.begin()
        while not history.is_at_end and not history.has_final_model:
            if await self._membership.regroup() != self._members:
                await training.pause_for_change()
                return await self._leave_epoch()
            await self._membership.before_step()
            if not (await shard_wait.before_step() and await training.stopping.may_begin(history.done)):
                break
            if self._chat is not None and training.stopping.pauses_before(history.done):
                with interlude(self._world, "chat"), history.interval.untimed():
                    await training.finish_updates()
                    await self._chat.answer_all(training.parts.trainer.pipeline, history.done)
            await training.advance()
        if await self._membership.goes_back():
            await training.pause()
            await training.release()
            raise GoingBack
        if history.is_complete and await self._membership.postpones_end():
            await training.pause_for_change()
            return await self._leave_epoch()
        return Signal.COMPLETED

    async def _hand_over(self) -> Event:
        if await self._membership.await_change(Phase.HANDING_OVER):
            return await self._leave_epoch()
        return Signal.COMPLETED

    async def _serve(self) -> Event:
        training = self._current
        chat = self._chat
        ends_serving = training.epoch.ends_serving
        assert chat is not None
        assert ends_serving is not None
        done = self._history.done
        pipeline = training.parts.trainer.pipeline
        should_stop = self._run_options.should_stop
        if not should_stop():
            training.tell(Report(kind="serving", fields={"step": done, "chat": True}))
        folder = self._run_options.folder
        model = await served_model(pipeline, done, self._history.best, folder and folder.checkpoints)
        while await chat.serve(pipeline, model, stop=should_stop, over=ends_serving):
            if await self._membership.regroup(after_serving=True) != self._members:
                return await self._leave_epoch()
        return Signal.COMPLETED

    async def _exchange(self) -> Event:
        training = self._current
        if self._history.has_final_model:
            await self._exchange_results(training)
        await training.release()
        await self._membership.leave(training.parts, over=True)
        if (logs := self._run_options.logs) is not None and not self._job.data.private:  # private losses stay local
            await send_logs(training.epoch.log_readers or training.world, logs)
            await receive_logs(self._world, logs, training.peers, self._tell_waiting)
        return Signal.COMPLETED

    async def _stay(self) -> Event:
        training = self._current
        await training.release()
        if not self._run_options.should_stop():
            training.tell(Report(kind="serving", fields={"step": self._history.done, "chat": False}))
        return self._change() if await self._membership.await_change(Phase.STAYING) else Signal.STOPPED

    async def _leave_epoch(self) -> Event:
        """The members have agreed on a further epoch."""
        await self._current.release()
        await self._membership.leave(self._current.parts, over=False)
        return self._change()

    def _change(self) -> Event:
        """What the change of members means for this worker."""
        return Signal.MEMBERS_CHANGED if self._world.me in self._world.peers else Signal.DEPARTED

    async def _exchange_results(self, training: Training) -> None:
        """Count another member as having the final model only once it says so."""
        world = self._world
        history = self._history
        history.attendance.add_results(history.done, (), unsaved={*world.peers} - {world.me})
        await exchange_results(
            training.world,
            saved=not history.save_problem,
            on_saved=lambda peer: history.attendance.add_results(history.done, [peer]),
            on_wait=self._tell_waiting,
        )

    # -------------------------------------------------------------------------------------------------------- reports

    def _tell_waiting(self, text: str) -> None:
        fields: WaitingFields = {"step": self._history.done, "steps": self._job.run.steps, "text": text}
        self._run_options.tell(Report(kind="waiting", fields=fields))

    def _note_unused_serve(self) -> None:
        run_options = self._run_options
        if run_options.serve and not self._history.lifecycle.duties.answers_prompts and not run_options.should_stop():
            text = "run.serve has no effect: it keeps up a model in stages, or a finished run of `shoal host`"
            self._current.tell(Report(kind="note", fields={"step": self._history.done, "text": text}))

    def _announce(self, training: Training, epoch: Epoch) -> None:
        world = self._world
        done = self._history.done
        is_first = self._members is None
        self._members = world.members
        previous = self._history.peers
        self._history.record_peers(world.peers)
        if is_first:
            self._history.record_start()
            world.event("start", step=done)
        if not previous:
            training.tell(Report(kind="start", fields=start_fields(self._job, epoch, done)))
            return
        if is_first and previous == world.peers:  # after a return
            return
        fields: MembersFields = {"step": done, "peers": list(world.peers), **epoch.fields}
        if world.open:  # only an elastic run tells its user
            fields["came"] = sorted({*world.peers} - {*previous})
            fields["left"] = sorted({*previous} - {*world.peers})
            training.tell(Report(kind="members", fields=fields))
        world.event("members", **fields)

    async def _report_departure(self) -> Outcome:
        """Finish after leaving the run. A replica saves if it holds the whole model or was the last."""
        training = self._training
        if self._history.watch.pending is not None:
            raise GoingBack
        if training is None or not self._world.open or not training.epoch.keeps_parts:
            return await self._report_outcome()
        holds_whole_model = training.parts.trainer.holds_whole_model
        is_worth_saving = self._history.lifecycle.model is not Model.SUPERSEDED and not self._last_round_interrupted
        if is_worth_saving and (holds_whole_model or not self._world.peers):
            await training.save_alone()
            if holds_whole_model and (not self._history.has_final_model or self._history.has_older_evaluation):
                # Even after the last step: the others agree on the final model, and evaluate it, without this worker.
                return replace(await self._report_outcome(), stopped=True)
        return await self._report_outcome()

    @property
    def _last_round_interrupted(self) -> bool:
        """Whether all steps are done, but federation has yet to complete their last round."""
        training = self._training
        return training is not None and self._history.is_at_end and training.round_interrupted

    def _earlier_checkpoint(self) -> str | None:
        """The newest checkpoint of a member that has saved none since it returned, as a spare or to wait."""
        folder = self._run_options.folder
        if folder is None or self._run_options.local_workers is None:
            return None
        steps = checkpoint.committed(folder.checkpoints)
        return str(checkpoint.step_folder(folder.checkpoints, steps[-1])) if steps else None

    async def _report_outcome(self) -> Outcome:
        """Tell the user that this worker is done, unless it has done so before."""
        if self._outcome is not None:
            return self._outcome
        world = self._world
        history = self._history
        training = self._training
        digest = "" if training is None else await training.digest(history.done)
        if world.open or world.me == world.members.leader:  # every elastic member has a user
            fields: DoneFields = {"step": history.done, "seconds": world.now(), "loss": history.eval_loss}
            self._run_options.tell(Report(kind="done", fields=fields))
        outcome = Outcome(
            peer=world.me,
            step=history.done,
            stopped=not history.is_complete or self._last_round_interrupted,
            train_loss=history.interval.last_loss,
            eval_loss=history.eval_loss,
            digest=digest,
            seconds=world.now(),
            sent_bytes=world.sent_bytes,
            received_bytes=world.received_bytes,
            checkpoint=history.checkpoint or self._earlier_checkpoint(),
        )
        return self._membership.outcome(outcome)
