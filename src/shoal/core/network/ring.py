"""How many latencies a ring all-reduce waits for."""

from __future__ import annotations


def ring_rounds(n: int) -> int:
    """The sequential messages per peer in a ring of `n`: a reduce-scatter, then an all-gather.

    Two peers swap the whole vector at once, which is as many bytes and the same sum.
    """
    return 1 if n == 2 else 2 * (n - 1)
