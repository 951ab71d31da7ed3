"""How many latencies a ring all-reduce waits for."""

from __future__ import annotations


def ring_rounds(n: int) -> int:
    """Messages that each of n peers sends one after the other: a chunk at a time around the ring and back out.

    Two peers swap the whole vector at once, which is as many bytes and the same sum.
    """
    return 1 if n == 2 else 2 * (n - 1)
