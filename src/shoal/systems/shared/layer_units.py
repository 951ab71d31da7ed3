"""Merge layers into units, for searches that cannot afford one decision per layer."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.planners.costs.chain import Chain

Unit = tuple[int, ...]
"""Ascending indices into ``graph.layers``."""


def units(chain: Chain, most: int, work: Sequence[float] = ()) -> list[Unit]:
    """At most `most` units in topological order.

    The adjacent pair with the least `work` (FLOPs by default) is merged repeatedly, connected pairs first.
    """
    work = work or [layer.flops for layer in chain.graph.layers]
    reads = {(value.maker, reader) for value in chain.travellers for reader in value.readers if not value.per_step}
    found: list[Unit] = [(k,) for k in range(chain.count)]

    def cost(at: int) -> tuple[bool, float]:
        joined = any((a, b) in reads for a in found[at] for b in found[at + 1])
        return not joined, sum(work[k] for k in (*found[at], *found[at + 1]))

    while len(found) > most:
        at = min(range(len(found) - 1), key=cost)
        found[at : at + 2] = [(*found[at], *found[at + 1])]
    return found
