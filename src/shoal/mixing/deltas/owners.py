"""Divides the vector of streamed deltas into the pieces of a period, and each piece into the chunks of its owners.

A chunk costs two messages per member, whatever its size. Where chunks would be tiny, consecutive pieces form a
*bundle*: the last of their rounds carries them all, and the others carry nothing. On a full link the two hops then take
turns, and neither slows the other.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, pairwise

from shoal.core.world import Peer
from shoal.mixing.deltas.agreed import OVERLAP
from shoal.mixing.deltas.messages import BLOCK, count_rows

LEAST_CHUNK = 40 * BLOCK
"""The headers of a message with so many elements add less than a tenth to it."""
LARGEST_BUNDLE = 2
"""On a full link, more pieces would not arrive within the overlap."""


def bundle_of(numel: int, period: int, owners: int) -> int:
    """The number of consecutive pieces that are sent together."""
    wanted = -(-LEAST_CHUNK * period * owners // max(1, numel))
    return max(1, min(wanted, period, LARGEST_BUNDLE))


def overlap_of(period: int, *, is_urgent: bool = False) -> int:
    """The steps from sending a delta to applying its update.

    Each hop gets `OVERLAP`, since it waits for the slowest of many members, but both no more than a period.

    Args:
        is_urgent: the update gets one step less. That pays for the orthogonalised step on all weights. Adapters lose
            little from the delay, and need that step for their records' unequal lengths.
    """
    return max(min(2 * OVERLAP - is_urgent, period), OVERLAP)


def piece_of(numel: int, period: int, t: int, bundle: int = 1, owners: int = 1) -> slice:
    """The elements that round `t` carries, in whole blocks.

    A round waits for its largest chunk. So if there are enough blocks, each piece has equally many for all `owners`.
    """
    place = t % period
    first = place // bundle * bundle
    is_last = place + 1 in (first + bundle, period)
    edges = first, place + 1 if is_last else first
    grain = owners if count_rows(numel) >= owners * period else 1
    grains = -(-count_rows(numel) // grain)
    start, stop = (min(numel, BLOCK * grain * (grains * edge // period)) for edge in edges)
    return slice(start, stop)


def chunks_of(numel: int, weights: Mapping[Peer, float]) -> dict[Peer, slice]:
    """Owner → its elements of a piece of `numel`, if it has any, for owners with these positive `weights`."""
    sums = [0.0, *accumulate(weights.values())]
    edges = [min(numel, BLOCK * round(count_rows(numel) * each / sums[-1])) for each in sums]
    return {owner: slice(*cut) for owner, cut in zip(weights, pairwise(edges), strict=True) if cut[0] < cut[1]}
