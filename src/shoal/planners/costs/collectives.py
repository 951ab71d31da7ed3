"""Closed-form costs of ring all-reduces, for planners and predictions."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.planners.costs.links import LinkCost, LinkCosts, busy_seconds

HANDLING_S = 0.3e-3
"""CPU time per message of any size (benchmarks/transfer_cpu.py). The simulator omits it, and would so favour one bucket
per parameter."""
MOST_PIECES = 8
"""Into which one sum is split, as in Caramel."""


def ring_links(wires: LinkCosts, ring: Sequence[str]) -> list[LinkCost]:
    """The link from each device of `ring` to the next."""
    return [*map(wires.way, ring, (*ring[1:], ring[0]), strict=True)] if len(ring) > 1 else []


def per_byte_s(wires: LinkCosts, ring: Sequence[str]) -> float:
    """Seconds per byte of a ring all-reduce, without latency."""
    share = 2.0 - 2.0 / len(ring)
    return max(busy_seconds((link, share) for link in ring_links(wires, sorted(ring))).values(), default=0.0)


def best_piece_count(nbytes: int, unit: int) -> int:
    """The number of pieces d that minimises ``d * unit + nbytes / d``: their fixed costs, and one piece's transfer."""
    return min(range(1, MOST_PIECES + 1), key=lambda count: count * unit + nbytes / count)
