"""Generates a text sample, at the leader alone or token by token through the stages of its pipeline.

Every token takes a forward pass over the whole text so far; there is no key-value cache.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from shoal.core.world import Tag, Work, dense
from shoal.data import Corpus
from shoal.data.text import TextCorpus
from shoal.models.generate import draw
from shoal.models.losses import IGNORE, logits_of
from shoal.runtime.worker.compute import precision
from shoal.runtime.worker.evaluate import forward
from shoal.runtime.worker.module_stage import ModuleStage
from shoal.runtime.worker.pipeline import Pipeline, Sending
from shoal.runtime.worker.stage import Inputs, Stage

SAMPLE = "sample"
_CODE = "def "
_OPENING_TOKENS = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class Prompt:
    """The prompt of a sample and its decoding settings.

    Args:
        temperature: 0 takes the most likely token.
        stop: tokens that end the sample.
    """

    ids: Sequence[int]
    temperature: float = 0.0
    stop: Sequence[int] = ()


def prompt_of(corpus: Corpus, *, pretrained: bool) -> Prompt:
    """For a pretrained model the first held-out question, or the opening of a held-out text. It answers greedily, so
    that samples before and after training can be compared."""
    if not pretrained or not isinstance(corpus, TextCorpus):
        return Prompt(ids=corpus.encode(_CODE), temperature=0.8)
    inputs, targets, *_ = (corpus.held_out if len(corpus.held_out) else corpus.train).batch([0])
    question = int((targets[0] != IGNORE).int().argmax())
    return Prompt(ids=inputs[0, : question + 1 if question else _OPENING_TOKENS].tolist(), stop=corpus.end)


async def alone(pipeline: Pipeline, model: nn.Module, prompt: Prompt, *, keep: bool) -> list[int]:
    """The tokens with which a whole `model` continues `prompt`.

    Args:
        keep: its parameters may be offloaded like those of the local stage.
    """
    world, generator = pipeline.world, pipeline.world.rng(SAMPLE)

    def token(window: Sequence[int]) -> int:
        offload = pipeline.offload if keep else None
        with torch.no_grad(), nullcontext() if offload is None else offload.present(model, SAMPLE):
            device = world.device if keep else next(model.parameters()).device
            return draw(_last_logits(model, window, device), prompt.temperature, None, generator)

    written: list[int] = []
    while window := _window(pipeline, prompt, written):
        written.append(await world.run(partial(token, window), Work(SAMPLE, slow=True)))
    return written


async def through_stages(pipeline: Pipeline, model: nn.Module, prompt: Prompt, step: int) -> list[int]:
    """Like `alone`, for a `model` that holds the local module stages. All devices of the replica must call it."""
    world, last = pipeline.world, pipeline.devices[-1]
    send, generator, lent = Sending(world, None), world.rng(SAMPLE), dict[str, Tensor]()

    def compute(window: Sequence[int], stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        def token() -> dict[str, Tensor]:
            logits = _last_logits(model, window, world.device)
            return {SAMPLE: torch.tensor([draw(logits, prompt.temperature, None, generator)])}

        assert isinstance(stage, ModuleStage)
        with precision(pipeline.job, world.device):
            return stage.infer(values, Inputs(samples=1, batch=(), seed=lambda _: None, step=step), model, token)

    written: list[int] = []
    while window := _window(pipeline, prompt, written):
        tag = Tag(SAMPLE, step, (len(written),))
        made = await forward(pipeline, tag, model, send, partial(compute, window), samples=1, lent=lent)
        if made is None:
            drawn = (await world.recv(tag, source=last)).one(torch.zeros(1, dtype=torch.int64))
        else:
            drawn = made[SAMPLE]
            for peer in sorted({*pipeline.route.devices} - {last}):
                send(peer, tag, dense(drawn))
        written.append(int(drawn))
    await send.done()
    return written


def _window(pipeline: Pipeline, prompt: Prompt, written: Sequence[int]) -> list[int]:
    """The context for the next token; empty when the sample is complete."""
    assert pipeline.loaded is not None
    if len(written) >= pipeline.job.run.sample or (written and written[-1] in prompt.stop):
        return []
    return [*prompt.ids, *written][-pipeline.loaded.corpus.tokens_per_sample :]


def _last_logits(model: nn.Module, window: Sequence[int], device: torch.device) -> Tensor:
    return logits_of(model(torch.tensor([window], device=device)))[0, -1].double().cpu()
