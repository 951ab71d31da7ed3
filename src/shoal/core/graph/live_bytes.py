"""Track the memory that the tensors of a trial pass hold. A tensor is identified by its storage."""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import count

import torch
from torch import Tensor, nn

from shoal.devices.torch_private import storage_id


@dataclass(slots=True)
class Usage:
    """Live bytes, and the part of them that is in large tensors."""

    total: int = 0
    large: int = 0


class LiveBytes:
    """Counts each storage from `allocate` until it is freed or released.

    Args:
        lasting: tensors that are not counted, besides the model's parameters and buffers.
        large_bytes: the size from which a tensor is large.
        scale: the factor by which the real batch is larger than the traced one, for the comparison with `large_bytes`.

    Attributes:
        fixed: tensors in the shape of a parameter, such as a gradient before accumulation or a cast weight. They are
            taken to be independent of the batch size.
        growing: all other tensors, which are taken to be proportional to it.
    """

    def __init__(
        self, model: nn.Module, lasting: Iterable[Tensor], *, large_bytes: float = math.inf, scale: float = 1.0
    ) -> None:
        self.fixed = Usage()
        self.growing = Usage()
        self._large_bytes = large_bytes
        self._scale = scale
        self._shapes = {shape for p in model.parameters() if p.ndim > 1 for shape in (p.shape, p.shape[::-1])}
        self._numbers: dict[int, int] = {}
        self._next_number = count()
        self._allocated: dict[int, tuple[Usage, int, int]] = {}  # storage → where it counts, bytes, large bytes
        self._lasting = set(self.numbers([*lasting, *model.parameters(), *model.buffers()]))

    def numbers(self, tensors: Iterable[Tensor]) -> tuple[int, ...]:
        """The numbers of their storages, which are never reused. Sparse tensors have none."""
        return tuple(self._number(tensor) for tensor in tensors if tensor.layout == torch.strided)

    def is_temporary(self, tensor: Tensor) -> bool:
        """Whether `tensor` has a storage that does not outlast the pass."""
        return tensor.layout == torch.strided and self._number(tensor) not in self._lasting

    def is_fixed(self, tensor: Tensor) -> bool:
        return tensor.shape in self._shapes

    def allocate(self, tensor: Tensor) -> None:
        """Count the storage of `tensor`, if it is temporary and not counted yet."""
        if not self.is_temporary(tensor) or (number := self._number(tensor)) in self._allocated:
            return
        nbytes = tensor.untyped_storage().nbytes()
        usage = self.fixed if self.is_fixed(tensor) else self.growing
        real_bytes = nbytes if usage is self.fixed else nbytes * self._scale
        large = nbytes if real_bytes >= self._large_bytes else 0
        self._allocated[number] = usage, nbytes, large
        usage.total += nbytes
        usage.large += large

    def release(self, number: int) -> None:
        """Stop counting a storage."""
        if number in self._allocated:
            usage, nbytes, large = self._allocated.pop(number)
            usage.total -= nbytes
            usage.large -= large

    def _number(self, tensor: Tensor) -> int:
        storage = tensor.untyped_storage()
        key = storage_id(storage)
        if key not in self._numbers:
            self._numbers[key] = next(self._next_number)
            weakref.finalize(storage, self._freed, key).atexit = False
        return self._numbers[key]

    def _freed(self, key: int) -> None:
        self.release(self._numbers.pop(key))
