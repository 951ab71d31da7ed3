"""Several mixings in one worker, each for blocks of its own: embeddings by all-reduce, say, and the rest by gossip.

All ask the same gate, so a step is clipped or left out for the whole model. They are begun, ended and settled one after
another, in the same order at all peers, so that messages which are about no block cannot be taken for another group's.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.core.state import Block
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.mixing._protocol import Mixing, Traits
from shoal.mixing.fit import Setting, unfit


class Groups:
    """Args:
    parts: name, mixing and blocks of each group.

    Raises:
        UserError: a mixing lets workers rest, which cannot be had for a part of the model.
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
        """What holds for the whole model; see `mixing_of` for the rest."""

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
    """What mixes `block`: `mixing` itself, or one of its groups."""
    return mixing.of(block) if isinstance(mixing, Groups) else mixing
