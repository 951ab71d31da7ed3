"""No synchronisation: every worker trains its own model, as a baseline.

The mean of such models is meaningless, so `shoal export` asks which worker's model you want.
"""

from __future__ import annotations

from shoal.core.state import Block
from shoal.mixing._base import BaseMixing
from shoal.mixing._protocol import Traits


class Alone(BaseMixing):
    traits = Traits(lends=True, hides=True, agrees=False, reforms=True)

    async def update(self, block: Block, t: int) -> None:
        await self.clip_and_step(block, t)


strategy = Alone
