"""The answers that a run's workers are writing. Every training peer keeps the same list of them.

The first pipeline replica computes. After each pass its last stage tells all peers the tokens, which answers go on, and
whether to break off so that further requests can join.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from shoal.core.constraints import Constraints
from shoal.core.world import Peer, Tag, dense
from shoal.job import Job
from shoal.models.generation.batching import Batching, Draft, next_tokens
from shoal.models.generation.decoding import Decoder, Prompt
from shoal.models.generation.generate import evaluating
from shoal.models.generation.sampling import FAILED
from shoal.runtime.step.evaluate import forward
from shoal.runtime.step.generation import SAMPLE, can_generate, layers_of, longest_context, stage_pass
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Stage

_OVER = -1
"""Sent to the peers instead of a token, if its answer does not go on."""
PAUSE_SHARE = 0.5
"""An answer is cut off after this share of ``run.wait_deadline``, since training waits for it."""
OPERATOR_GRAPH = "the run's stages execute an operator graph, which cannot generate text"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """One event of an answer.

    Args:
        index: of the prompt in its request.
        ending: the answer is complete: "end" (at a stop token), "length", or "time".
        error: no answer of the request gets a further token, for this reason.
        waiting: why the answer has not begun.
        step: the number of training steps that the answering model has done.
    """

    index: int = 0
    token: int | None = None
    ending: str = ""
    error: str = ""
    waiting: str = ""
    step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatRequest:
    asker: Peer
    number: int
    prompts: tuple[Prompt, ...]


@dataclass(frozen=True, slots=True)
class _Origin:
    """The prompt `index` of `request`, whose answer is cut off at the time `until`."""

    request: ChatRequest
    index: int
    until: float


class ChatSession:
    """All training peers make the same calls.

    Args:
        step: that of the answering model.
        reply: sends a reply to the asker, and returns false if the request is known to be unwanted.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        step: int,
        constraints: Constraints,
        reply: Callable[[ChatRequest, Reply], Awaitable[bool]],
    ) -> None:
        assert pipeline.loaded is not None
        job = pipeline.job
        self._pipeline = pipeline
        self._model = pipeline.loaded.model
        self._vocab = pipeline.loaded.corpus.vocab or 0
        self._step = step
        self._constraints = constraints
        self._reply = reply
        self._batching = Batching(self._model, longest_context(job), in_float64=job.run.precision == "float64")
        self._origins = dict[Draft, _Origin]()
        self._lent = dict[str, Tensor]()
        self._problem = ""
        """Why a stage of this worker has failed in the current pass."""
        self.last_stage = pipeline.routes[0].segments[-1].device

    @property
    def is_idle(self) -> bool:
        return not self._origins

    async def admit(self, request: ChatRequest) -> None:
        world = self._pipeline.world
        if refusal := next(filter(None, map(self._refusal, request.prompts)), ""):
            if world.me == world.peers[0]:
                await self._reply(request, Reply(error=refusal))
            return
        until = world.now() + PAUSE_SHARE * self._pipeline.job.run.wait_deadline
        for index, prompt in enumerate(request.prompts):
            self._origins[self._batching.add(prompt)] = _Origin(request, index, until)

    async def write(self, tag: Tag, should_break: Callable[[], Awaitable[bool]]) -> None:
        """Generate until all answers have ended, or the last stage `should_break`."""
        world = self._pipeline.world
        send = Sending(world, None)
        passes = itertools.count()
        breaks = False
        with evaluating(self._model):
            while not breaks and (batch := self._batching.next_pass()):
                here = Tag(tag.kind, tag.step, (*tag.part, next(passes)))
                if (tokens := await self._pass(batch, here, send)) is not None:
                    following = [await self._deliver(draft, token) for draft, token in zip(batch, tokens, strict=True)]
                    result = torch.tensor([*following, await should_break()])
                    for peer in sorted({*world.peers} - {world.me}):
                        send(peer, here, dense(result))
                else:
                    message = await world.recv(here, source=self.last_stage)
                    result = message.one(torch.zeros(len(batch) + 1, dtype=torch.int64))
                *following, breaks = result.tolist()
                self._extend(batch, following)
        await send.done()

    async def _pass(self, batch: Sequence[Draft], tag: Tag, send: Sending) -> list[int] | None:
        """The tokens, at the last stage. A stage that fails tells the askers."""
        pipeline = self._pipeline
        me = pipeline.world.me
        if me not in pipeline.routes[0].devices:
            return None
        self._problem = ""
        compute = partial(self._compute, batch)
        outputs = await forward(pipeline, tag, self._model, send, compute, samples=0, lent=self._lent, label=SAMPLE)
        for draft in batch:
            if problem := self._problem or draft.problem:
                await self._reply(self._origins[draft].request, Reply(error=f"the model failed on {me} ({problem})"))
        return outputs[SAMPLE].tolist() if outputs else None

    def _compute(self, batch: Sequence[Draft], stage: Stage, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        pipeline = self._pipeline
        create = partial(Decoder, self._model, device=pipeline.world.device, layers=layers_of(pipeline, stage))
        draw = partial(next_tokens, batch, create, self._constraints.of, stage.place)
        outputs, problem = stage_pass(pipeline, self._model, stage, values, [draft.prompt for draft in batch], draw)
        self._problem = self._problem or problem
        return outputs

    async def _deliver(self, draft: Draft, token: int) -> int:
        """Send `token` to the asker. Returns it if the answer goes on, and otherwise `_OVER`."""
        if token == FAILED:
            return _OVER
        origin = self._origins[draft]
        is_late = self._pipeline.world.now() > origin.until
        ending = draft.prompt.ending([*draft.tokens, token]) or ("time" if is_late else "")
        reply = Reply(index=origin.index, token=token, ending=ending, step=self._step)
        return token if await self._reply(origin.request, reply) and not ending else _OVER

    def _extend(self, batch: Sequence[Draft], tokens: Sequence[int]) -> None:
        for draft, token in zip(batch, tokens, strict=True):
            if token == _OVER:
                self._batching.remove(draft)
                del self._origins[draft]
            else:
                draft.tokens.append(token)

    def _refusal(self, prompt: Prompt) -> str:
        job = self._pipeline.job
        if not can_generate(self._pipeline.routes[0]):
            return OPERATOR_GRAPH
        if prompt.base and (problem := missing_base(job)):
            return problem
        if min(prompt.context, len(prompt.ids) + prompt.max_tokens) > (longest := longest_context(job)):
            return f"the run's workers take at most {longest:,} tokens"
        if not all(0 <= token < self._vocab for token in prompt.ids):
            return "the prompt has tokens that are not in the run's vocabulary"  # on a GPU they would be fatal
        return ""


def missing_base(job: Job) -> str:
    """Why switching the adapter off does not give the model before training; empty if it does."""
    if job.model.adapt.name == "none":
        return "the run trains all weights, so its workers do not hold the base model"
    if job.model.adapt.initial is not None:
        return "the run continues an adapter, so its workers do not hold the base model; try --no-stages"
    return ""
