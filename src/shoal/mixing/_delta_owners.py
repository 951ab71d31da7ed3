"""Divides the vector of streamed deltas into the pieces of a period, and each piece into the chunks of its owners.

A chunk costs two messages per member, whatever its size. Where chunks would be tiny, the owners take *turns*: two
consecutive pieces are divided among them together, so that most have a larger chunk in only one of those.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, pairwise

from shoal.core.world import Peer
from shoal.mixing._delta_messages import BLOCK, count_rows
from shoal.mixing.agreed import OVERLAP

LEAST_CHUNK = 40 * BLOCK
"""The headers of a message with so many elements add less than a tenth to it."""
MOST_TURNS = 2
"""An owner sends the update for all its turns at once. On a full link, more would not arrive within the overlap."""


def turns_of(numel: int, period: int, owners: int) -> int:
    """The number of consecutive pieces that are divided together."""
    wanted = -(-LEAST_CHUNK * period * owners // max(1, numel))
    return max(1, min(wanted, period, owners, MOST_TURNS))


def overlap_of(period: int) -> int:
    """The steps from sending a delta to applying its update.

    Each hop gets `OVERLAP`, since it waits for the slowest of many members, but both no more than a period.
    """
    return max(min(2 * OVERLAP, period), OVERLAP)


def piece_of(numel: int, period: int, t: int) -> slice:
    """The elements that round `t` carries, in whole blocks."""
    start, stop = (min(numel, BLOCK * _first_block(numel, period, k)) for k in (t % period, t % period + 1))
    return slice(start, stop)


def chunks_of(numel: int, period: int, t: int, weights: Mapping[Peer, float]) -> dict[Peer, slice]:
    """Owner → its elements of the piece of round `t`, for owners with these positive `weights`.

    An empty piece has one owner, so that its round still needs every member.
    """
    turns = turns_of(numel, period, len(weights))
    first = t % period // turns * turns
    begin, end = (_first_block(numel, period, k) for k in (first, min(period, first + turns)))
    sums = [0.0, *accumulate(weights.values())]
    piece = piece_of(numel, period, t)
    edges = [BLOCK * (begin + round((end - begin) * each / sums[-1])) for each in sums]
    edges = [min(max(edge, piece.start), piece.stop) - piece.start for edge in edges]
    chunks = {owner: slice(*cut) for owner, cut in zip(weights, pairwise(edges), strict=True) if cut[0] < cut[1]}
    return chunks or {next(iter(weights)): slice(0, 0)}


def _first_block(numel: int, period: int, piece: int) -> int:
    return count_rows(numel) * piece // period
