"""Divides the vector of streamed deltas into the pieces of a period, and each piece into the chunks of its owners.

A chunk costs two messages per member, whatever its size. Where chunks would be tiny, the owners take *turns*: several
consecutive pieces are divided among them together, so that each has a larger chunk in only one or two of those.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, pairwise

from shoal.core.world import Peer
from shoal.mixing._delta_messages import BLOCK, SIGNS, count_rows
from shoal.mixing.agreed import OVERLAP

LEAST_CHUNK = 40 * BLOCK
"""The headers of a message with so many elements add less than a tenth to it."""
MOST_TURNS = 6
STEPS_PER_TURN = 8
"""Turns delay the updates, so only a long period has more than two."""


def turns_of(numel: int, period: int, owners: int) -> int:
    """The number of consecutive pieces that are divided together."""
    wanted = -(-LEAST_CHUNK * period * owners // max(1, numel))
    return max(1, min(wanted, period, owners, OVERLAP + period // STEPS_PER_TURN, MOST_TURNS))


def overlap_of(turns: int, period: int) -> int:
    """The steps from sending a delta to applying its update.

    Each hop gets `OVERLAP`, since it waits for the slowest of many members, but both no more than a period. That also
    covers an owner's burst, which takes half a step per turn.
    """
    return max(min(2 * OVERLAP, period), OVERLAP + (turns - 1) // 2)


def traffic(numel: int, period: int, share: float, owners: int, receivers: int) -> tuple[float, float]:
    """About the bytes and the messages that a member uploads per step.

    Args:
        share: of the vector, that it owns.
        receivers: the other machines that train, and the spares.
    """
    turns = turns_of(numel, period, owners)
    chunks = (owners + turns - 1) / turns
    own_chunks = (1 + share * (turns - 1)) / turns if share else 0.0
    nbytes = SIGNS.nbytes(numel, 4) / period * (1 - share + share * receivers)
    return nbytes, chunks + own_chunks * (receivers - 1)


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
