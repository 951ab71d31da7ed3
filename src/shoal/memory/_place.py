"""Offload storage as CPU tensors: memory-mapped files for a CPU device, host memory for a GPU.

The files are unlinked at once, so they disappear with the process.
"""

from __future__ import annotations

import errno
import os
import sys
import tempfile
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from shoal.devices import malloc
from shoal.devices.gpu import Gpu, gpu_of
from shoal.devices.hardware import pinnable_bytes
from shoal.devices.torch_private import is_only_view
from shoal.errors import UserError
from shoal.memory._arena import Arena, aligned
from shoal.tensors.storage import is_dense
from shoal.utils import system

LARGE = 1 << 16
"""Smallest parameter, in bytes, that is worth offloading."""

RETURNED = 1 << 18
"""Freed allocations of this size or more return to the system at once. Smaller ones stay in the heap, which fragments,
so that later tensors need new memory."""

KEPT_PINNED = 0.75
"""The share of a worker's pinned memory that stays pinned after the system has refused more."""


class Place(ABC):
    """An allocator of offload storage. Allocation is slow, so borrowed buffers come from an `Arena`."""

    def __init__(self) -> None:
        self._arena = _empty_arena()

    @abstractmethod
    def make(self, nbytes: int) -> Tensor:
        """Allocate `nbytes` zero bytes."""

    @abstractmethod
    def holds(self, tensor: Tensor) -> bool:
        """Whether `tensor` is in offload storage."""

    def zeros(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self.make(numel * dtype.itemsize).view(dtype)

    def keep(self, tensor: Tensor) -> Tensor:
        """`tensor` if it is already offloaded, else an offloaded copy."""
        return tensor if self.holds(tensor) else self.copy(tensor)

    def keep_for_transfers(self, tensor: Tensor) -> Tensor:
        """As `keep`, for a tensor that stays for the whole run and is copied to the device in every pass."""
        return self.keep(tensor)

    def reserve(self, nbytes: int) -> None:
        """Allocate room for this many borrowed bytes, unless there is as much or some are borrowed now."""
        if nbytes > self._arena.memory.numel() and self._arena.is_idle():
            self._release(self._arena.memory)
            self._arena = _empty_arena()  # or both allocations would exist at once
            self._arena = Arena(self.make(aligned(nbytes)))

    def take(self, nbytes: int) -> Tensor:
        """Borrow an uninitialised buffer; return it with `give`. What exceeds the arena is allocated on its own, and
        the arena grows once all buffers are back."""
        self.reserve(self._arena.wanted_bytes)
        part = self._arena.take(nbytes)
        return self._make_temporary(nbytes) if part is None else part

    def give(self, taken: Tensor) -> None:
        self._arena.give(taken)

    def copy(self, tensor: Tensor) -> Tensor:
        """An offloaded copy of `tensor` with the same strides."""
        strides = torch.empty_like(tensor, device="meta", memory_format=torch.preserve_format).stride()
        return self.zeros(tensor.numel(), tensor.dtype).as_strided(tensor.shape, strides).copy_(tensor)

    def building(self) -> AbstractContextManager[object]:
        """Context for constructing a model that may not fit in host memory."""
        return nullcontext()

    def _make_temporary(self, nbytes: int) -> Tensor:
        """A buffer that needs no `_release`."""
        return self.make(nbytes)

    def _release(self, made: Tensor) -> None:  # noqa: B027 - most storage is freed with its last reference
        """Give up a result of `make`."""


class Disk(Place):
    """Memory-mapped files in `folder`, which should be on a disk; ``/tmp`` is often in RAM."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        if (libc := malloc.glibc()) is not None:
            libc.mallopt(malloc.MMAP_THRESHOLD, RETURNED)

    def make(self, nbytes: int) -> Tensor:
        return in_file(self._folder, nbytes)

    def holds(self, tensor: Tensor) -> bool:
        return tensor.untyped_storage().filename is not None

    @contextmanager
    def building(self) -> Iterator[None]:
        """Offload each large parameter as soon as a module registers it. It stays the same object."""

        def offload(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
            if type(parameter) is nn.Parameter and is_large(parameter):  # excludes placeholders
                with torch.no_grad():
                    parameter.data = self.keep(parameter.data)

        with register_module_parameter_registration_hook(offload):
            yield


class Host(Place):
    """Host memory for `gpu`, allocated at exactly the requested size. It is pinned as far as the system allows; the
    driver stages copies of the rest through buffers of its own, which is slower. Pinned memory that is no longer used
    is freed by the next allocation."""

    def __init__(self, gpu: Gpu) -> None:
        super().__init__()
        self._gpu = gpu
        self._locked = list[Tensor]()
        self._pinnable_bytes = pinnable_bytes()
        weakref.finalize(self, gpu.unlock, self._locked)

    def make(self, nbytes: int) -> Tensor:
        self._unlock([each for each in self._locked if is_only_view(each)])
        made = torch.zeros(nbytes, dtype=torch.uint8)
        if 0 < nbytes <= self._pinnable_bytes:
            try:
                self._gpu.lock(made)
            except RuntimeError:
                self._back_off()
            else:
                self._locked.append(made.detach())
                self._pinnable_bytes -= nbytes
        return made

    def holds(self, tensor: Tensor) -> bool:
        return tensor.device.type == "cpu"

    def keep_for_transfers(self, tensor: Tensor) -> Tensor:
        """Other host memory is not pinned, so the driver would copy it twice, and synchronously."""
        address = tensor.untyped_storage().data_ptr()
        if any(each.data_ptr() == address for each in self._locked):
            return tensor
        fills_storage = tensor.untyped_storage().nbytes() == tensor.nbytes  # storages are transferred whole
        if self.holds(tensor) and fills_storage and tensor.nbytes > self._pinnable_bytes:
            return tensor
        return self.copy(tensor)

    def _back_off(self) -> None:
        """After a refusal, pin no more, and leave some of the system's allowance to torch's buffers for messages."""
        self._pinnable_bytes = 0.0
        kept_bytes = KEPT_PINNED * sum(each.nbytes for each in self._locked)
        while sum(each.nbytes for each in self._locked) > kept_bytes:
            self._gpu.unlock([self._locked.pop()])

    def _make_temporary(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8)

    def _release(self, made: Tensor) -> None:
        self._unlock([each for each in self._locked if each.data_ptr() == made.data_ptr()])

    def _unlock(self, tensors: list[Tensor]) -> None:
        addresses = {each.data_ptr() for each in tensors}
        self._locked[:] = [each for each in self._locked if each.data_ptr() not in addresses]
        self._pinnable_bytes += sum(each.nbytes for each in tensors)
        self._gpu.unlock(tensors)


def _empty_arena() -> Arena:
    return Arena(torch.empty(0, dtype=torch.uint8))


def in_file(folder: Path, nbytes: int) -> Tensor:
    """`nbytes` zero bytes, mapped from a temporary file.

    Raises:
        UserError: the disk is full, the folder cannot be written, or the system cannot delete a mapped file.
    """
    if system.IS_WINDOWS:
        hint = 'write "resident", or use WSL'
        raise UserError("a CPU worker cannot offload to disk on Windows", key="memory.name", hint=hint)
    try:
        number, name = tempfile.mkstemp(prefix=".shoal-", dir=folder)
        try:
            _reserve(number, max(nbytes, 1))
            return torch.from_file(name, shared=True, size=nbytes, dtype=torch.uint8)
        finally:
            os.close(number)
            os.unlink(name)
    except OSError as error:
        why = "the disk is full" if error.errno == errno.ENOSPC else error.strerror or str(error)
        raise UserError(
            f"cannot offload {nbytes / 1e6:.3g} MB of the model: {why}",
            key="memory.folder",
            value=str(folder),
            hint="choose a writable folder on a disk with more free space",
        ) from error


def _reserve(descriptor: int, nbytes: int) -> None:
    """Allocate disk space for an empty file. A full disk would otherwise kill the process when it writes to the map."""
    if sys.platform == "linux":
        os.posix_fallocate(descriptor, 0, nbytes)
        return
    zeros = memoryview(bytes(min(nbytes, 1 << 20)))
    while nbytes:
        nbytes -= os.write(descriptor, zeros[:nbytes])


def is_large(parameter: Tensor) -> bool:
    """Whether `parameter` can be offloaded and is large enough to be worth it."""
    return is_dense(parameter) and parameter.device.type == "cpu" and parameter.nbytes >= LARGE


def place_below(device: torch.device, folder: Path) -> Place:
    """The offload storage for `device`; a CPU device keeps its files in `folder`."""
    gpu = gpu_of(device)
    return Disk(folder) if gpu is None else Host(gpu)
