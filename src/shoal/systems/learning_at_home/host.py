"""The server side: runs one peer's local experts, batching all pending requests.

An expert keeps no activations. A backward request carries the inputs again; the expert recomputes the forward pass,
returns the input gradient, and steps its optimizer at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from shoal.core.priority_scheduler import PriorityScheduler
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Tag, Work, World, dense, only_bytes, patiently
from shoal.errors import BadMessage
from shoal.optim import LearningRate
from shoal.systems.learning_at_home.passage import Asked
from shoal.systems.learning_at_home.placement import Name
from shoal.tensors.finite import finite

ASK = "expert-ask"
ANSWER = "expert-answer"
MOST = 256
"""The maximum number of requests in one batch."""
STILL = -2
OTHERS = -1
"""Priorities of saving the experts and of remote requests. Both go before local training, since they wait longer."""
FORWARD_FLOPS = 2.0
BACKWARD_FLOPS = 6.0
"""FLOPs per parameter and token. The backward pass includes the recomputed forward pass."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """A forward or backward request to the experts of one peer.

    Args:
        body: one input row per token, grouped by expert; in a backward request also the output gradients.
        weight: in a backward request, the factor by which these gradients exceed a mean over samples.
    """

    t: int
    layer: int
    asked: Asked
    body: Payload
    weight: float | None = None

    def tag(self, number: int) -> Tag:
        """The tag of this request; `number` is the sender's sequence number."""
        return Tag(ASK, self.t, (number, self.layer, "" if self.weight is None else self.weight.hex(), self.asked))

    @property
    def back(self) -> bool:
        return self.weight is not None

    @property
    def tokens(self) -> int:
        return sum(count for _, count in self.asked)

    @property
    def answer_bytes(self) -> int:
        """An answer is as large as the inputs."""
        return self.body.nbytes // (1 + self.back)


@dataclass(frozen=True, slots=True, kw_only=True)
class Expert:
    """A local expert. In timing mode `module` is None and `blocks` is empty.

    Args:
        numel: its number of parameters.
    """

    numel: int
    module: nn.Module | None = None
    blocks: tuple[Block, ...] = ()

    def forward(self, inputs: Tensor) -> Tensor:
        assert self.module is not None
        with torch.no_grad():
            return self.module(inputs)

    def backward(self, inputs: Tensor, gradients: Tensor, weight: float, lr: float, clip: float | None) -> Tensor:
        """Return the gradient of `inputs` and take an optimizer step, unless the parameter gradient is not finite.

        Args:
            weight: the factor by which `gradients` exceed a mean.
            clip: the maximum norm of the mean gradient.
        """
        assert self.module is not None
        for block in self.blocks:
            block.close()
        inputs = inputs.detach().requires_grad_()
        with torch.enable_grad():
            outputs = self.module(inputs)
        outputs.backward(gradients.to(outputs.dtype))
        for block in self.blocks:
            block.seal(weight)
        norm = math.sqrt(sum(block.square_norm() for block in self.blocks))
        for block in self.blocks:
            if math.isfinite(norm):
                block.lr = lr
                block.step(scale=1.0 if clip is None else min(1.0, clip / (norm + 1e-6)))
            else:
                block.drop()
        return torch.zeros_like(inputs) if inputs.grad is None else inputs.grad


