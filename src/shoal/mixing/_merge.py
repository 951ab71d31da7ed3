"""Merges workers' parameter deltas, weighted by the work behind them."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Message
from shoal.errors import BadMessage
from shoal.mixing._encoding import BucketCodec, split_tail
from shoal.mixing._guard import Guard

NUMBERS = torch.frombuffer(bytearray(16), dtype=torch.float64)
"""Template of the (steps, tokens) that are sent after a delta. An import must not use torch's allocator, whose
first call decides on huge pages for all forked workers."""


class Merge:
    """Merges the deltas of a round by their weighted mean. If `rda` is set it uses the function `rda` instead, except
    for parameters that match a pattern in `plain`."""

    def __init__(self, contributions: BucketCodec, guard: Guard, *, rda: bool, plain: Sequence[str]) -> None:
        self._coded = contributions
        self._guard = guard
        self._rda = rda
        self._plain = plain

    def __call__(self, block: Block, contributions: Sequence[Message]) -> Tensor:
        """The merged delta of `contributions`, given in peer order. An active guard excludes unusable ones."""
        parts = {message.source: split_tail(message) for message in contributions}
        numbers = {peer: self._numbers(tail) for peer, (_, tail) in parts.items()}
        weights = {peer: tokens * tokens / steps if steps else 0.0 for peer, (steps, tokens) in numbers.items()}
        reads = {peer: partial(self._coded.unpack_from, packet, block.g) for peer, (packet, _) in parts.items()}
        t = contributions[0].tag.step
        if self._guard.robust:
            return block.layout.clear_padding(self._guard.mean(t, reads, weights, centre=torch.zeros_like(block.g)))
        found = self._guard.usable(t, reads, weights) if self._guard.on else {p: read() for p, read in reads.items()}
        moved = list(found.values())
        shares = [weights[peer] for peer in found]
        total = weighted_mean(moved, shares) if moved else torch.zeros_like(block.g)
        if self._rda and len(moved) > 1:
            pieces = [block.pieces(vector) for vector in moved]
            chosen = [
                (piece, [vector for _, vector in of_each])
                for (name, piece), *of_each in zip(block.pieces(total), *pieces, strict=True)
                if not any(fnmatchcase(name, pattern) for pattern in self._plain)
            ]
            for (piece, _), mean in zip(chosen, rda([vectors for _, vectors in chosen], shares), strict=True):
                piece.copy_(mean)
        return block.layout.clear_padding(total)

    def _numbers(self, message: Message) -> tuple[float, float]:
        """The (steps, tokens) in a contribution's tail; zeros if they are invalid and the guard is on."""
        try:
            steps, tokens = message.one(NUMBERS).tolist()
            if steps < 0 or tokens < 0 or (tokens and not steps):
                raise BadMessage(message.source, message.tag.step, f"{tokens:g} tokens in {steps:g} steps")
        except BadMessage:
            if not self._guard.on:
                raise
            return 0.0, 0.0
        return steps, tokens


def weighted_mean(vectors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """The mean as a new tensor. Equal weights give the plain mean bit for bit; all-zero weights give zero."""
    top = max(weights)
    total = torch.zeros_like(vectors[0])
    if top == 0.0:
        return total
    for vector, weight in zip(vectors, weights, strict=True):
        total.add_(vector, alpha=weight / top)
    return total.div_(sum(weight / top for weight in weights))


def rda(groups: Sequence[Sequence[Tensor]], weights: Sequence[float]) -> list[Tensor]:
    """Radial-directional averaging of each group: the mean direction, scaled to the mean norm; zero if they cancel.

    It reads all norms in two batches, because on a GPU each read waits for the device.
    """
    norms = iter(_norms([vector for vectors in groups for vector in vectors]))
    lengths = [[next(norms) for _ in vectors] for vectors in groups]
    directions = [
        weighted_mean([vector / n if n else vector for vector, n in zip(vectors, each, strict=True)], weights)
        for vectors, each in zip(groups, lengths, strict=True)
    ]
    for direction, length, each in zip(directions, _norms(directions), lengths, strict=True):
        if length:
            direction.mul_(sum(w * n for w, n in zip(weights, each, strict=True)) / sum(weights) / length)
    return directions


def _norms(vectors: Sequence[Tensor]) -> list[float]:
    return torch.stack([torch.linalg.vector_norm(vector) for vector in vectors]).tolist() if vectors else []
