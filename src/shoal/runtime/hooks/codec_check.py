"""Measures how lossy activation codecs change the loss, and under ``"auto"`` replaces those that harm it.

Micro-batches run forward through the real stages and links twice, with and without the codecs, on the evaluation copy
of the model. Gradients are checked as they are sent; see `shoal.compress._noise`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn

from shoal import compress
from shoal.core.decisions import decide_at_leader
from shoal.core.link_codecs import WIDER, lossy_activation_codecs
from shoal.core.world import Tag
from shoal.devices.gpu import Number, total
from shoal.job import AUTO, Job
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.report_fields import CompressionFields
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.evaluate import forward_loss
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.wire import Wire

CHECK = "codec-check"
HARMFUL_SHARE = 0.01
HARMFUL_LOSS = 0.01
"""Compression is harmful if it changes the loss by more than both the fraction `HARMFUL_SHARE` and this amount. A lower
loss counts too: the model has then adapted to the codec, and is exported without it."""
BATCHES = 2
MOST_BATCHES = 8
"""Rounding moves the loss of a few tokens either way. So a codec is only replaced if it still seems harmful after
`MOST_BATCHES` micro-batches, which are added `BATCHES` at a time."""
RECHECKS = frozenset(16 * 4**n for n in range(12))
"""The steps before which codecs are checked again, because a model that has learned more has more to lose."""
EXACT = "none"
REFERENCE = "fp16"
"""Stands for exact activations on a link where those would take too long."""
PARAMETERS = "rotated/8"
"""The codec of tied parameters in compressed evaluations."""

Losses = tuple[float, float]
"""The mean loss without and with the codecs."""


def codec_check(training: Training) -> LoopHook:
    return CodecFallback(training) if training.job.compress.name == AUTO else CodecCheck(training)


class CodecCheck(LoopHook):
    """Checks the codecs that the job names on one micro-batch before the first step, and reports the worst pipeline
    replica's result in the background. In an elastic run only step 0 is first for all members."""

    def __init__(self, training: Training) -> None:
        self._training = training

    async def before_step(self, t: int) -> None:
        training = self._training
        if t != (0 if training.world.open else training.history.first):
            return
        pipeline = training.parts.trainer.pipeline
        model = await training.mean_before(t)
        sums = await _first_batch(pipeline, model, t) if pipeline.route in pipeline.routes else [0.0, 0.0, 0.0]

        def then(rows: list[list[float]]) -> None:
            if (losses := _worst(rows)) is not None:
                _report(training, t, losses, lossy_activation_codecs(training.plan), "one micro-batch")

        training.meter.gather(CHECK, t, sums, then)


class CodecFallback(LoopHook):
    """Gives all links more bits for as long as the loss suffers, up to exact activations. With ``compress.compact``,
    evaluations then use the codecs that have passed.

    Every epoch begins with its plan's codecs and checks them, since its cuts may be new. So nothing has to be stored.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self._codecs = lossy_activation_codecs(training.plan)
        self._checked = -1

    async def begin_epoch(self, done: int) -> None:
        await self._check(done, quiet=done > 0)

    async def before_step(self, t: int) -> None:
        if t in RECHECKS and t != self._checked:
            await self._check(t, quiet=True)

    async def _check(self, t: int, *, quiet: bool) -> None:
        """All peers call this before step `t`.

        Args:
            quiet: report nothing if the codecs are harmless.
        """
        training = self._training
        pipeline = training.parts.trainer.pipeline
        model = await training.mean_before(t)
        self._checked = t
        is_compact = training.job.compress.is_compact
        parameters = compress.parse(PARAMETERS if is_compact else REFERENCE)
        pipeline.evaluation_wire = None
        while self._codecs:
            wire = Wire(training.world, pipeline.wire.codecs, {}, parameters=parameters)
            losses = await self._compare(t, model, wire)
            if losses is not None and _harmful(*losses):
                self._widen(t, losses)
                continue
            pipeline.evaluation_wire = wire if is_compact else None
            if losses is not None and not quiet:
                _report(training, t, losses, self._codecs, "a few micro-batches")
            return

    def _widen(self, t: int, losses: Losses) -> None:
        training = self._training
        wire = training.parts.trainer.pipeline.wire
        wider = {name: WIDER.get(name, EXACT) for name in self._codecs}
        wire.codecs = {to: compress.parse(wider.get(codec.name, codec.name)) for to, codec in wire.codecs.items()}
        before = ", ".join(self._codecs)
        self._codecs = sorted({*wider.values()} - {EXACT})
        after = ", ".join(self._codecs) or "exact activations"
        training.world.event("wider-codecs", step=t, codecs=self._codecs)
        text = f"{before} changes the loss from {losses[0]:.4f} to {losses[1]:.4f}; using {after}"
        training.tell(Report(kind="note", fields={"step": t, "text": text}))

    async def _compare(self, t: int, model: nn.Module, wire: Wire) -> Losses | None:
        """The worst pipeline replica's losses, equal at all peers; None if no sample has a target."""
        world = self._training.world
        pipeline = self._training.parts.trainer.pipeline
        sixteen_bits = compress.parse(REFERENCE)
        reference = Wire(world, dict.fromkeys(wire.codecs, sixteen_bits), {}, parameters=sixteen_bits)
        passes = [
            partial(_summed_loss, pipeline, model, wire=each, lent=dict[str, Tensor]()) for each in (reference, wire)
        ]
        batches = _batches(pipeline, MOST_BATCHES)
        sums = torch.zeros(3, dtype=torch.float64)
        like = sums.new_zeros(len(world.peers), 3)
        losses = None
        for start in range(0, MOST_BATCHES, BATCHES):
            tag = Tag(CHECK, t, (*self._codecs, start))
            send = Sending(world, None)
            own = batches[start : start + BATCHES]
            exact, weight = await passes[0](Tag(CHECK, t, (*tag.part, "exact")), own, send)
            compressed, _ = await passes[1](Tag(CHECK, t, (*tag.part, "lossy")), own, send)
            await send.done()
            sums = sums + sums.new_tensor([exact, compressed, weight])
            rows = await decide_at_leader(world, world.peers, tag, sums, torch.stack, answer=like, patient=True)
            losses = _worst(rows.tolist())
            if losses is not None and not _harmful(*losses):
                break
        return losses


