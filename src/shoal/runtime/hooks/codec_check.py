"""Measures, before training, how lossy activation codecs change the loss of one micro-batch.

The micro-batch runs forward through the real stages and links twice, exact and compressed, on the evaluation copy of
the model. No gradient is computed, so gradient codecs are not covered.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.world import Tag
from shoal.job import Job
from shoal.runtime.loop.epoch_loop import LoopHook, Training
from shoal.runtime.loop.reporting import Report
from shoal.runtime.step.evaluate import forward_loss
from shoal.runtime.step.pipeline import Pipeline, Sending

CHECK = "codec-check"
HARMFUL_SHARE = 0.01
HARMFUL_LOSS = 0.01
"""Compression is harmful if it raises the loss by more than both the fraction `HARMFUL_SHARE` and this amount."""


class CodecCheck(LoopHook):
    """Checks the codecs before the first step. In an elastic run only step 0 is first for all members."""

    def __init__(self, training: Training) -> None:
        self._training = training

    async def before_step(self, t: int) -> None:
        training = self._training
        if t == (0 if training.world.open else training.history.first):
            await _check(training, await training.mean_before(t), t)


async def _check(training: Training, model: nn.Module, t: int) -> None:
    """All peers call this before step `t`. The worst pipeline replica's result is reported in the background.

    Args:
        model: the local part of the model to evaluate.
    """
    pipeline = training.parts.trainer.pipeline
    sums = await _losses(pipeline, model, t) if pipeline.route in pipeline.routes else [0.0, 0.0, 0.0]

    def then(rows: list[list[float]]) -> None:
        losses = [(exact / weight, compressed / weight) for exact, compressed, weight in rows if weight]
        if losses:
            exact, compressed = max(losses, key=lambda pair: (_harmful(*pair), pair[1] - pair[0]))
            codecs = lossy_activation_codecs(training.plan)
            harmful = _harmful(exact, compressed)
            text = f"loss of one micro-batch: {exact:.4f} exact, {compressed:.4f} with {', '.join(codecs)}"
            if harmful:
                text = f"warning: compression harms this model; {text}; {_remedy(pipeline.job, codecs)}"
            fields = {"exact": exact, "compressed": compressed, "codecs": codecs, "harmful": harmful, "text": text}
            training.tell(Report(kind="compression", fields={"step": t, **fields}))

    training.meter.gather(CHECK, t, sums, then)


async def _losses(pipeline: Pipeline, model: nn.Module, t: int) -> list[float]:
    """[exact loss, compressed loss, weight], summed over the micro-batch; zeros except at the last stage."""
    assert pipeline.loaded is not None
    corpus = pipeline.loaded.corpus
    send = Sending(pipeline.world, None)
    train = len(corpus.held_out) == 0
    if pipeline.first_evaluated is not None and pipeline.first_evaluated[0] == t:
        _, samples, exact = pipeline.first_evaluated
    else:
        samples = range(min(pipeline.micro, len(corpus.train if train else corpus.held_out)))
        exact = await forward_loss(pipeline, Tag(CHECK, t, ("exact",)), samples, model, send, train=train)
    lossy = await forward_loss(pipeline, Tag(CHECK, t, ("lossy",)), samples, model, send, train=train, lossy=True)
    await send.done()
    return [0.0, 0.0, 0.0] if exact is None or lossy is None else [float(exact[0]), float(lossy[0]), float(exact[1])]


def _harmful(exact: float, compressed: float) -> bool:
    """A NaN loss counts as harmful."""
    return not compressed - exact <= max(HARMFUL_SHARE * abs(exact), HARMFUL_LOSS)


def _remedy(job: Job, codecs: Sequence[str]) -> str:
    if codecs == ["rotated/8"]:
        return 'write compress = { name = "none" }'
    if job.compress.policy == "adaptive":
        return 'write compress = { name = "rotated", policy = "adaptive", factor = 4 }, or name = "none" alone'
    return 'write compress = { name = "rotated" }, or "none"'
