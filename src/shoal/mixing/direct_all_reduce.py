"""All-reduce in two hops instead of around a ring: the quicker one where machines are far apart.

Each worker owns a chunk of every gradient, sums what all others send it, and sends the sum back. A worker sends
2(n-1)/n of the vector, as in a ring, but waits for two latencies instead of 2(n-1). What is computed is that of
``all-reduce``, added in the order of workers. The price: everybody talks to everybody at once, so a line that many
pairs of workers share carries more than the two crossings of a ring.
"""

from __future__ import annotations

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Tag
from shoal.mixing._two_hops import ordered_sum
from shoal.mixing.all_reduce import AllReduce
from shoal.utils import registry


class Options(registry.Options):
    """None. In a codec ``all-reduce`` takes this way itself."""


class DirectAllReduce(AllReduce):
    """`AllReduce` whose sums go through the owners of chunks."""

    async def reduce(self, block: Block, wire: Tensor, t: int) -> None:
        tag = Tag("reduce", t, block.key)
        await ordered_sum(self.world, wire, sorted(block.owners.peers), tag, guard=self.guard)
        self.guard.flush()


strategy = DirectAllReduce
