"""The run loop of one worker: membership epochs, one after another, until the last step is done.

A run with fixed membership has a single epoch, and a failure ends it. In an elastic run the failure of a member ends
only the `World.attempt`; the survivors agree on the new membership and enter the next epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

from shoal.core.state import checkpoint
from shoal.core.tasks import task_of
from shoal.core.world import Members, World
from shoal.data.accounting import accounting_of
from shoal.errors import NotAdmitted, PeerError, PeerLost, UserError
from shoal.job import Job
from shoal.runtime.loop.chat import Chat
from shoal.runtime.loop.dropping import Dropped
from shoal.runtime.loop.epoch import Epoch, History, RunOptions
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.interludes import interlude
from shoal.runtime.loop.log_exchange import exchange_results, receive_logs, send_logs
from shoal.runtime.loop.membership import Membership
from shoal.runtime.loop.reporting import Outcome, Report
from shoal.runtime.loop.served_model import served_model
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.setup import Parts
from shoal.utils.system import quoted


class Run:
    """One worker's run.

    Args:
        membership: the policy that begins each epoch; it shares `history`.
        hooks: makes the hooks of an epoch.
    """

    def __init__(
        self,
        world: World,
        job: Job,
        run_options: RunOptions,
        history: History,
        membership: Membership,
        hooks: Callable[[Training], Sequence[LoopHook]],
    ) -> None:
        self._world = world
        self._job = job
        self._run_options = run_options
        self._history = history
        self._membership = membership
        self._hooks = hooks
        mailbox = run_options.mailbox
        self._chat = None if mailbox is None else Chat(world, job, mailbox, self._membership.leader)
        self._training: Training | None = None
        self._stopping: Stopping | None = None
        self._members: Members | None = None
        """The members of the last epoch in which this worker trained."""
        self._outcome: Outcome | None = None

    async def go(self) -> Outcome:
        """From loading the model to the last checkpoint."""
        await self._membership.prepare()
        try:
            outcome = await (self._run_elastic() if self._world.open else self._run_fixed())
        except PeerError as error:
            self._interrupt_chat(error)
            raise
        finally:
            if self._stopping is not None:
                self._stopping.cancel()
        self._refuse_unsaved(outcome)
        return replace(outcome, missing=self._history.attendance.missing(outcome.step))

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
        assert self._training is not None
        await self._training.parts.trainer.recover(self._history.done)
        await self._training.end()
        return await self._close()

    async def _run_until_dropped(self) -> Outcome:
        """`_run_epochs`, as an attempt that ends with all its tasks when work is dropped."""
        try:
            return await self._run_epochs()
        except Dropped:
            if self._world.open:
                self._membership.dropped()
                raise PeerLost(self._world.me, self._history.done, "has dropped the step") from None
            assert self._training is not None
            await self._training.flush()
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
                if self._outcome is not None:
                    return self._outcome
                if not isinstance(error, PeerLost):
                    await self._exclude(error)
                doing = history.done
                await self._membership.recover(self._parts, error)
                world.event("broken-off", step=doing, counts=history.done > doing)
                history.interrupted()
        return await self._left()

    def _interrupt_chat(self, error: PeerError) -> None:
        if self._chat is not None:
            self._chat.interrupted(error)

    async def _exclude(self, bad: PeerError) -> None:
        """Treat a member that times out or sends malformed messages as failed."""
        is_own = bad.peer == self._world.me
        if (is_own and not self._membership.may_repeat(bad)) or bad.peer not in self._world.peers:
            raise bad
        if not is_own:
            self._world.event("refused", step=self._history.done, source=bad.peer, why=bad.why)

        async def lose() -> None:
            raise PeerLost(bad.peer, bad.step, bad.why)

        with suppress(PeerLost):
            await self._world.attempt(lose())

    async def _run_epochs(self) -> Outcome:
        """Train until the run ends or is stopped, or this worker leaves."""
        listening = nullcontext() if self._chat is None else self._chat.listening()
        with listening, self._membership.watching(), self._run_options.background():
            while (epoch := await self._enter()) is not None:
                if await self._run_epoch(epoch):
                    break
                del epoch  # so that its stages can be freed before the next ones are loaded
                if self._world.me not in self._world.peers:
                    return await self._left()
        return self._outcome or await self._close()

    async def _enter(self) -> Epoch | None:
        """Begin the next epoch, if this worker has one."""
        history = self._history
        history.unsaved = self._training is not None and self._training.unsaved
        if self._membership.reshards:
            self._training = None  # so that its stages can be freed
        with interlude(self._world, "membership"):
            epoch = await self._membership.enter(self._parts)
        if epoch is None:
            return None
        self._training = Training(
            self._job, epoch, self._membership, self._run_options, history, self._stopping, self._hooks
        )
        self._stopping = self._training.stopping
        if self._chat is not None:
            self._chat.stopping = self._stopping
        self._announce(self._training, epoch)
        return epoch

    async def _run_epoch(self, epoch: Epoch) -> bool:
        """Train, wait for members or serve the final model. True if the run has ended for this worker."""
        training = self._training
        history = self._history
        assert training is not None
        if epoch.idle:
            await training.release()
            return await self._stay(training)
        if self._membership.lacks_members() and (not history.is_at_end(self._job) or self._last_round_interrupted):
            return await self._wait(training)
        await training.begin()
        return await self._train(training)

    async def _wait(self, training: Training) -> bool:
        """Spend an epoch that has too few members. True if this worker was stopped as the last of them."""
        history = self._history
        await training.begin_waiting()
        await training.release()
        if history.first < history.done and not history.is_at_end(self._job):
            await training.save_alone()
            history.saved = -1  # the members of the next epoch must agree on it
        with interlude(self._world, "membership"):
            return not await self._membership.await_members()

    async def _train(self, training: Training) -> bool:
        """The steps of one epoch. True if the run has ended for this worker."""
        history = self._history
        while not history.is_at_end(self._job) and not history.finished:
            if await self._membership.regroup() != self._members:
                await training.pause(save=self._membership.saves_on_change())
                await training.release()
                await self._membership.leave(training.parts, over=False)
                return False
            await self._membership.before_step()
            if not await training.stopping.may_begin(history.done):
                break
            if self._chat is not None and training.stopping.pauses_before(history.done):
                with interlude(self._world, "chat"), history.untimed(self._world):
                    await training.finish_updates()
                    await self._chat.answer_all(training.parts.trainer.pipeline, history.done)
            await training.advance()
        await training.end()
        if await self._membership.admits_standby() or not await self._serve(training):
            await training.release()
            await self._membership.leave(training.parts, over=False)
            return False
        stays = self._membership.stays()
        if not stays:
            self._outcome = await self._close()
        if history.finished:
            await self._learn_results(training)
        await training.release()
        await self._membership.leave(training.parts, over=True)
        if (logs := self._run_options.logs) is not None and not self._job.data.private:  # they have every loss
            await send_logs(self._world if self._membership.reshards else training.world, logs)
            await receive_logs(self._world, logs, training.peers, self._tell_waiting)
        return not stays or await self._stay(training)

    async def _learn_results(self, training: Training) -> None:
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

    def _tell_waiting(self, text: str) -> None:
        fields = {"step": self._history.done, "steps": self._job.run.steps, "text": text}
        self._run_options.tell(Report(kind="waiting", fields=fields))

    async def _stay(self, training: Training) -> bool:
        """Keep a finished run up for members that come late. True once this worker is stopped."""
        if not self._run_options.should_stop():
            training.tell(Report(kind="serving", fields={"step": self._history.done, "chat": False}))
        return not await self._membership.await_latecomers()

    async def _serve(self, training: Training) -> bool:
        """Answer prompts after the last step, if that is wanted. False if the members have changed meanwhile."""
        membership = self._membership
        chat = self._chat
        done = self._history.done
        if chat is None or not membership.serves():
            if self._run_options.serve and not membership.stays() and not self._run_options.should_stop():
                text = "run.serve has no effect: it keeps up a model in stages, or a finished run of `shoal host`"
                training.tell(Report(kind="note", fields={"step": done, "text": text}))
            return True
        pipeline = training.parts.trainer.pipeline
        should_stop = self._run_options.should_stop
        if not should_stop():
            training.tell(Report(kind="serving", fields={"step": done, "chat": True}))
        folder = self._run_options.folder
        model = await served_model(pipeline, done, self._history.best, folder and folder.checkpoints)
        while await chat.serve(pipeline, model, stop=should_stop(), over=membership.ends_serving):
            membership.idled()
            if await membership.regroup() != self._members:
                return False
        return True

    @property
    def _parts(self) -> Parts | None:
        return None if self._training is None else self._training.parts

    def _announce(self, training: Training, epoch: Epoch) -> None:
        world = self._world
        done = self._history.done
        before = self._members
        self._members = world.members
        if before is None:
            self._history.first = done
            world.event("start", step=done)
            training.tell(Report(kind="start", fields=self._start_fields(epoch) | dict(epoch.fields)))
            return
        fields: dict[str, Any] = {"step": done, "peers": list(world.peers)}
        if world.open:
            fields |= {
                "came": sorted({*world.peers} - {*before.peers}),
                "left": sorted({*before.peers} - {*world.peers}),
            }
            training.tell(Report(kind="members", fields=fields | dict(epoch.fields)))
        world.event("members", **fields, **epoch.fields)

    def _start_fields(self, epoch: Epoch) -> dict[str, Any]:
        job = self._job
        plan = epoch.plan
        loaded = epoch.parts.loaded
        task = task_of(job)
        accounting = None if loaded is None else accounting_of(loaded.corpus)
        tokens = plan.tokens_per_sample
        if loaded is not None and epoch.parts.trainer.pipeline.costs is None:
            tokens = loaded.corpus.tokens_per_sample
        return {
            "peers": list(plan.peers),
            "steps": job.run.steps,
            "first_step": self._history.done,
            "parameters": sum(piece.numel for spec in plan.blocks for piece in spec.slices),
            "tokens_per_step": job.batch.size * tokens,
            "task": task,
            "samples_per_step": job.batch.size,
            "baselines": {} if loaded is None else dict(loaded.corpus.baselines()),
            "data": None if accounting is None else accounting.to_json(lengths=False),
        }

    async def _left(self) -> Outcome:
        """Finish after leaving the run. Saves a checkpoint if this worker holds the whole model or was the last."""
        training = self._training
        keeps = training is not None and (training.parts.trainer.holds_whole_model or not self._world.peers)
        keeps = keeps and self._membership.has_model and not self._last_round_interrupted
        if training is not None and keeps and self._world.open and not self._membership.reshards:
            await training.save_alone()
            if not self._history.finished and training.parts.trainer.holds_whole_model:
                # Even after the last step: the others go on to agree on the final model without this worker.
                return replace(await self._close(), stopped=True)
        return await self._close()

    @property
    def _last_round_interrupted(self) -> bool:
        """Whether all steps are done, but the model is not final."""
        training = self._training
        return training is not None and self._history.is_at_end(self._job) and training.round_interrupted

    def _earlier_checkpoint(self) -> str | None:
        """The newest checkpoint of a member that has saved none since it returned, as a spare or to wait."""
        folder = self._run_options.folder
        if folder is None or self._run_options.local_workers is None:
            return None
        steps = checkpoint.committed(folder.checkpoints)
        return str(checkpoint.step_folder(folder.checkpoints, steps[-1])) if steps else None

    async def _close(self) -> Outcome:
        world = self._world
        history = self._history
        training = self._training
        digest = "" if training is None else await training.digest(history.done)
        if world.open or world.me == world.members.leader:
            fields = {"step": history.done, "seconds": world.now(), "loss": history.eval_loss}
            self._run_options.tell(Report(kind="done", fields=fields))
        outcome = Outcome(
            peer=world.me,
            step=history.done,
            stopped=not (history.is_at_end(self._job) or history.exhausted) or self._last_round_interrupted,
            train_loss=history.train_loss,
            eval_loss=history.eval_loss,
            digest=digest,
            seconds=world.now(),
            sent_bytes=world.sent_bytes,
            received_bytes=world.received_bytes,
            checkpoint=history.checkpoint or self._earlier_checkpoint(),
        )
        return self._membership.outcome(outcome)
