"""The memory of a bucket that another worker keeps, and that this one fetches for its passes."""

from __future__ import annotations

from torch import Tensor

from shoal.core.state import Block


class RemoteBucket:
    """Frees and refills a bucket's parameters and gradient in place, since autograd's saved tensors share them.

    Torch cannot free a storage that NumPy has seen, as those of messages, digests and checkpoints have. The gradient is
    therefore sent as a copy, and parameters that are read between steps are in other memory. Call the methods inside a
    computation.
    """

    def __init__(self, block: Block) -> None:
        self._block = block
        self._for_passes = block.x.data if block.x.untyped_storage().resizable() else block.x.data.clone()

    def fill(self, values: Tensor) -> None:
        """Provide the parameters for passes."""
        _allocate(self._for_passes)
        self._for_passes.copy_(values)
        self._point_at(self._for_passes)

    def show(self, values: Tensor) -> None:
        """Provide the parameters to any reader between steps."""
        self._point_at(values.to(self._for_passes, copy=True))

    def free(self) -> None:
        """Free the parameters. Nothing may read them until they are provided again."""
        self._point_at(self._for_passes)
        _free(self._for_passes)

    def allocate_gradient(self) -> None:
        if _allocate(self._block.wire):
            self._block.wire.zero_()

    def take_gradient(self) -> Tensor:
        """The bucket's `wire`, which is freed."""
        taken = self._block.wire.clone()
        self._block.wire.zero_()
        _free(self._block.wire)
        return taken

    def _point_at(self, flat: Tensor) -> None:
        if self._block.x.untyped_storage() is flat.untyped_storage():
            return
        _allocate(flat)
        self._block.x.data = flat
        for parameter, (_, piece) in zip(self._block.params, self._block.pieces(flat), strict=True):
            parameter.data = piece


def _allocate(vector: Tensor) -> bool:
    """Allocate the storage of `vector` if it was freed, and return whether it was."""
    freed = not vector.untyped_storage().nbytes()
    if freed:
        vector.untyped_storage().resize_(vector.nbytes)
    return freed


def _free(vector: Tensor) -> None:
    if vector.untyped_storage().resizable():
        vector.untyped_storage().resize_(0)
