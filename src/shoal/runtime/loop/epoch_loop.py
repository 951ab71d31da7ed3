"""The steps of one membership epoch, and what happens between them: reports, evaluation, checkpoints, samples."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from torch import nn

from shoal.core import loading
from shoal.core.tasks import task_of
from shoal.core.world import Peer, Tag, Work
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.hooks.codec_check import check_codecs, lossy_activation_codecs
from shoal.runtime.hooks.federation import federation_of, has_sites
from shoal.runtime.hooks.lora_phases import phases_of
from shoal.runtime.loop import results, sampling
from shoal.runtime.loop.checkpointing import Saver
from shoal.runtime.loop.consensus import MeanModel, consensus_distance, drift, drifted, sizes_of
from shoal.runtime.loop.epoch import Epoch, History, RunOptions
from shoal.runtime.loop.gathering import gather, parts_of, small
from shoal.runtime.loop.membership import Membership
from shoal.runtime.loop.reporting import Report
from shoal.runtime.loop.stopping import Stopping
from shoal.runtime.step.meter import Meter, Tally
from shoal.runtime.step.predictions import accuracy_field
from shoal.utils.tensors import is_base_weight


class Training:
    """The training loop's state for one membership epoch.

    Args:
        before: the previous epoch's `Stopping`.
    """

    def __init__(
        self,
        job: Job,
        epoch: Epoch,
        membership: Membership,
        run_options: RunOptions,
        history: History,
        before: Stopping | None,
    ) -> None:
        self._job, self._epoch, self._membership = job, epoch, membership
        self._run_options, self._history = run_options, history
        self._world, self._plan, self.parts = epoch.world, epoch.plan, epoch.parts
        self._reports_to_user = self._world.open or self._world.me == self._world.members.leader
        """Whether this worker reports to a user. In an elastic run every member does."""
        self._meter = Meter(self._world, everyone=self._world.open)
        self._mean: MeanModel | None = None
        self._mean_is_fresh = False
        """Whether `_mean` has been computed since `end` applied the last updates."""
        self._distance = (0.0, 0.0)
        self._initial_sizes = {} if self.parts.loaded is None else sizes_of(self.parts.loaded.model)
        self._phases = phases_of(self._world, job, self._plan, self.parts)
        self._federation = federation_of(self.parts.mixing, run_options, history, self._meter, self.tell)
        self.saver = membership.saver(epoch, self._on_saved, self._on_save_failed)
        self.stopping = membership.stopping(epoch, before)

    @property
    def peers(self) -> tuple[Peer, ...]:
        """The members that train in this epoch, without spares."""
        return self._world.peers

    def tell(self, report: Report) -> None:
        if self._reports_to_user:
            self._run_options.tell(report)
            self._membership.reported(report)

    async def begin(self) -> None:
        """Do the work that is due before the epoch's first step."""
        epoch, done = self._epoch, self._history.done
        if epoch.note:
            self.tell(Report(kind="note", fields={"step": done, "text": epoch.note}))
        if self._federation is not None:
            await self._federation.enter(done, self.stopping)
        baseline = epoch.baseline and done == 0
        if self._federation is not None and has_sites(self._job):
            # The global model is unchanged during the first round, in which the members bring their held-out data.
            baseline = done < min(self._federation.mixing.options.period, self._job.run.steps)
            if baseline:
                self._history.evaluated = -1
        if baseline and (self._job.model.pretrained or self._job.model.weights):
            await self._evaluate(0)  # the baseline
            await self._show_sample(0)
        if done == self._history.first:
            self._history.reported_at = self._world.now()  # start-up is excluded from the throughput
        if epoch.owes:
            await self._after_step(done)
        if epoch.owes_checkpoint:
            await self._save(done)

    async def begin_waiting(self) -> None:
        """Instead of `begin`, in an epoch with too few members. Those that come may be further in the same round."""
        if self._federation is not None:
            await self._federation.mixing.open(self._history.done)

    async def advance(self) -> None:
        """Run the next step and the periodic work after it."""
        t = self._history.done
        await self._check_codecs(t)
        self._membership.stepping(t)
        await (self.parts.trainer.leave_out(t) if t < self._epoch.begins else self._step(t))
        self._history.done += 1
        if self._federation is not None:
            await self._federation.after_step(t + 1, self.stopping)
        await self._after_step(t + 1)

    async def finish_updates(self) -> None:
        """Wait for updates that outlast their step, before anything but a forward pass reads the parameters."""
        if self.parts.mixing.traits.windows:
            await self.parts.mixing.settle()

    async def pause(self, *, save: bool = False) -> None:
        """Drain all communication before the members change."""
        await self.parts.mixing.leave()
        if save:
            await self._save(self._history.done)
        await self._flush()

    async def end(self) -> None:
        """The run is over, or stopped: evaluate, save, and leave nothing in flight."""
        done = self._history.done
        stopped = done < self._job.run.steps and not self._history.exhausted
        if not stopped and self._world.open:
            await self.parts.trainer.complete(done)
        await self.parts.mixing.leave()
        self._mean_is_fresh = False
        if stopped:
            self.tell(Report(kind="stopping", fields={"step": done}))
        elif self.parts.loaded is not None:
            await self._evaluate(done)
            await self._finish(done)
        if done > self._history.first or self._epoch.saves_last:
            await self._save(done)
        await self._flush()
        if self.saver is not None and self.saver.problem and self.saver.all_or_nothing:
            await self._retry_save(self.saver, done)
        if not stopped:
            await self._show_sample(done)

    @property
    def _keeps_own_result(self) -> bool:
        """Whether this member's shard is all that it has of the final model."""
        return self._run_options.local_workers is not None and not self._membership.reshards and self.holds_all

    async def _finish(self, done: int) -> None:
        """Give members with separate folders one final model."""
        history = self._history
        if not self._keeps_own_result:
            return
        if not history.finished and len(self.peers) > 1 and results.replicas_differ(self.parts):
            mean = self._mean if self._mean is not None and self._mean_is_fresh else await self._mean_model(done)
            await self._world.run(partial(results.adopt, self.parts, mean), Work("mean", lane="update"))
        history.finished = True
        history.attendance.add_results(done, self.peers)
        history.saved = -1  # an earlier checkpoint of this step is out of date

    async def release(self) -> None:
        """Wait until no peer of this epoch needs this worker any more."""
        await self.parts.trainer.finish()
        await self.stopping.finish()

    @property
    def unsaved(self) -> bool:
        """Whether a checkpoint was interrupted."""
        return self.saver is not None and self.saver.interrupted

    @property
    def round_interrupted(self) -> bool:
        """Whether the steps done include those of a federated round that has yet to be completed."""
        return self._federation is not None and self._federation.mixing.round_interrupted(self._history.done)

    @property
    def holds_all(self) -> bool:
        return not (self._plan.pipelined or self._plan.experts)

    async def save_alone(self) -> None:
        """Write a checkpoint that is complete without the others."""
        if self.saver is not None:
            self.saver.go_solo()
            await self._save(self._history.done)
            await self.saver.flush()

    async def _check_codecs(self, t: int) -> None:
        """Check lossy codecs before the first step. In an elastic run only step 0 is first for all members."""
        first = 0 if self._world.open else self._history.first
        if t == first and self.parts.loaded and lossy_activation_codecs(self._plan):
            fresh = self._mean is not None and self._history.evaluated == t
            mean = self._mean if self._mean is not None and fresh else await self._mean_model(t)
            await check_codecs(self.parts.trainer.pipeline, self._plan, mean.copy, t, meter=self._meter, tell=self.tell)

    async def _step(self, t: int) -> None:
        """Do step `t` and count it, after a checkpoint if it is time for one."""
        if self.stopping.saves_before(t):
            await self._save(t, counted=False)
        if self._phases is not None:
            if self._phases.ends(t):
                await self.pause()
                self.parts = await self._phases.meet(t, self._job, self._plan, self.parts)
                self.saver = self._membership.saver(
                    replace(self._epoch, parts=self.parts), self._on_saved, self._on_save_failed
                )
            self._phases.begin(t, self.parts)
        tally = await self.parts.trainer.step(t)
        self._world.event("step", step=t, loss=float.hex(tally.loss), weight=tally.weight)
        self._history.since.add(tally.loss, tally.weight)

    async def _after_step(self, done: int) -> None:
        """The periodic work after `done` steps: reports, evaluation, checkpoints."""
        run, loaded = self._job.run, self.parts.loaded
        self._warn_refused(done)
        if done % run.log_every == 0 or done == run.steps:
            self._report(done)
            if loaded is not None:
                self._warn_unfrozen(done, loaded.model)
        if loaded is not None and run.eval_every and done % run.eval_every == 0:
            await self._evaluate(done)
        saved_by_end = done == run.steps and self._keeps_own_result
        if loaded is not None and run.checkpoint_every and done % run.checkpoint_every == 0 and not saved_by_end:
            await self._save(done)
        self._history.seen_to = done

    async def _retry_save(self, saver: Saver, done: int) -> None:
        """Retry the final checkpoint; the failed attempt has freed disk space."""
        await saver.save(done)
        await saver.flush()
        if saver.problem:
            folder, hint = self._run_options.folder, "free disk space there, and continue with --resume"
            where = str(folder and folder.checkpoints)
            raise UserError(f"the last checkpoint could not be saved: {saver.problem}", file=where, hint=hint)

    def _warn_refused(self, done: int) -> None:
        """Warn once about each peer whose contributions this worker has excluded from a mean."""
        for peer, why in self.parts.gate.refused.items():
            if peer not in self._history.named:
                self._history.named.add(peer)
                text = f"{peer} sent what cannot be averaged, and is left out whenever it does: {why}"
                fields = {"step": done, "source": peer, "by": self._world.me, "text": text}
                self._run_options.tell(Report(kind="refused", fields=fields))

    def _warn_unfrozen(self, done: int, model: nn.Module) -> None:
        """Warn once about parameters that were unfrozen during the run. They are in no bucket, so are not trained."""
        trained = {piece.name for block in self.parts.trainer.blocks for piece in block.spec.slices}
        wanted = {name for name, p in model.named_parameters() if p.requires_grad and name not in trained}
        if new := sorted(wanted - self._history.thawed):
            self._history.thawed |= wanted
            more = f" and {len(new) - 1} more" if len(new) > 1 else ""
            text = (
                f"{new[0]}{more} were frozen when the run began, and nothing trains them; to train them from here on,"
                " let the factory leave requires_grad on, and the model's forward switch it off until then"
            )
            self.tell(Report(kind="untrained", fields={"step": done, "text": text}))

    async def _flush(self) -> None:
        """Wait for pending checkpoints and reports."""
        if self.saver is not None:
            await self.saver.flush()
        await self._meter.flush()

    def _report(self, done: int) -> None:
        world, since = self._world, self._history.since
        began, self._history.reported_at = self._history.reported_at, world.now()
        since.seconds += world.now() - began
        values = [since.loss, since.weight, float(world.sent_bytes), float(world.received_bytes)]
        if world.open:  # members may be steps apart, so each measures its own throughput
            values.append(since.weight / since.seconds if since.seconds > 0 else 0.0)
        predictions = self.parts.trainer.pipeline.trained.take()
        self._history.train_loss = since.mean()
        self._history.since, self._history.reporting = Tally(), since

        def then(rows: list[list[float]]) -> None:
            self._history.reporting = Tally()
            sums = [sum(column) for column in zip(*rows, strict=True)]
            loss, weight, sent, received, *rate = sums[: len(values)]
            seconds = self._world.now() - began
            fields = {
                "step": done,
                "loss": loss / weight if weight else None,
                **accuracy_field(sums[len(values) :]),
                "tokens_per_s": rate[0] if rate else weight / seconds if seconds > 0 else None,
                "sent_bytes": int(sent),
                "received_bytes": int(received),
                "seconds": self._world.now(),
            }
            self.tell(Report(kind="step", fields=fields))

        self._meter.gather("metric", done, [*values, *predictions], then)

    async def _evaluate(self, done: int) -> None:
        """Held-out loss of the mean model and the workers' distance from it; once per step at most."""
        loaded, private, peers = self.parts.loaded, self._job.data.private, self._world.peers
        if self._history.evaluated == done or loaded is None or not (private or len(loaded.corpus.held_out)):
            return
        self._history.evaluated = done
        mean = await self._mean_model(done)
        apart, unlike = self._distance, mean.unlike
        agrees = self.parts.mixing.traits.agrees
        loss, weight = await self.parts.trainer.held_out(done, mean.copy, own=private or not agrees)
        agrees = agrees and self._federation is None  # distances from the global model are private

        def then(rows: list[list[float]]) -> None:
            losses, weights, distances, norms, *predictions = zip(*rows, strict=True)
            loss, weight = sum(losses), sum(weights)
            if private and not weight:  # no member holds anything out
                return
            self._history.eval_loss = loss / weight if weight else None
            fields = {
                "step": done,
                "loss": self._history.eval_loss,
                **accuracy_field([sum(column) for column in predictions]),
                "consensus": consensus_distance(distances, len(self._plan.routes)) if agrees else None,
                "drift": drift(distances, norms) if agrees else None,
                "baselines": dict(loaded.corpus.baselines()),
            }
            if private:
                fields["members"] = {
                    peer: {"loss": row[0] / row[1], "weight": row[1], **accuracy_field(row[4:])}
                    for peer, row in zip(peers, rows, strict=True)
                    if row[1]
                }
            self.tell(Report(kind="eval", fields=fields))
            if fields["drift"] is not None:
                self._warn_drift(done, fields["drift"], unlike)

        self._meter.gather("eval", done, [loss, weight, *apart, *self.parts.trainer.pipeline.evaluated.take()], then)

    def _warn_drift(self, done: int, share: float, unlike: Mapping[str, float]) -> None:
        """Warn if the workers' models have diverged so far that their mean may be worse than any of them."""
        text = drifted(share, unlike, alarm=self._job.run.drift_alarm)
        if text is not None:
            self._world.event("drifting", step=done, drift=share)
            self.tell(Report(kind="drifting", fields={"step": done, "drift": share, "text": text}))

    async def _mean_model(self, done: int) -> MeanModel:
        assert self.parts.loaded is not None
        await self.finish_updates()
        if self.parts.mixing.traits.lags:
            await self.parts.mixing.settle()
        if self._mean is None:
            traits, offload = self.parts.mixing.traits, self.parts.offload
            averages = traits.agrees and self._federation is None
            self._mean = MeanModel(
                self._world,
                self.parts.loaded.model,
                self.parts.blocks,
                there=None if offload is None else offload.copies(self.parts.loaded.model),
                in_place=traits.replicas_equal and not traits.asynchronous,
                begun=self._initial_sizes,
                average_parameters=averages and not traits.replicas_equal,
                average_buffers=averages,
                known=None if self._federation is None else self._federation.mixing.global_model,
                replicas=self.parts.replicas,
                idle=[peer for peer in self.parts.replicas if self._plan.route_of(peer).share == 0],
            )
        self._distance = await self._mean.refresh(done)
        self._mean_is_fresh = True
        return self._mean

    async def _save(self, done: int, *, counted: bool = True) -> None:
        if self.saver is not None and self._history.saved != done:
            self._history.saved = done
            await self.finish_updates()
            await self.digest(done)
            await self.saver.save(done, counted=counted)
        self.stopping.saved()

    def _on_saved(self, step: int, path: Path) -> None:
        self._history.record_checkpoint(step, path, self.tell)

    def _on_save_failed(self, step: int, why: str) -> None:
        self._world.event("unsaved", step=step, why=why)
        self._history.record_checkpoint(step, why, self.tell)

    async def _show_sample(self, done: int) -> None:
        """Generate text with the mean model, through the leader's pipeline or gathered at the leader."""
        loaded, mean, world, plan = self.parts.loaded, self._mean, self._world, self._plan
        if not self._job.run.sample or loaded is None or mean is None or loaded.corpus.vocab is None:
            return
        if task_of(self._job) not in ("causal-lm", "custom"):
            return
        leader, pipeline, corpus = world.peers[0], self.parts.trainer.pipeline, loaded.corpus
        if self._job.data.private and world.open:  # the prompt is private, so each member makes its own sample
            leader = world.me
        devices, answer = parts_of(plan, leader), None
        prompt = sampling.prompt_of(world, self._job, corpus)
        if world.me not in devices:
            return
        if sampling.can_generate(pipeline.route) and not plan.experts:
            tag = Tag(sampling.SAMPLE, done)
            answer = await sampling.generate(pipeline, mean.copy, prompt, tag, route=pipeline.route, peers=devices)
        elif not small(self._job, plan, devices, pipeline.captured):
            text = 'no sample: the model is too large for one worker; set plan.execution = "modules" to get one'
            self.tell(Report(kind="note", fields={"step": done, "text": text}))
        elif (whole := await gather(world, self._job, plan, devices, mean.copy, done)) is not None:
            answer = await sampling.gathered(world, whole, prompt)
        if answer is not None and answer.problem:
            self._run_options.tell(Report(kind="note", fields={"step": done, "text": f"no sample: {answer.problem}"}))
        elif answer is not None and answer.tokens:
            text = corpus.decode([*prompt.ids, *answer.tokens])
            self.tell(Report(kind="sample", fields={"step": done, "prompt": corpus.decode(prompt.ids), "text": text}))

    async def digest(self, done: int) -> str:
        """Hash the model. This runs off the event loop, since a large model would delay heartbeats, and on the update
        lane, so that no update interleaves."""
        if self.parts.loaded is None:
            return ""
        model = self.parts.loaded.model
        legacy = self._job.model.kernels == "legacy"  # the recorded digests of earlier versions cover frozen weights
        tensors = [*(p for p in model.parameters() if legacy or not is_base_weight(p)), *model.buffers()]
        digest = await self._world.run(partial(loading.digest_of, tensors), Work("digest", lane="update", slow=True))
        self._world.event("digest", step=done, digest=digest)
        return digest
