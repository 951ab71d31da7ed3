"""Generates text on the workers: for the sample that a run prints, and for ``shoal chat``.

Each stage keeps the key-value cache of its own layers, so after the prompt only one token's activations travel per
pass. The last stage draws the token and sends it to all peers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn

from shoal.core.plan import Route
from shoal.core.world import Peer, Tag, Work, World, dense
from shoal.data import Corpus
from shoal.data.text import TextCorpus
from shoal.job import Job
from shoal.models.decoding import Decoder, Prompt, answering
from shoal.models.losses import IGNORE
from shoal.runtime.step.compute import precision
from shoal.runtime.step.evaluate import forward
from shoal.runtime.step.module_stage import ModuleStage
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Inputs, Stage

SAMPLE = "sample"
_CODE = "def "
_OPENING_TOKENS = 12
_FAILED = -1
"""Sent instead of a token."""


@dataclass(slots=True)
class Answer:
    """The tokens so far, and why this worker's stage could not compute the next one."""

    tokens: list[int] = field(default_factory=list[int])
    problem: str = ""


def prompt_of(world: World, job: Job, corpus: Corpus) -> Prompt:
    """For a pretrained model the first held-out question, or the opening of a held-out text. It answers greedily, so
    that samples before and after training can be compared."""
    made = partial(Prompt, max_tokens=job.run.sample, context=corpus.tokens_per_sample)
    if job.model.pretrained is None or not isinstance(text := getattr(corpus, "whole", corpus), TextCorpus):
        return made(ids=tuple(corpus.encode(_CODE)), temperature=0.8, seed=world.rng(SAMPLE).initial_seed())
    inputs, targets, *_ = (corpus.held_out if len(corpus.held_out) else corpus.train).batch([0])
    question = int((targets[0] != IGNORE).int().argmax())
    ids = inputs[0, : question + 1 if question else _OPENING_TOKENS].tolist()
    return made(ids=tuple(ids), stop=tuple(text.end))


def can_generate(route: Route) -> bool:
    """Whether `route` runs the model's own code. An operator graph is fixed to the shape of training batches."""
    return route.segments[0].span is not None or not route.segments[0].ops


async def gathered(world: World, model: nn.Module, prompt: Prompt) -> Answer:
    """The answer of a whole `model` that is not the one of this worker's stages."""
    answer, decoder = Answer(), Decoder(model, prompt, next(model.parameters()).device)
    next_token = torch.no_grad()(partial(decoder.next_token, answer.tokens))
    with answering(model, prompt):
        while not prompt.ending(answer.tokens):
            answer.tokens.append(await world.run(next_token, Work(SAMPLE, slow=True)))
    return answer


async def generate(
    pipeline: Pipeline,
    model: nn.Module,
    prompt: Prompt,
    tag: Tag,
    *,
    route: Route,
    peers: Sequence[Peer],
    drawn: Callable[[Sequence[int]], Awaitable[bool]] | None = None,
) -> Answer:
    """Answer `prompt` on the stages of `route`. An error in the model ends the answer, not the run.

    Args:
        model: holds this worker's stages.
        peers: all of them call this: the devices of `route`, and any others that wait for them.
        drawn: the last stage calls it with the tokens so far; the answer goes on while it returns true.
    """
    world, last, answer = pipeline.world, route.segments[-1].device, Answer()
    stages = _Stages(pipeline, model, prompt, answer) if world.me in route.devices else None
    send, lent, more = Sending(world, None), dict[str, Tensor](), True
    with answering(model, prompt):
        while more:
            here = Tag(tag.kind, tag.step, (*tag.part, len(answer.tokens)))
            made = stages and await forward(pipeline, here, model, send, stages.compute, samples=0, lent=lent)
            if made:
                token = int(made[SAMPLE])
                tokens = [*answer.tokens, token]
                more = token != _FAILED and (drawn is None or await drawn(tokens)) and not prompt.ending(tokens)
                for peer in sorted({*peers} - {last}):
                    send(peer, here, dense(torch.tensor([token, more])))
            else:
                token, more = (await world.recv(here, source=last)).one(torch.zeros(2, dtype=torch.int64)).tolist()
            answer.tokens += [token] * (token != _FAILED)
    await send.done()
    return answer


class _Stages:
    """This worker's part of one answer. A stage that fails sends empty activations, which later stages pass on."""

    def __init__(self, pipeline: Pipeline, model: nn.Module, prompt: Prompt, answer: Answer) -> None:
        self._pipeline, self._model, self._prompt, self._answer = pipeline, model, prompt, answer
        self._decoders: dict[int, Decoder] = {}

    def compute(self, stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The stage's activations for the next token, or that token at the last stage."""
        if not any(values[edge.value].shape == (0,) for edge in stage.takes):
            try:
                with precision(self._pipeline.job, self._pipeline.world.device):
                    return self._compute(stage, values)
            except Exception as error:  # the model's own code may raise anything
                self._answer.problem = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
        empty = {edge.value: torch.empty(0, dtype=getattr(torch, edge.dtype)) for edge in stage.gives}
        return {SAMPLE: torch.tensor(_FAILED)} if stage.last else empty

    def _compute(self, stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        pipeline, model, span = self._pipeline, self._model, stage.segment.span
        if stage.place not in self._decoders:
            layers = span.own if span is not None and len(pipeline.devices) > 1 else None
            self._decoders[stage.place] = Decoder(model, self._prompt, pipeline.world.device, layers)

        def token() -> dict[str, Tensor]:
            return {SAMPLE: torch.tensor(self._decoders[stage.place].next_token(self._answer.tokens))}

        if isinstance(stage, ModuleStage):
            return stage.infer(values, Inputs(samples=1, batch=(), seed=lambda _: None, step=0), model, token)
        with torch.no_grad(), nullcontext() if pipeline.offload is None else pipeline.offload.present(model, SAMPLE):
            return token()
