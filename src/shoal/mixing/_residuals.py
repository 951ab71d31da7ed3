"""Error-feedback residuals that a failed exchange leaves unchanged.

In an elastic run an exchange may fail and be repeated in full, in which case its residual must not be sent as well. A
new residual is therefore kept pending next to the old one, and is committed when the next exchange begins.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, World

PENDING = "waits."
NUMBER = "waits-of"
"""State keys: the prefix of a pending residual, and the number of the exchange that produced it."""


def step_number(block: Block, t: int) -> int:
    """Numbers exchanges that happen at every step: a repeated step means that its exchange failed."""
    return t


def rounds_met(block: Block, t: int) -> int:
    """Numbers exchanges by `Block.shared_version`, which changes only when a result is applied."""
    return block.shared_version


class Residuals:
    """Named residuals [numel] in `Block.mixing_state`, initially zero. With fixed membership they commit at once.

    Args:
        number: numbers an exchange from its bucket and step; a retry gets the same number.
    """

    def __init__(self, world: World, number: Callable[[Block, int], int]) -> None:
        self._world = world
        self._number = number
        self._retired: dict[tuple[Key, str], Tensor] = {}
        """The memory of residuals that were replaced or discarded, for the next pending ones."""

    def begin(self, block: Block, t: int) -> None:
        """Start an exchange: commit the pending residuals, or discard them if this is a retry."""
        state = block.mixing_state
        number = self._number(block, t)
        last = state.pop(NUMBER, None)
        for name in [name for name in state if name.startswith(PENDING)]:
            pending = state.pop(name)
            plain = name.removeprefix(PENDING)
            if last is not None and int(last) != number:
                self._retired[block.key, plain] = self.of(block, plain)
                state[plain] = pending
            else:
                self._retired[block.key, plain] = pending
        if self._world.open:
            state[NUMBER] = torch.tensor(number)

    def of(self, block: Block, name: str) -> Tensor:
        """The residual from before this exchange; it may be modified until something is sent."""
        if name not in block.mixing_state:
            block.mixing_state[name] = torch.zeros_like(block.g)
        return block.mixing_state[name]

    def keep(self, block: Block, name: str, residual: Tensor, cut: slice = slice(None)) -> Tensor:
        """Record this exchange's `residual` for the elements `cut`; return the whole new residual.

        An exchange may record several cuts. `residual` is copied.
        """
        old = self.of(block, name)
        state = block.mixing_state
        key = PENDING + name if self._world.open else name
        if key not in state:
            retired = self._retired.pop((block.key, name), None)
            pending = torch.empty_like(old) if retired is None else retired
            state[key] = pending if cut == slice(None) else pending.copy_(old)
        state[key][cut] = residual
        return state[key]
