"""Different algorithms for different buckets, such as all-reduce for embeddings and gossip for the rest.

All groups share one `Gate`, so clipping and skipped steps apply to the whole model. Their hooks run one after another,
in the same order on all peers, so that messages without a bucket key cannot be confused between groups.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.core.state import Block
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.mixing._protocol import Mixing, Traits
from shoal.mixing.fit import Setting, unfit


class Groups:
    """Combines `parts`, each a (name, algorithm, buckets), into one algorithm.

    Raises:
        UserError: an algorithm lets workers skip steps, which is impossible for only part of the model.
    """

    def __init__(self, parts: Sequence[tuple[str, Mixing, Sequence[Block]]]) -> None:
        for name, mixing, _ in parts:
            for reason in unfit(name, mixing.traits, Setting(grouped=True)):
                raise UserError(reason.why, key=reason.key, value=name, hint=reason.mend)
        self.mixings = [mixing for _, mixing, _ in parts]
        self._of = {block.key: mixing for _, mixing, blocks in parts for block in blocks}
        every = [mixing.traits for mixing in self.mixings]
        self.traits = Traits(
            agrees=all(t.agrees for t in every),
            replicas_equal=all(t.replicas_equal for t in every),
            reforms=all(t.reforms for t in every),
        )
        """The traits of the whole model; use `mixing_of` for those of one bucket."""

    def of(self, block: Block) -> Mixing:
        return self._of[block.key]

    async def begin(self, t: int) -> int:
        for mixing in self.mixings:
            await mixing.begin(t)
        return t

    async def update(self, block: Block, t: int) -> None:
        await self.of(block).update(block, t)

    async def end(self, t: int) -> None:
        for mixing in self.mixings:
            await mixing.end(t)

    async def settle(self) -> None:
        for mixing in self.mixings:
            await mixing.settle()

    async def leave(self) -> None:
        for mixing in self.mixings:
            await mixing.leave()

    def merged(self, done: int, peer: Peer) -> int:
        return min(mixing.merged(done, peer) for mixing in self.mixings)

    def awaited(self, t: int) -> int:
        return min(mixing.awaited(t) for mixing in self.mixings)


def mixing_of(mixing: Mixing, block: Block) -> Mixing:
    """The algorithm that updates `block`: `mixing` itself, or one of its groups."""
    return mixing.of(block) if isinstance(mixing, Groups) else mixing