class Host:
    """Serves the local experts.

    Args:
        experts: may change while no request is in progress.
        rate: the learning rate at a step.
        within: a context that is entered for every pass.
    """

    def __init__(
        self,
        world: World,
        experts: Mapping[Name, Expert],
        *,
        rate: LearningRate,
        clip: float | None,
        within: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._world = world
        self.experts = experts
        self._rate = rate
        self._clip = clip
        self._within = within
        self.turns = PriorityScheduler(world)
        """Serialises all computations, including local training, since an expert's outputs depend on their order."""

    def updates_paused(self) -> AbstractAsyncContextManager[None]:
        """A context in which no expert changes."""
        return self.turns.turn(STILL)

    @property
    def blocks(self) -> list[Block]:
        return [block for _, expert in sorted(self.experts.items()) for block in expert.blocks]

    async def serve(self) -> None:
        """Serve requests until cancelled."""
        while True:
            waiting = [await patiently(lambda: self._world.recv_any(ASK))]
            queued = min(MOST - 1, len(self._world.inbox(ASK)))
            queued = self._world.decide("experts asked", queued)
            waiting += [await self._world.recv_any(ASK) for _ in range(queued)]
            answers = await self.answer([self._read(message) for message in waiting], urgency=OTHERS)
            for message, body in zip(waiting, answers, strict=True):
                tag = Tag(ANSWER, message.tag.step, message.tag.part[:1])
                self._world.spawn(self._world.send(message.source, tag, body), ANSWER)

    async def answer(self, asks: Sequence[Ask], *, urgency: int) -> list[Payload]:
        """One answer for each of `asks`. Requests to the same expert are batched."""
        flops = sum(
            count * self._numel(ask.layer, e) * (BACKWARD_FLOPS if ask.back else FORWARD_FLOPS)
            for ask in asks
            for e, count in ask.asked
        )
        work = Work("experts", flops=flops, touched_bytes=3.0 * sum(ask.body.nbytes for ask in asks))
        async with self.turns.turn(urgency):
            sizes = [only_bytes(ask.answer_bytes) for ask in asks]
            return await self._world.run(partial(self._compute, asks), work, timing=sizes)

    def _numel(self, layer: int, e: int) -> int:
        return self.experts[layer, e].numel

    def _compute(self, asks: Sequence[Ask]) -> list[Payload]:
        with self._within():
            results: list[dict[int, Tensor]] = [{} for _ in asks]
            for back in (False, True):
                wanted: dict[Name, list[int]] = {}
                for n, ask in enumerate(asks):
                    if ask.back == back:
                        for e, _ in ask.asked:
                            wanted.setdefault((ask.layer, e), []).append(n)
                for name, indices in sorted(wanted.items()):
                    outputs = self._together(name, [asks[n] for n in indices])
                    for n, part in zip(indices, outputs, strict=True):
                        results[n][name[1]] = part
        return [
            dense(torch.cat([parts[e] for e, _ in ask.asked]).to(ask.body.tensors[0].dtype))
            for ask, parts in zip(asks, results, strict=True)
        ]

    def _together(self, name: Name, asks: Sequence[Ask]) -> Sequence[Tensor]:
        """Run the expert `name` on its rows of all `asks` in one batch, and split the result."""
        expert = self.experts[name]
        e = name[1]
        inputs = torch.cat([_part(ask, e, 0) for ask in asks])
        if not asks[0].back:
            outputs = expert.forward(inputs)
        else:
            gradients = torch.cat([_part(ask, e, 1) for ask in asks])
            weight = sum(ask.weight or 0.0 for ask in asks)
            lr = self._rate(max(ask.t for ask in asks))
            outputs = expert.backward(inputs, gradients, weight, lr, self._clip)
        return outputs.split([dict(ask.asked)[e] for ask in asks])

    def _read(self, message: Message) -> Ask:
        """Raises:
        BadMessage: the message is not a valid request for the local experts.
        """
        try:
            _, layer, weight, counts = message.tag.part
            ask = Ask(
                t=message.tag.step,
                layer=int(str(layer)),
                asked=tuple((int(e), int(count)) for e, count in counts),  # type: ignore[union-attr]
                body=message.body,
                weight=float.fromhex(str(weight)) if weight else None,
            )
            if not ask.asked or any((ask.layer, e) not in self.experts or n < 1 for e, n in ask.asked):
                raise ValueError
        except (TypeError, ValueError) as error:
            raise BadMessage(message.source, message.tag.step, f"{ASK}: not about the experts that are here") from error
        if self._world.numeric:
            check(message, ask.tokens, 1 + ask.back)
        return ask


def check(message: Message, rows: int, count: int) -> None:
    """Check that `message` has `count` finite tensors of equal width, each with `rows` rows.

    Raises:
        BadMessage: it does not.
    """
    tensors = message.body.tensors
    source = message.source
    tag = message.tag
    fit = len(tensors) == count and all(t.ndim == 2 and t.is_floating_point() for t in tensors)
    if not fit or any(t.shape != (rows, tensors[0].shape[1]) for t in tensors):
        shown = ", ".join(f"{tuple(t.shape)} {t.dtype}" for t in tensors) or "nothing"
        raise BadMessage(source, tag.step, f"{tag.kind}: got {shown}, expected {count} of {rows} rows")
    if not all(map(finite, tensors)):
        raise BadMessage(source, tag.step, f"{tag.kind}: not finite")


def _part(ask: Ask, e: int, which: int) -> Tensor:
    """The rows for expert `e` in one of the tensors."""
    start = 0
    for expert, count in ask.asked:
        if expert == e:
            return ask.body.tensors[which][start : start + count]
        start += count
    raise KeyError(e)
