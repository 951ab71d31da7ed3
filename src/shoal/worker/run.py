"""What happens around the steps of one peer: reports, evaluation, checkpoints, who takes part, the end."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from shoal import ingredients as loading
from shoal.errors import PeerLost, UserError
from shoal.job import Job
from shoal.plan import Plan
from shoal.tensors import is_given
from shoal.worker import sampling
from shoal.worker.codec_check import check_codecs, lossy_activation_codecs
from shoal.worker.consensus import MeanModel, consensus_distance, drift, drifted, sizes_of
from shoal.worker.factors import turns_of
from shoal.worker.folder import RunFolder
from shoal.worker.gathering import gather, parts_of, small
from shoal.worker.handshake import agree
from shoal.worker.meter import Meter, Tally
from shoal.worker.remaining import remaining
from shoal.worker.saving import Saver
from shoal.worker.setup import Loaded, Parts, assemble, hello
from shoal.worker.stopping import Stopping
from shoal.worker.telling import Outcome, Report
from shoal.world import Work, World


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """What the caller of `shoal.worker.work` wants; see there."""

    folder: RunFolder | None
    resume: bool
    tell: Callable[[Report], None]
    should_stop: Callable[[], bool]
    last_step: int | None
    saves: Collection[int] | None


class Run:
    """A run whose members are planned. A loss ends it."""

    everyone = False
    """Does each peer have a person who watches, and not only the leader?"""

    def __init__(self, world: World, job: Job, plan: Plan, wishes: Wishes, loaded: Loaded | None = None) -> None:
        self._world, self._job, self._plan, self._wishes = world, job, plan, wishes
        self._folder, self._tell_person = wishes.folder, wishes.tell
        self._stopping: Stopping | None = None
        self._outcome: Outcome | None = None
        self._done = 0
        """Steps."""
        self._since, self._reporting = Tally(), Tally()
        """Since the last report; and what is in one that nobody has been told of yet."""
        self._reported_at = world.now()
        self._train_loss: float | None = None
        self._eval_loss: float | None = None
        self._first = self._evaluated = self._saved = -1
        self._apart = (0.0, 0.0)
        self._thawed: set[str] = set()
        self._named: set[str] = set()
        self._checkpoint: str | None = None
        self._begin(assemble(world, job, plan, loaded=loaded))

    def _begin(self, parts: Parts) -> None:
        """Build what knows peers. It lasts as long as nobody comes or goes."""
        self._members, self._parts = self._world.members, parts
        self._leads = self._world.me == self._members.leader
        self._tell = self._tell_person if self._leads or self.everyone else _silent
        self._meter = Meter(self._world, everyone=self.everyone)
        self._mean: MeanModel | None = None
        self._begun = {} if parts.ingredients is None else sizes_of(parts.ingredients.model)
        self._turns = turns_of(self._world, self._job, self._plan, parts)
        self._saver = self._make_saver()

    async def go(self) -> Outcome:
        """From the first hand-shake to the last checkpoint."""
        try:
            self._done = self._first = await self._open()
            self._stopping = self._make_stopping(self._wishes.should_stop)
            if self._done == 0 and (self._job.model.pretrained or self._job.model.weights):
                await self._evaluate(0)  # what there is to improve on
                await self._show_sample(0)
            return await self._train()
        finally:
            if self._stopping is not None:
                self._stopping.cancel()

    def _make_stopping(self, should_stop: Callable[[], bool]) -> Stopping:
        wishes = self._wishes
        by_clock = self._saver is not None and wishes.saves is None
        every = self._job.run.checkpoint_interval or math.inf if by_clock else math.inf
        return Stopping(self._world, should_stop, wishes.last_step, save_every=every, saves=wishes.saves or ())

    @property
    def stopping(self) -> Stopping:
        assert self._stopping is not None
        return self._stopping

    async def _train(self) -> Outcome:
        """All that is left to do."""
        while self._done < self._job.run.steps and await self._regroup(self._done):
            if not await self.stopping.may_begin(self._done):
                break
            await self._check_codecs(self._done)
            await self._step(self._done)
            self._done += 1
            await self._between(self._done)
        self._outcome = await self._close(self._done)
        await self._parts.trainer.finish()
        await self.stopping.finish()
        return self._outcome

    async def _open(self) -> int:
        """Shake hands, resume if asked; returns the first step to do."""
        first, notes = 0, list[str]()
        parts = self._parts
        if parts.ingredients is not None:
            offers = self._saver.offers() if self._wishes.resume and self._saver else []
            mine = hello(self._plan, parts, offers)
            found = await agree(self._world, mine)
            if found is not None and self._saver is not None:
                await self._world.run(partial(self._saver.load, found), Work("load", lane="to_device", slow=True))
                first = self._saved = found
                self._world.event("resume", step=found)
                notes = self._saver.notes(found)
        self._world.event("start", step=first)
        if self._leads:
            more = {"notes": notes} if notes else {}
            self._tell(Report(kind="start", fields=self._start_fields(first) | more))
        return first

    async def _regroup(self, t: int) -> bool:
        """Before step `t`: do I still take part? Where somebody has left, the others go on with the same model.

        Raises:
            PeerLost: they cannot.
        """
        members = await self._world.regroup(t)
        if members == self._members:
            return True
        if self._plan.experts and (gone := sorted({*self._members.peers} - {*members.peers})):
            raise PeerLost(gone[0], t, "it has left, and experts lived there")
        plan = remaining(self._plan, members)
        self._world.event("members", step=t, peers=list(members.peers))
        await self._parts.mixing.leave()
        await self._flush()
        await self._parts.trainer.finish()
        await self.stopping.finish()
        if self._world.me not in members.peers:
            self._tell = _silent
            return False
        self._plan = plan
        self._begin(assemble(self._world, self._job, plan, before=self._parts))
        self._stopping = self.stopping.anew()
        return True

    async def _check_codecs(self, t: int) -> None:
        """Before the first step. Members of an open run have no first step in common but step 0."""
        if (
            t == (0 if self.everyone else self._first)
            and self._parts.ingredients
            and lossy_activation_codecs(self._plan)
        ):
            mean = self._mean if self._mean is not None and self._evaluated == t else await self._mean_model(t)
            await check_codecs(
                self._parts.trainer.pipeline, self._plan, mean.copy, t, meter=self._meter, tell=self._tell
            )

    async def _step(self, t: int) -> None:
        """Do step `t` and count it, after a checkpoint if it is time for one."""
        if self.stopping.saves_before(t):
            await self._save(t, counted=False)
        if self._turns is not None:
            if self._turns.ends(t):
                await self._parts.mixing.leave()
                await self._flush()
                self._parts = await self._turns.meet(t, self._job, self._plan, self._parts)
                self._saver = self._make_saver()
            self._turns.begin(t, self._parts)
        tally = await self._parts.trainer.step(t)
        self._world.event("step", step=t, loss=float.hex(tally.loss), weight=tally.weight)
        self._since.add(tally.loss, tally.weight)

    async def _between(self, done: int) -> None:
        """After `done` steps: what is due every so often."""
        run = self._job.run
        last = done == run.steps
        self._name_refused(done)
        if done % run.log_every == 0 or last:
            self._report(done)
        if self._parts.ingredients is None:
            return
        if done % run.log_every == 0 or last:
            self._look_for_thawed(done, self._parts.ingredients.model)
        if run.eval_every and done % run.eval_every == 0:
            await self._evaluate(done)
        if run.checkpoint_every and done % run.checkpoint_every == 0:
            await self._save(done)

    def _name_refused(self, done: int) -> None:
        """Say, once, whose contributions the mean does without. Every worker judges for itself."""
        for peer, why in self._parts.gate.refused.items():
            if peer not in self._named:
                self._named.add(peer)
                text = f"{peer} sent what cannot be averaged, and is left out whenever it does: {why}"
                fields = {"step": done, "source": peer, "by": self._world.me, "text": text}
                self._tell_person(Report(kind="refused", fields=fields))

    def _look_for_thawed(self, done: int, model: nn.Module) -> None:
        """Say so, once, if parameters have come to require gradients that no block holds: nothing trains them."""
        trained = {piece.name for block in self._parts.trainer.blocks for piece in block.spec.slices}
        wanted = {name for name, p in model.named_parameters() if p.requires_grad and name not in trained}
        if new := sorted(wanted - self._thawed):
            self._thawed |= wanted
            more = f" and {len(new) - 1} more" if len(new) > 1 else ""
            text = (
                f"{new[0]}{more} were frozen when the run began, and nothing trains them; to train them from here on,"
                " let the factory leave requires_grad on, and the model's forward switch it off until then"
            )
            self._tell(Report(kind="untrained", fields={"step": done, "text": text}))

    async def _close(self, done: int) -> Outcome:
        """Leave nothing in flight; save, if stopped early; say what came of it."""
        stopped = done < self._job.run.steps
        if self._world.me in self._world.peers:
            await self._end(done, stopped=stopped, changed=done > self._first)
        digest = await self._digest(done)
        seconds = self._world.now()
        self._tell(Report(kind="done", fields={"step": done, "seconds": seconds, "loss": self._eval_loss}))
        return Outcome(
            peer=self._world.me,
            step=done,
            stopped=stopped,
            train_loss=self._train_loss,
            eval_loss=self._eval_loss,
            digest=digest,
            seconds=seconds,
            sent_bytes=self._world.sent_bytes,
            received_bytes=self._world.received_bytes,
            checkpoint=self._checkpoint,
        )

    async def _end(self, done: int, *, stopped: bool, changed: bool) -> None:
        await self._parts.mixing.leave()
        if stopped:
            self._tell(Report(kind="stopping", fields={"step": done}))
        elif self._parts.ingredients is not None:
            await self._evaluate(done)
        if changed:
            await self._save(done)
        await self._flush()
        if self._saver is not None and self._saver.problem:
            await self._try_again(self._saver, done)
        if not stopped:
            await self._show_sample(done)

    async def _try_again(self, saver: Saver, done: int) -> None:
        """The last checkpoint is the one that counts, and there is more room by now."""
        await saver.save(done)
        await saver.flush()
        if saver.problem:
            where, mend = str(self._folder and self._folder.checkpoints), "make room there, and go on with --resume"
            raise UserError(f"the last checkpoint could not be saved: {saver.problem}", file=where, mend=mend)

    async def _flush(self) -> None:
        """Returns when every checkpoint is whole, and all has been told."""
        if self._saver is not None:
            await self._saver.flush()
        await self._meter.flush()

    def _report(self, done: int) -> None:
        world, since = self._world, self._since
        began, self._reported_at = self._reported_at, world.now()
        since.seconds += world.now() - began
        values = [since.loss, since.weight, float(world.sent_bytes), float(world.received_bytes)]
        if world.open:  # members may be steps apart, so each measures its own throughput
            values.append(since.weight / since.seconds if since.seconds > 0 else 0.0)
        self._train_loss = since.mean()
        self._since, self._reporting = Tally(), since

        def then(rows: list[list[float]]) -> None:
            self._reporting = Tally()
            loss, weight, sent, received, *rate = (sum(column) for column in zip(*rows, strict=True))
            seconds = self._world.now() - began
            fields = {
                "step": done,
                "loss": loss / weight if weight else None,
                "tokens_per_s": rate[0] if rate else weight / seconds if seconds > 0 else None,
                "sent_bytes": int(sent),
                "received_bytes": int(received),
                "seconds": self._world.now(),
            }
            self._tell(Report(kind="step", fields=fields))

        self._meter.gather("metric", done, values, then)

    async def _evaluate(self, done: int) -> None:
        """Held-out loss of the mean model and the workers' distance from it; once per step at most."""
        ingredients = self._parts.ingredients
        if self._evaluated == done or ingredients is None or len(ingredients.corpus.held_out) == 0:
            return
        self._evaluated = done
        mean = await self._mean_model(done)
        apart, unlike = self._apart, mean.unlike
        agrees = self._parts.mixing.traits.agrees
        loss, weight = await self._parts.trainer.held_out(done, mean.copy, own=not agrees)

        def then(rows: list[list[float]]) -> None:
            losses, weights, distances, norms = zip(*rows, strict=True)
            loss, weight = sum(losses), sum(weights)
            self._eval_loss = loss / weight if weight else None
            fields = {
                "step": done,
                "loss": self._eval_loss,
                "consensus": consensus_distance(distances, len(self._plan.routes)) if agrees else None,
                "drift": drift(distances, norms) if agrees else None,
                "baselines": dict(ingredients.corpus.baselines()),
            }
            self._tell(Report(kind="eval", fields=fields))
            if fields["drift"] is not None:
                self._alarm(done, fields["drift"], unlike)

        self._meter.gather("eval", done, [loss, weight, *apart], then)

    def _alarm(self, done: int, share: float, unlike: Mapping[str, float]) -> None:
        """Say so if the workers' models are so far apart that their mean may be worse than any of them."""
        text = drifted(share, unlike, alarm=self._job.run.drift_alarm)
        if text is not None:
            self._world.event("drifting", step=done, drift=share)
            self._tell(Report(kind="drifting", fields={"step": done, "drift": share, "text": text}))

    async def _mean_model(self, done: int) -> MeanModel:
        assert self._parts.ingredients is not None
        if self._parts.mixing.traits.lags:
            await self._parts.mixing.settle()
        if self._mean is None:
            traits, keeping = self._parts.mixing.traits, self._parts.keeping
            self._mean = MeanModel(
                self._world,
                self._parts.ingredients.model,
                self._parts.blocks,
                there=None if keeping is None else keeping.copies(self._parts.ingredients.model),
                in_place=traits.replicas_equal and not traits.asynchronous,
                begun=self._begun,
                average_parameters=traits.agrees and not traits.replicas_equal,
                average_buffers=traits.agrees,
                replicas=self._parts.replicas,
                idle=[peer for peer in self._parts.replicas if self._plan.route_of(peer).share == 0],
            )
        self._apart = await self._mean.refresh(done)
        return self._mean

    async def _save(self, done: int, *, counted: bool = True) -> None:
        if self._saver is not None and self._saved != done:
            self._saved = done
            await self._digest(done)
            await self._saver.save(done, counted=counted)
        self.stopping.saved()

    def _make_saver(self) -> Saver | None:
        if self._folder is None or self._parts.ingredients is None:
            return None
        return Saver(self._world, self._job, self._parts, self._folder.checkpoints, self._whole, self._unsaved)

    def _whole(self, step: int, path: Path) -> None:
        self._checkpoint = str(path)
        self._tell(Report(kind="checkpoint", fields={"step": step, "path": str(path)}))

    def _unsaved(self, step: int, why: str) -> None:
        self._world.event("unsaved", step=step, why=why)
        self._tell(Report(kind="unsaved", fields={"step": step, "text": f"no checkpoint: {why}; training goes on"}))

    async def _show_sample(self, done: int) -> None:
        """The mean model writes, if the data is text: in the leader's pipeline, or put together at the leader."""
        ingredients, mean, world, plan = self._parts.ingredients, self._mean, self._world, self._plan
        if not self._job.run.sample or ingredients is None or mean is None or ingredients.corpus.vocab is None:
            return
        leader, pipeline, corpus = world.peers[0], self._parts.trainer.pipeline, ingredients.corpus
        devices, written = parts_of(plan, leader), None
        prompt = sampling.prompt_of(corpus, pretrained=self._job.model.pretrained is not None)
        if world.me not in devices:
            return
        if pipeline.route.segments[0].span is not None:
            written = await sampling.through_stages(pipeline, mean.copy, prompt, done)
        elif not plan.pipelined and not plan.experts:
            written = await sampling.alone(pipeline, mean.copy, prompt, keep=True)
        elif not small(self._job, plan, devices, pipeline.captured):
            text = 'no sample: the model is too large for one worker; stages write it if plan.execution = "modules"'
            self._tell(Report(kind="note", fields={"step": done, "text": text}))
        elif (whole := await gather(world, self._job, plan, devices, mean.copy, done)) is not None:
            written = await sampling.alone(pipeline, whole.eval(), prompt, keep=False)
        if written is not None:
            fields = {"step": done, "prompt": corpus.decode(prompt.ids), "text": corpus.decode([*prompt.ids, *written])}
            self._tell(Report(kind="sample", fields=fields))

    async def _digest(self, done: int) -> str:
        """Of a large model it takes longer than others wait for a sign of life, so the loop goes on meanwhile; and no
        update comes between."""
        if self._parts.ingredients is None:
            return ""
        model = self._parts.ingredients.model
        legacy = self._job.model.kernels == "legacy"  # the recorded digests of earlier versions cover frozen weights
        tensors = [*(p for p in model.parameters() if legacy or not is_given(p)), *model.buffers()]
        digest = await self._world.run(partial(loading.digest_of, tensors), Work("digest", lane="update", slow=True))
        self._world.event("digest", step=done, digest=digest)
        return digest

    def _start_fields(self, first: int) -> dict[str, Any]:
        job, parts = self._job, self._parts
        corpus = None if parts.ingredients is None else parts.ingredients.corpus
        tokens = self._plan.tokens_per_sample if corpus is None else corpus.tokens_per_sample
        return {
            "peers": list(self._world.peers),
            "steps": job.run.steps,
            "first_step": first,
            "parameters": sum(piece.numel for spec in self._plan.blocks for piece in spec.slices),
            "tokens_per_step": job.batch.size * tokens,
            "baselines": {} if corpus is None else dict(corpus.baselines()),
        }


def _silent(report: Report) -> None:
    """Only the leader talks."""