def _uses_training_set(pipeline: Pipeline) -> bool:
    assert pipeline.loaded is not None
    return len(pipeline.loaded.corpus.held_out) == 0


def _batches(pipeline: Pipeline, count: int) -> Sequence[Sequence[int]]:
    """At most `count` micro-batches of the first samples; none if this worker's replica does not evaluate."""
    assert pipeline.loaded is not None
    corpus = pipeline.loaded.corpus
    train = _uses_training_set(pipeline)
    if pipeline.route not in pipeline.routes:
        return []
    samples = range(min(count * pipeline.micro, len(corpus.train if train else corpus.held_out)))
    return pipeline.micro_batches(samples, train=train)[:count]


async def _summed_loss(
    pipeline: Pipeline,
    model: nn.Module,
    tag: Tag,
    batches: Sequence[Sequence[int]],
    send: Sending,
    *,
    wire: Wire,
    lent: dict[str, Tensor],
) -> tuple[float, float]:
    """(Sum of losses, weight); zeros except at the last stage."""
    train = _uses_training_set(pipeline)
    sums: list[tuple[Number, Number]] = []
    for k, samples in enumerate(batches):
        own_tag = Tag(tag.kind, tag.step, (*tag.part, k))
        result = await forward_loss(pipeline, own_tag, samples, model, send, train=train, wire=wire, lent=lent)
        if result is not None:
            sums.append(result)
    return total(loss for loss, _ in sums), total(weight for _, weight in sums)


async def _first_batch(pipeline: Pipeline, model: nn.Module, t: int) -> list[float]:
    """[exact loss, compressed loss, weight], summed over one micro-batch; zeros except at the last stage."""
    assert pipeline.loaded is not None
    corpus = pipeline.loaded.corpus
    send = Sending(pipeline.world, None)
    train = _uses_training_set(pipeline)
    if pipeline.first_evaluated is not None and pipeline.first_evaluated[0] == t:
        _, samples, exact = pipeline.first_evaluated
    else:
        samples = range(min(pipeline.micro, len(corpus.train if train else corpus.held_out)))
        exact = await forward_loss(pipeline, Tag(CHECK, t, ("exact",)), samples, model, send, train=train)
    wire = pipeline.wire
    lossy = await forward_loss(pipeline, Tag(CHECK, t, ("lossy",)), samples, model, send, train=train, wire=wire)
    await send.done()
    return [0.0, 0.0, 0.0] if exact is None or lossy is None else [float(exact[0]), float(lossy[0]), float(exact[1])]


def _worst(rows: Sequence[Sequence[float]]) -> Losses | None:
    """The losses of the replica that suffers most, from each peer's exact sum, compressed sum and weight."""
    losses = [(exact / weight, compressed / weight) for exact, compressed, weight in rows if weight]
    return max(losses, key=lambda pair: (_harmful(*pair), abs(pair[1] - pair[0])), default=None)


def _harmful(exact: float, compressed: float) -> bool:
    """A NaN loss counts as harmful."""
    return not abs(compressed - exact) <= max(HARMFUL_SHARE * abs(exact), HARMFUL_LOSS)


def _report(training: Training, t: int, losses: Losses, codecs: Sequence[str], subject: str) -> None:
    exact, compressed = losses
    harmful = _harmful(exact, compressed)
    text = f"loss of {subject}: {exact:.4f} exact, {compressed:.4f} with {', '.join(codecs)}"
    if harmful:
        text = f"warning: compression harms this model; {text}; {_remedy(training.job, codecs)}"
    elif training.job.compress.is_compact:
        text += ", which evaluations use too"
    fields: CompressionFields = {
        "step": t,
        "exact": exact,
        "compressed": compressed,
        "codecs": [*codecs],
        "harmful": harmful,
        "text": text,
    }
    training.tell(Report(kind="compression", fields=fields))


def _remedy(job: Job, codecs: Sequence[str]) -> str:
    if codecs == ["rotated/8"]:
        return 'write compress = { name = "none" }'
    if job.compress.policy == "adaptive":
        return 'write compress = { name = "rotated", policy = "adaptive", factor = 4 }, or name = "none" alone'
    return 'write compress = { name = "rotated" }, or "none"'
