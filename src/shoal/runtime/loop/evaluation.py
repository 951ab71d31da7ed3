"""Evaluates the mean of the workers' models on the held-out data.

The evaluation of the initial model gives way to members that arrive meanwhile. The founder of an elastic run evaluates
one batch at a time. When another member asks to join, the founder keeps its sums and ends the epoch, and the next
epoch's members divide the remaining batches.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.raw_text import held_out_targets_per_byte
from shoal.core.state import Block, best
from shoal.core.world import Peer, Tag, Work
from shoal.data.text_bytes import bits
from shoal.job import Job
from shoal.mixing.capabilities import rounds_of
from shoal.runtime.loop.consensus import MeanModel, consensus_distance, drift, drifted, sizes_of
from shoal.runtime.loop.cross_check import CrossCheck, Probe, has_majority
from shoal.runtime.loop.epoch import Epoch
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.history import Evaluated, History
from shoal.runtime.loop.interludes import interlude
from shoal.runtime.loop.report_fields import EvalFields
from shoal.runtime.loop.reporting import Activity, Report
from shoal.runtime.loop.revisions import revision_of
from shoal.runtime.step.evaluate import OnBatch, batch_count, batches, compressed_loss
from shoal.runtime.step.meter import Meter, OnRows
from shoal.runtime.step.trainer import Trainer

EVAL = "eval"
REPEATED = "eval-repeated"
BEST = "best"
REVISION = "revision"


class Evaluator:
    """One worker's part in the evaluations of a membership epoch.

    Args:
        global_model: as in `LoopHook`.
    """

    def __init__(
        self,
        job: Job,
        epoch: Epoch,
        history: History,
        meter: Meter,
        *,
        folder: RunFolder | None,
        tell: Callable[[Report], None],
        show_activity: Callable[[Activity], None],
        global_model: Callable[[Block], Tensor] | None,
    ) -> None:
        self._job = job
        self._epoch = epoch
        self._world = epoch.world
        self._history = history
        self._meter = meter
        self._folder = folder
        self._tell = tell
        self._show_activity = show_activity
        self._global_model = global_model
        self.parts = epoch.parts
        self.mean: MeanModel | None = None
        self.mean_is_fresh = False
        """Whether `mean` has been computed since this was last reset."""
        self._distance = (0.0, 0.0)
        self._losses: best.Losses = {}
        """Of the last evaluation, wherever its result is reported."""
        self._cross_check = CrossCheck.of(epoch.plan, epoch.parts)
        self._initial_sizes = {} if self.parts.loaded is None else sizes_of(self.parts.loaded.model)

    async def evaluate(self, done: int) -> None:
        """Held-out loss of the mean model and the workers' distance from it; once per step at most."""
        loaded = self.parts.loaded
        private = self._job.data.private  # federation: each member has its own held-out data
        if self._history.is_evaluated(done) or loaded is None or not (private or len(loaded.corpus.held_out)):
            return
        own = private or not self.parts.mixing.traits.agrees  # only the mixing "none" does not
        self._show_activity(Activity("evaluating", done))
        with interlude(self._world, "evaluation"):
            mean = await self.refreshed_mean(done)
            evaluated = await self._held_out(done, mean.copy, own=own)
            compressed = await self._through_codecs(done, mean.copy, own=own)
        if evaluated.batches < batch_count(self.parts.trainer.pipeline):
            self._history.record_partial_baseline(evaluated)
            return
        self._history.record_evaluation(done)
        chooses_best = bool(done) and self._job.run.keep_best
        report = self._reporter(done, mean, is_compressed=bool(compressed))
        if self._cross_check is None:
            self._meter.gather(EVAL, done, self._row(evaluated, compressed), report)
        else:
            await self._sum_sound_parts(done, evaluated, report, is_decisive=chooses_best or self._history.is_at_end)
        if chooses_best:
            with interlude(self._world, "evaluation"):
                await self._agree_on_best(done)

    def _row(self, evaluated: Evaluated, compressed: Sequence[float] = ()) -> list[float]:
        """This worker's numbers for `_reporter`."""
        loss, weight, *predictions = evaluated.sums
        return [*compressed, loss, weight, *self._distance, *predictions]

    def _reporter(self, done: int, mean: MeanModel, *, is_compressed: bool) -> OnRows:
        """A function that reports the present evaluation from all workers' rows, whenever those arrive."""
        loaded = self.parts.loaded
        assert loaded is not None
        private = self._job.data.private
        peers = self._world.peers
        counter = self.parts.trainer.pipeline.evaluated
        examples = counter.take_examples()
        unlike = mean.unlike
        # Distances from a known model are private, or no sign of drift.
        agrees = self.parts.mixing.traits.agrees and self._known_model() is None

        def report(rows: list[list[float]]) -> None:
            compressed_sum = sum(row[0] for row in rows) if is_compressed else None
            rows = [row[int(is_compressed) :] for row in rows]
            losses, weights, distances, norms, *predictions = zip(*rows, strict=True)
            loss = sum(losses)
            weight = sum(weights)
            sets = dict(zip(peers, rows, strict=True)) if private else {self.parts.corpus: [loss, weight]}
            self._losses = {name: (row[0], row[1]) for name, row in sets.items() if row[1]}
            if private and not weight:  # no member holds anything out
                return
            self._history.record_eval_loss(loss / weight if weight else None)
            fields: EvalFields = {
                "step": done,
                "loss": self._history.eval_loss,
                "consensus": consensus_distance(distances, len(self._epoch.plan.routes)) if agrees else None,
                "drift": drift(distances, norms) if agrees else None,
                "baselines": dict(loaded.corpus.baselines()),
            }
            if weight and self._targets_per_byte is not None:
                fields["bits_per_byte"] = bits(loss / weight) * self._targets_per_byte
            if compressed_sum is not None and weight:
                fields["compressed_loss"] = compressed_sum / weight
            if private:
                fields["members"] = {
                    peer: {"loss": row[0] / row[1], "weight": row[1], **counter.fields(row[4:])}
                    for peer, row in zip(peers, rows, strict=True)
                    if row[1]
                }
            metrics = counter.fields([sum(column) for column in predictions])
            self._tell(Report(kind="eval", fields=fields).with_fields(metrics | examples))
            if fields["drift"] is not None:
                self._warn_drift(done, fields["drift"], unlike)

        return report

    async def _sum_sound_parts(self, done: int, evaluated: Evaluated, report: OnRows, *, is_decisive: bool) -> None:
        """Report without the members whose probes are wrong. If the evaluation `is_decisive`, wait for that verdict,
        and repeat it without them, since a loss on fewer batches cannot be compared with others."""
        assert self._cross_check is not None
        assert self.mean is not None
        check = self._cross_check
        peers = self._world.peers
        wrong: dict[Peer, str] = {}

        def judge(rows: list[list[float]]) -> None:
            probes = {peer: Probe(*row[: len(probe)]) for peer, row in zip(peers, rows, strict=True)}
            wrong.update(check.judge(probes))
            for text in wrong.values():
                self._tell(Report(kind="note", fields={"step": done, "text": text}))
            if not (wrong and is_decisive):
                parts = [row[len(probe) :] for row in rows]
                report([[0.0] * len(part) if peer in wrong else part for peer, part in zip(peers, parts, strict=True)])

        with interlude(self._world, "evaluation"):
            probe = await check.probe(done, self.mean.copy, own_loss=evaluated.sums[0])
            self._meter.gather(EVAL, done, [*probe, *self._row(evaluated)], judge)
            if not is_decisive:
                return
            await self._meter.flush()
            if wrong:
                self._meter.gather(REPEATED, done, self._row(await self._repeat(done, self.mean.copy, wrong)), report)

    async def _repeat(self, done: int, mean: nn.Module, left_out: Collection[Peer]) -> Evaluated:
        """This worker's part of an evaluation without the members that are `left_out`."""
        me = self._world.me
        trainer = self.parts.trainer
        shares = {peer: share for peer, share in self._epoch.plan.shares.items() if peer not in left_out}
        batches_per_sample = batch_count(trainer.pipeline) / sum(shares.values())
        before = sum(share for peer, share in shares.items() if peer < me)
        part = range(round(batches_per_sample * before), round(batches_per_sample * (before + shares.get(me, 0))))
        return await _evaluate(trainer, done, mean, part, partial(self._show_batch, done), own=True)

    @cached_property
    def _targets_per_byte(self) -> float | None:
        assert self.parts.loaded is not None
        return held_out_targets_per_byte(self._job, self.parts.loaded.corpus)

    async def _agree_on_best(self, done: int) -> None:
        """Wait for the result of the evaluation, and take the leader's comparison with the earlier ones."""
        world = self._world
        history = self._history
        await self._meter.flush()

        def decide(revisions: Sequence[Mapping[str, int]]) -> dict[str, Any]:
            pairs = zip(world.peers, revisions, strict=True)
            names = {peer: f"{peer}/{said[REVISION]}" for peer, said in pairs if REVISION in said}
            losses = {names.get(name, name): sums for name, sums in self._losses.items()}
            return best.as_meta(best.updated(history.best, done, losses))

        own = await self._revision()
        decision = await decide_at_leader(world, world.peers, Tag(BEST, done), own, decide, patient=True, counted=False)
        history.record_best(best.in_meta(decision))

    async def _revision(self) -> dict[str, int]:
        """Empty unless this member has replaced its private held-out data."""
        loaded = self.parts.loaded
        if not self._job.data.private or self._folder is None or loaded is None:
            return {}
        find = partial(revision_of, loaded.corpus.held_out, self._folder.held_out_digests(self._world.me))
        revision = await self._world.run(find, Work("digest", slow=True))
        return {REVISION: revision} if revision else {}

    async def _held_out(self, done: int, mean: nn.Module, *, own: bool) -> Evaluated:
        """This worker's part of an evaluation. That of the initial model may be cut short."""
        trainer = self.parts.trainer
        count = batch_count(trainer.pipeline)
        on_batch = partial(self._show_batch, done)
        if done or own or not self._world.open:  # only an elastic run has joiners
            return await _evaluate(trainer, done, mean, range(count), on_batch, own=own)
        first = self._epoch.baseline_from
        earlier = self._history.baseline if first else Evaluated()
        if self._world.founder and self._epoch.is_alone:
            return earlier.plus(await _evaluate_until_joined(trainer, mean, first, on_batch))
        return earlier.plus(await _evaluate(trainer, done, mean, range(first, count), on_batch, own=False))

    async def _through_codecs(self, done: int, mean: nn.Module, *, own: bool) -> list[float]:
        """This worker's sum of losses through the training codecs, as a list that is empty if none is reported.

        The initial model has only the check of the codecs, so that training starts no later.
        """
        pipeline = self.parts.trainer.pipeline
        table = self._job.compress
        is_wanted = table.both_losses and not table.is_compact and not pipeline.generates  # rollouts score rewards
        if not (done and is_wanted and lossy_activation_codecs(self._epoch.plan)):
            return []
        on_batch = partial(self._show_batch, done)
        loss, _ = await compressed_loss(pipeline, done, mean, batches(pipeline, own=own), on_batch)
        return [loss]

    def _show_batch(self, done: int, number: int, total: int) -> None:
        self._show_activity(Activity("evaluating", done, number, total))

    def _warn_drift(self, done: int, share: float, unlike: Mapping[str, float]) -> None:
        """Warn if the workers' models have diverged so far that their mean may be worse than any of them."""
        text = drifted(share, unlike, alarm=self._job.run.drift_alarm)
        if text is not None:
            self._world.event("drifting", step=done, drift=share)
            self._tell(Report(kind="drifting", fields={"step": done, "drift": share, "text": text}))

    async def refreshed_mean(self, done: int) -> MeanModel:
        """The mean of the workers' models after `done` steps. All workers call it."""
        assert self.parts.loaded is not None
        traits = self.parts.mixing.traits
        if traits.windows or traits.lags or traits.gathers:  # Caramel; adaptive's late updates; ZeRO
            await self.parts.mixing.settle()
        if (rounds := rounds_of(self.parts.mixing)) is not None:  # streamed deltas
            await rounds.apply_overdue()
        if self.mean is None:
            offload = self.parts.offload
            averages = traits.agrees and self._global_model is None
            self.mean = MeanModel(
                self._world,
                self.parts.loaded.model,
                self.parts.blocks,
                copies=None if offload is None else offload.copies(self.parts.loaded.model),
                in_place=bool(traits.agreed) or (traits.replicas_equal and not traits.asynchronous),
                begun=self._initial_sizes,
                average_parameters=averages and not traits.replicas_equal and not traits.agreed,
                average_buffers=averages,
                known=self._known_model(),
                replicas=self.parts.replicas,
                idle=[peer for peer in self.parts.replicas if self._epoch.plan.route_of(peer).share == 0],
                has_majority=has_majority(self._epoch.plan, self.parts),
            )
        self._distance = await self.mean.refresh(done)
        self.mean_is_fresh = True
        return self.mean

    def _known_model(self) -> Callable[[Block], Tensor] | None:
        """Gives a bucket's values in the run's model, if every worker has them."""
        if key := self.parts.mixing.traits.agreed:  # streamed deltas
            return lambda block: block.mixing_state.get(key, block.x).detach().to(block.x.dtype)
        return self._global_model


async def _evaluate(
    trainer: Trainer, t: int, mean: nn.Module, part: range, on_batch: OnBatch | None = None, *, own: bool
) -> Evaluated:
    """This worker's share of the batches in `part`."""
    loss, weight = await trainer.held_out(t, mean, own=own, part=part, on_batch=on_batch)
    return Evaluated(part.stop, [loss, weight, *trainer.pipeline.evaluated.take()])


async def _evaluate_until_joined(trainer: Trainer, mean: nn.Module, first: int, on_batch: OnBatch) -> Evaluated:
    """Evaluate alone from batch `first` on, until the last one or a change of members."""
    evaluated = Evaluated(first)
    count = batch_count(trainer.pipeline)
    for k in range(first, count):
        on_batch(k + 1, count)
        evaluated = evaluated.plus(await _evaluate(trainer, 0, mean, range(k, k + 1), own=False))
        if trainer.world.change_agreed():
            break
    return evaluated
