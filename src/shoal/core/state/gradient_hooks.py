"""Detect when a bucket's gradients are complete, so that its communication overlaps with the rest of the backward pass.

Autograd's hooks cannot await, so they only count. When a bucket's last gradient arrives they call the caller's `ready`,
which seals the bucket and marks its key for `World.reach`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.core.state.block import Block
from shoal.errors import UserError


class Watch:
    """Tracks the gradients of one model's buckets. In every step the worker calls, inside computations::

        watch.begin()        # before the first forward pass: closes the buckets
        ...                  # all micro-batches but the last: gradients accumulate
        watch.arm(ready)     # before the last micro-batch
        loss.backward()      # calls ready(block) as each bucket completes
        watch.flush()        # calls it for buckets with parameters that this micro-batch did not use

    A parameter that is used twice in a pass, such as a tied one, is reported once, when both gradients are in.
    """

    def __init__(self, blocks: Sequence[Block]) -> None:
        self.blocks = tuple(blocks)
        self._ready: Callable[[Block], None] | None = None
        self._complete: dict[Block, set[int]] = {}
        for block in self.blocks:
            block.on_gradient = self.note_gradient

    def begin(self) -> None:
        """Forward and backward passes of a step may read the parameters from now on."""
        self._ready = None
        for block in self.blocks:
            block.close()

    def arm(self, ready: Callable[[Block], None]) -> None:
        """The next backward pass is the step's last: call `ready` with each bucket whose gradient is complete."""
        self._ready = ready
        self._complete = {block: set() for block in self.blocks}

    def flush(self) -> None:
        """After the backward pass, call `ready` with the remaining buckets, in order, and disarm."""
        ready = self._ready
        if ready is None:
            raise ValueError("flush() before arm()")
        self._ready = None
        for block in self.blocks:
            if len(self._complete[block]) < len(block.spec.slices):
                ready(block)

    def note_gradient(self, block: Block, k: int) -> None:
        """Record that the bucket's parameter `k` has its gradient."""
        if self._ready is None:
            return
        complete = self._complete[block]
        if k in complete:
            raise UserError(
                f"parameter {block.spec.slices[k].name!r} got a second gradient in one micro-batch",
                key="model.factory",
                hint="call checkpoint(..., use_reentrant=False), and backward() once per micro-batch",
            )
        complete.add(k)
        if len(complete) == len(block.spec.slices):
            self._ready(block)
