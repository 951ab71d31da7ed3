"""A mixture-of-experts layer, whose gate routes each token to a few experts.

    y = Σ softmax(score)ₑ · expertₑ(h), over the chosen experts e

Experts are arranged on a grid. The gate is a linear map with one output per coordinate of each grid dimension, and an
expert's score is the sum of its coordinates' scores (product keys; Lample et al. 2019, arXiv 1907.05242). A beam search
over the dimensions finds the best experts, as in Learning@home (Ryabinin and Gusev 2020, arXiv 2002.04013).

**Experts may be remote.** The model writes its forward pass as a generator that yields at each expert layer::

    def walk(self, ids):
        x = self.embed(ids)
        for block in self.blocks:
            mixed, x = yield block.mixture, block.norm(x), x      # layer, its input, other live tensors
            x = x + mixed
        return self.head(x)

    def forward(self, ids):
        return alone(self.walk(ids))

The caller sends back the layer's output and the other tensors. The autograd graph may be cut at a ``yield``, so every
tensor that carries a gradient across it must be yielded.

Shapes in comments: N tokens, D width, k experts per token.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

Walk = Generator[tuple[Any, ...], tuple[Tensor, ...], Any]
"""Yields (layer, input, other tensors …), is sent (layer output, other tensors …), returns the model's output."""


class Chosen(NamedTuple):
    """Each token's expert indices, int64 [N, k], padded with -1 if fewer are available, and their scores [N, k]."""

    experts: Tensor
    scores: Tensor


class Mixture(nn.Module):
    """Maps [..., D] to [..., D].

    Args:
        width: D.
        grid: shape of the expert grid; its product is the number of experts.
        chosen: k.
        expert: builds one expert, which must be deterministic and stateless: no dropout, no running statistics.
        beam: beam width of the search. The default, `chosen`, is exact when all experts are available; a wider beam
            misses fewer when some are not.

    Raises:
        ValueError: `chosen` exceeds the number of experts.
    """

    def __init__(
        self,
        width: int,
        expert: Callable[[], nn.Module],
        *,
        grid: Sequence[int] = (4, 4),
        chosen: int = 2,
        beam: int | None = None,
    ) -> None:
        super().__init__()
        if not grid or min(grid) < 1 or not 1 <= chosen <= math.prod(grid):
            raise ValueError(f"a token cannot have {chosen} of the experts on a grid of {'x'.join(map(str, grid))}")
        self.width, self.grid, self.chosen, self.beam = width, tuple(grid), chosen, max(beam or 0, chosen)
        self.gate = nn.Linear(width, sum(grid), bias=False)
        self.experts = nn.ModuleList(expert() for _ in range(math.prod(grid)))

    def forward(self, h: Tensor) -> Tensor:
        flat = h.reshape(-1, self.width)
        chosen = self.choose(flat)
        answers = {e: self.experts[e](flat[tokens]) for e, (tokens, _) in self.share_out(chosen).items()}
        return self.mix(chosen, answers, like=flat).reshape(h.shape)

    def choose(self, flat: Tensor, alive: Tensor | None = None) -> Chosen:
        """The best experts for each token of `flat` [N, D], among those that are `alive`, bool [experts]."""
        return best(self.gate(flat).split(self.grid, dim=-1), self.chosen, beam=self.beam, alive=alive)

    def share_out(self, chosen: Chosen) -> dict[int, tuple[Tensor, Tensor]]:
        """Expert → its tokens, and its rank among each token's k choices. Unused experts are omitted."""
        k = chosen.experts.shape[1]
        order = chosen.experts.flatten().argsort(stable=True)
        counts = (chosen.experts.flatten() + 1).bincount(minlength=len(self.experts) + 1).tolist()
        parts = order.split(counts)[1:]
        return {e: (part // k, part % k) for e, part in enumerate(parts) if len(part)}

    def mix(self, chosen: Chosen, answers: Mapping[int, Tensor], *, like: Tensor) -> Tensor:
        """The weighted sum of `answers`, each expert's outputs for its tokens in order.

        Weights are normalised over the experts that answered; a token without any answer gets zeros.

        Args:
            like: the layer's input, [N, D].
        """
        there = torch.isin(chosen.experts, torch.tensor(sorted(answers), device=like.device))  # [N, k]
        heard = there.any(1, keepdim=True)
        weights = chosen.scores.masked_fill(~there, -math.inf).masked_fill(~heard, 0.0).softmax(1) * there
        mixed = torch.zeros_like(like)
        for e, (tokens, place) in self.share_out(chosen).items():
            if e in answers:
                part = weights[tokens, place, None].to(like.dtype) * answers[e].to(like.dtype)
                mixed = mixed.index_add(0, tokens, part)
        return mixed


def best(marks: Sequence[Tensor], k: int, *, beam: int, alive: Tensor | None = None) -> Chosen:
    """The k experts with the highest total scores, best first.

    Args:
        marks: the coordinates' scores [N, size] for each grid dimension.
        beam: prefixes kept per dimension. `k` is exact if all experts are alive, since scores are additive.
        alive: bool [experts]; prefixes without a live expert are dropped.
    """
    totals = marks[0].new_zeros(len(marks[0]), 1)
    found = torch.zeros(totals.shape, dtype=torch.int64, device=totals.device)
    for d, mark in enumerate(marks):
        size = mark.shape[1]
        totals = (totals[:, :, None] + mark[:, None, :]).flatten(1)
        found = (found[:, :, None] * size + torch.arange(size, device=totals.device)).flatten(1)
        if alive is not None:
            behind = alive.reshape(math.prod(m.shape[1] for m in marks[: d + 1]), -1).any(1)
            totals = totals.masked_fill(~behind[found], -math.inf)
        totals, order = totals.topk(min(k if d == len(marks) - 1 else beam, totals.shape[1]), dim=1)
        found = found.gather(1, order)
    return Chosen(found.masked_fill(totals == -math.inf, -1), totals)


def alone(walk: Walk) -> Any:
    """Run `walk` to its end with local experts, and return its result."""
    try:
        layer, h, *others = next(walk)
        while True:
            layer, h, *others = walk.send((layer(h), *others))
    except StopIteration as end:
        return end.value
