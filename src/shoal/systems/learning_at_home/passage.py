"""The forward and backward pass of one micro-batch through a model with remote experts.

Both passes pause at each expert layer. Tensors that cross such a cut are detached from the autograd graph, so that the
backward pass can also stop there until the experts have returned their input gradients::

    question = passage.begin(alive)
    while question is not None:
        question = passage.go_on(answers, alive)     # the experts' outputs
    question = passage.back(norm)
    while question is not None:
        question = passage.go_back(answers)          # the experts' input gradients

Peers missing from `answers` are left out of the mixture and contribute no gradient. This module only computes; it never
communicates.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.costs import Loss
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.models.mixture import Chosen, Mixture
from shoal.runtime.step.stage import gradient_of

Asked = tuple[tuple[int, int], ...]
"""(expert, number of tokens) for each requested expert of a layer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """A layer's requests to the peers that hold its experts.

    Args:
        layer: its number among the model's `Mixture` layers.
        asked: peer → the experts that it is to run.
        bodies: peer → one input row per token, grouped by expert; in the backward pass also the output gradients.
            Empty in timing mode.
        of: the index in `asked` of the peer for each token and choice, or -1; [N, k] on the CPU. None in timing mode.
    """

    layer: int
    asked: Mapping[Peer, Asked]
    bodies: Mapping[Peer, tuple[Tensor, ...]] = field(default_factory=dict)
    of: Tensor | None = None

    def enough(self, heard: Collection[Peer], least: int) -> bool:
        """Whether every token has `least` answers, or all that it asked for."""
        if self.of is None:
            return len(heard) >= min(least, len(self.asked))
        answered = torch.tensor([*(peer in heard for peer in self.asked), False])  # the last one is -1
        requested = (self.of >= 0).sum(1)
        return bool((answered[self.of].sum(1) >= requested.clamp(max=least)).all())

    def among(self, peers: Mapping[Peer, Tensor]) -> Question:
        """The backward requests for the `peers` that answered, given the gradients of their outputs."""
        requests = {peer: counts for peer, counts in self.asked.items() if peer in peers}
        places = {peer: n for n, peer in enumerate(requests)}
        assert self.of is not None
        return Question(
            layer=self.layer,
            asked=requests,
            bodies={peer: (self.bodies[peer][0], peers[peer]) for peer in requests},
            of=torch.tensor([*(places.get(peer, -1) for peer in self.asked), -1])[self.of],
        )


@dataclass(slots=True, kw_only=True)
class _Cut:
    """The state at one expert layer. `before` holds the inputs [N, D], scores and other tensors with their autograd
    history; `behind` detached copies of all but the inputs; `rows` the tokens that were sent to each peer."""

    layer: Mixture
    question: Question
    experts: Tensor
    rows: Mapping[Peer, Tensor]
    before: list[Tensor]
    behind: list[Tensor] = field(default_factory=list)
    answers: dict[Peer, Tensor] = field(default_factory=dict)


