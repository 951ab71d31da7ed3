"""What codecs have left out of a block, to be sent later; an exchange that comes to nothing changes none of it.

Where workers may be lost in mid-step, nobody knows of an exchange that has begun whether it will count. If it does not,
all of it is done again, and what was left out of it must not be sent beside that. So a new memory waits next to the old
one, and takes its place when the next exchange begins: by then it is known.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import World

WAITS, NUMBER = "waits.", "waits-of"
"""A memory's name with this before it is that of the one which waits; and the number of the exchange it comes from."""


def step_number(block: Block, t: int) -> int:
    """For what is exchanged in every step: who does step t once more had no result of it."""
    return t


def rounds_met(block: Block, t: int) -> int:
    """For rounds that are counted by `Block.met`: it is the same as long as no result was taken over."""
    return block.met


class Memories:
    """Vectors [numel] in `Block.mixing_state`, by name; zero at first. In a closed run, which a loss ends, none waits.

    Args:
        number: of an exchange, from its block and step; one that takes the place of another that failed has the same.
    """

    def __init__(self, world: World, number: Callable[[Block, int], int]) -> None:
        self._world, self._number = world, number

    def begin(self, block: Block, t: int) -> None:
        """An exchange begins. Has the last one counted?"""
        state, number = block.mixing_state, self._number(block, t)
        last = state.pop(NUMBER, None)
        for name in [name for name in state if name.startswith(WAITS)]:
            waiting = state.pop(name)
            if last is not None and int(last) != number:
                state[name.removeprefix(WAITS)] = waiting
        if self._world.open:
            state[NUMBER] = torch.tensor(number)

    def of(self, block: Block, name: str) -> Tensor:
        """What was left out before this exchange; may be written before anything is sent."""
        return block.mixing_state.setdefault(name, torch.zeros_like(block.g))

    def keep(self, block: Block, name: str, left: Tensor, cut: slice = slice(None)) -> Tensor:
        """`left` is what this exchange leaves out of the elements `cut`. Returns the whole new memory."""
        memory = self.of(block, name)
        if self._world.open:
            memory = block.mixing_state[WAITS + name] = memory.clone()
        memory[cut] = left
        return memory
