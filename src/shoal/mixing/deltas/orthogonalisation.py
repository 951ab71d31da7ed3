"""Orthogonalises the linear layers' weights in an owner's mean delta: it gives each equal singular values.

A few directions dominate a mean delta. They limit the length of the outer step, because the members overshoot in them,
while all other directions move too little. With equal singular values, the step can be longer in all of those.

An owner has only its chunk, so it orthogonalises *tiles*: whole rows of one matrix. The plain mean is kept for
embeddings (even if tied to the head), for vectors, and for a row that the chunk cuts.

Source: IsoLoCo (arXiv:2607.03011), which orthogonalises whole hidden matrices.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from shoal.core.plan import BlockSpec
from shoal.devices.torch_private import copy_each, scale_each
from shoal.mixing.deltas.flat_range import FlatRange
from shoal.mixing.deltas.pull import has_muon
from shoal.optim.muon import ITERATION, ITERATIONS

GAIN = 2.0
"""The singular values become this multiple of their root mean square. The signs of an update keep 2 / π of that.
This gain and the next two are tuned on the loss of groups that train a miniature of 0.1 M parameters. A gain of 1.4
suits a run at its highest useful rate better, but left four members behind one machine on two published models."""
SHORT_PERIOD = 4
LARGEST_GAIN = 2.7
"""Beyond a `SHORT_PERIOD`, the gain of Muon's matrices rises up to this."""
HEAD_GAIN = 1.5
"""Of the head that Muon leaves to AdamW."""
LEAST_SIDE = 16
LONGEST_SIDE = 1024
"""The range of the limit on a tile's shorter side, to which the FLOPs per element are proportional."""
FLOPS_SHARE = 0.05
"""The FLOPs that orthogonalisation may take, as a share of those of the passes. Small batches get smaller tiles."""
TINY = 1e-30


class Tile(NamedTuple):
    """Rows of one matrix that are orthogonalised together. `start` is their first element in the chunk."""

    start: int
    rows: int
    columns: int
    gain: float


class Tiles:
    """The tiles of a chunk, whose shorter sides are at most `side`. The methods change its values in place."""

    def __init__(self, chunk: FlatRange, side: int, period: int, *, is_balanced: bool = False) -> None:
        self._is_balanced = is_balanced
        self._starts: dict[tuple[int, int, float], list[int]] = defaultdict(list)
        """Rows, columns and gain → the first element of each such tile."""
        for start, rows, columns, gain in tiles_of(chunk, side, period):
            self._starts[rows, columns, gain].append(start)

    def orthogonalise(self, values: Tensor, device: torch.device, share: float = 1.0) -> None:
        """Tiles of one shape are computed together, on `device`. They get this `share` of their gain beyond 1."""
        for alike, gain in self._views(values):
            tiles = torch.stack(alike).to(device)
            if self._is_balanced:
                tiles = balanced(tiles)
            equalised = orthogonalised(tiles, 1 + share * (gain - 1))
            copy_each(alike, [*equalised.contiguous().to(values.device)])

    def scale(self, values: Tensor, factor: float) -> None:
        for alike, _ in self._views(values):
            scale_each(alike, factor)

    def _views(self, values: Tensor) -> Iterator[tuple[list[Tensor], float]]:
        for (rows, columns, gain), starts in self._starts.items():
            yield [values[start : start + rows * columns].view(rows, columns) for start in starts], gain


def longest_side(pass_flops: float) -> int:
    """The limit of a tile's shorter side, if the passes of a period take `pass_flops` for each parameter."""
    affordable = FLOPS_SHARE * pass_flops / (6 * ITERATIONS)
    return int(min(max(affordable, LEAST_SIDE), LONGEST_SIDE))


def muon_gain(period: int) -> float:
    """`GAIN` for the matrices that Muon trains.

    Its steps have equal lengths, and partly cancel, so the norm of their sum grows more slowly than the `period`.
    """
    return min(LARGEST_GAIN, GAIN * max(1.0, period / SHORT_PERIOD) ** (1 / 3))


def tiles_of(chunk: FlatRange, side: int, period: int) -> Iterator[Tile]:
    offset = 0
    other_gain = HEAD_GAIN if has_muon(chunk.blocks) else GAIN
    for block, cut in chunk.cuts.items():
        muon_matrices = block.stepper.orthogonalised if block.stepper else ()
        for start, rows, columns in block.matrices:
            first = max(0, -((start - cut.start) // columns))
            count = min(rows, (cut.stop - start) // columns) - first
            if count < 2:
                continue
            gain = muon_gain(period) if start in muon_matrices else other_gain
            parts = -(-count // side) if columns > side else 1
            for begin, end in pairwise(first + count * k // parts for k in range(parts + 1)):
                yield Tile(offset + start - cut.start + begin * columns, end - begin, columns, gain)
        offset += cut.stop - cut.start


def balanced(tiles: Tensor) -> Tensor:
    """`tiles` [count, rows, columns] with the same norms, after each element is divided by the geometric mean of the
    norms of its row and its column. The few largest of those then decide less of the singular vectors."""
    norms = _norms(tiles)
    x = tiles / norms
    rows = torch.linalg.vector_norm(x, dim=2, keepdim=True).clamp(min=TINY)
    columns = torch.linalg.vector_norm(x, dim=1, keepdim=True).clamp(min=TINY)
    x.div_(rows.sqrt_()).div_(columns.sqrt_())
    return x.mul_(norms / _norms(x))


def orthogonalised(tiles: Tensor, gain: float = GAIN) -> Tensor:
    """`tiles` [count, rows, columns] with `gain` times their norms and about equal singular values."""
    if tiles.shape[1] > tiles.shape[2]:
        return orthogonalised(tiles.mT, gain).mT
    a, b, c = ITERATION  # as in `muon.orthogonal`, which takes one matrix and needs bfloat16
    norms = _norms(tiles)
    x = tiles / norms
    for _ in range(ITERATIONS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x * (gain * norms / _norms(x))


def flops_per_element(specs: Iterable[BlockSpec], side: int = LONGEST_SIDE) -> float:
    """An upper bound on the FLOPs per element of these buckets' outer step. It counts embeddings, and full tiles."""
    flops = 0.0
    numel = 0
    for piece in (piece for spec in specs for piece in spec.slices):
        numel += piece.numel
        if len(piece.shape) > 1 and piece.numel:
            sides = piece.shape[0], piece.numel // piece.shape[0]
            short = min(*sides, side)
            flops += piece.numel * ITERATIONS * short * (4 + 2 * short / max(sides))
    return flops / max(1, numel)


def _norms(tiles: Tensor) -> Tensor:
    return torch.linalg.vector_norm(tiles, dim=(1, 2), keepdim=True).clamp(min=TINY)