class Passage:
    """A micro-batch's resumable forward and backward pass.

    Args:
        model: has a ``walk``, see `shoal.models.mixture`.
        batch: produces the micro-batch; called by `begin`.
        homes: for each layer, the peer that holds each expert.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        batch: Callable[[], Sequence[Tensor]],
        *,
        homes: Sequence[Sequence[Peer]],
    ) -> None:
        self._model = model
        self._loss = loss
        self._make_batch = batch
        self._homes = homes
        self._number = {id(layer): n for n, layer in enumerate(layers_of(model).values())}
        self._cuts: list[_Cut] = []
        self._total = torch.zeros(())
        self.loss = 0.0
        """After the forward pass: the loss summed over targets."""
        self.weight = 0.0
        """After the forward pass: the number of targets."""

    def begin(self, alive: Collection[Peer]) -> Question | None:
        """Run forward to the first expert layer. Only experts on the peers in `alive` can be chosen."""
        self._batch = tuple(self._make_batch())
        args, kwargs = _StandIn(self._model).capture_arguments(self._loss, self._batch)
        self._walk = self._model.walk(*args, **kwargs)  # type: ignore[operator]
        return self._ask(None, alive)

    def go_on(self, answers: Mapping[Peer, Tensor], alive: Collection[Peer]) -> Question | None:
        """Run forward to the next expert layer; None once the loss is computed."""
        cut = self._cuts[-1]
        learns = torch.is_grad_enabled()
        leaves = [t.detach().requires_grad_(t.requires_grad) for t in cut.before[1:]]
        cut.behind = leaves
        cut.answers = {peer: answer.detach().requires_grad_(learns) for peer, answer in answers.items()}
        parts: dict[int, Tensor] = {}
        for peer, answer in cut.answers.items():
            experts, counts = zip(*cut.question.asked[peer], strict=True)
            parts.update(zip(experts, answer.split(counts), strict=True))
        mixed = cut.layer.mix(Chosen(cut.experts, leaves[0]), parts, like=cut.before[0].detach())
        return self._ask((mixed.reshape(self._shape), *leaves[1:]), alive)

    def _ask(self, reply: tuple[Tensor, ...] | None, alive: Collection[Peer]) -> Question | None:
        try:
            layer, h, *others = next(self._walk) if reply is None else self._walk.send(reply)
        except StopIteration as end:
            self._total, weight = self._loss(_StandIn(self._model, end.value), self._batch)
            self.loss = float(self._total.detach())
            self.weight = float(weight)
            return None
        number = self._number[id(layer)]
        self._shape = h.shape
        flat = h.reshape(-1, layer.width)
        homes = tuple(self._homes[number])
        chosen = layer.choose(flat, torch.tensor([home in alive for home in homes], device=flat.device))
        tokens: dict[Peer, list[tuple[int, Tensor]]] = {}
        for e, (which, _) in layer.share_out(chosen).items():
            tokens.setdefault(homes[e], []).append((e, which))
        rows = {peer: torch.cat([which for _, which in each]) for peer, each in sorted(tokens.items())}
        places = {peer: n for n, peer in enumerate(rows)}
        question = Question(
            layer=number,
            asked={peer: tuple((e, len(which)) for e, which in tokens[peer]) for peer in rows},
            bodies={peer: (flat.detach()[which],) for peer, which in rows.items()},
            of=torch.tensor([*(places.get(home, -1) for home in homes), -1])[chosen.experts.cpu()],
        )
        before = [flat, chosen.scores, *others]
        self._cuts.append(_Cut(layer=layer, question=question, experts=chosen.experts, rows=rows, before=before))
        return question

    def back(self, norm: float) -> Question | None:
        """Backpropagate the loss divided by `norm` to the last expert layer; None if there is none."""
        if self._total.requires_grad:
            (self._total / norm).backward()
        return self._ask_back()

    def go_back(self, answers: Mapping[Peer, Tensor]) -> Question | None:
        """Backpropagate to the previous expert layer; None once the pass is complete."""
        cut = self._cuts.pop()
        inputs = torch.zeros_like(cut.before[0])
        for peer, gradient in sorted(answers.items()):
            inputs.index_add_(0, cut.rows[peer], gradient.to(inputs.dtype))
        gradients = [inputs, *map(gradient_of, cut.behind)]
        roots = [(t, gradient) for t, gradient in zip(cut.before, gradients, strict=True) if t.requires_grad]
        if roots:
            torch.autograd.backward([t for t, _ in roots], [gradient for _, gradient in roots])
        return self._ask_back()

    def _ask_back(self) -> Question | None:
        if not self._cuts:
            return None
        cut = self._cuts[-1]
        return cut.question.among({peer: gradient_of(answer) for peer, answer in cut.answers.items()})


def layers_of(model: nn.Module) -> dict[str, Mixture]:
    """The layers with experts, by their names."""
    return {name: module for name, module in model.named_modules() if isinstance(module, Mixture)}


class _Called(Exception):
    """The loss has called the model."""


class _StandIn(nn.Module):
    """Replaces `model` in a call of the loss function: first to capture the model's arguments, then to supply its
    output."""

    def __init__(self, model: nn.Module, output: Any = None) -> None:
        super().__init__()
        self.__dict__["behind"] = model
        self._output = output
        self._inputs: tuple[tuple[Any, ...], dict[str, Any]] | None = None

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(self.__dict__["behind"], name)

    def capture_arguments(self, loss: Loss, batch: tuple[Tensor, ...]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """The arguments with which `loss` calls the model."""
        with suppress(_Called):
            loss(self, batch)
        if self._inputs is None:
            raise UserError("the loss does not call the model", key="model.loss", hint="call it once for every batch")
        return self._inputs

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        if self._output is None:
            self._inputs = args, kwargs
            raise _Called
        return self._output
