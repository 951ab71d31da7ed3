"""All-reduce in two hops instead of a ring: faster between distant machines.

Each worker owns a chunk of every gradient, sums the contributions to it in worker order and broadcasts the sum. A
worker sends 2(n-1)/n of the gradient, as in a ring, but waits for two latencies instead of 2(n-1). It needs n(n-1)/2
connections, and a link shared by two sites carries n/2 gradients per step instead of a ring's two. In an elastic run,
chunk owners exclude malformed or non-finite contributions. For compression use `all-reduce` with a codec, which takes
the same two hops.
"""

from __future__ import annotations

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Tag
from shoal.mixing._two_hops import ordered_sum
from shoal.mixing.all_reduce import AllReduce


class DirectAllReduce(AllReduce):
    """`AllReduce` with a two-hop sum."""

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        tag = Tag("reduce", t, block.key)
        guard = None if self.gate.expects_overflow else self.guard
        await ordered_sum(self.world, wire, sorted(block.owners.peers), tag, guard=guard)
        self.guard.flush()


strategy = DirectAllReduce
