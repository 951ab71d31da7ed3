"""Offload storage as CPU tensors: memory-mapped files for a CPU device, pinned host memory for a GPU.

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

from shoal.errors import UserError
from shoal.utils import malloc, system
from shoal.utils.gpu import Gpu, gpu_of
from shoal.utils.tensors import is_dense

LARGE = 1 << 16
"""Smallest parameter, in bytes, that is worth offloading."""

RETURNED = 1 << 18
"""Freed allocations of this size or more return to the system at once. Smaller ones stay in the heap, which fragments,
so that later tensors need new memory."""


class Place(ABC):
    """An allocator of offload storage. Allocation is slow, so returned buffers are reused."""

    def __init__(self) -> None:
        self._free: dict[int, list[Tensor]] = {}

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

    def take(self, nbytes: int) -> Tensor:
        """Borrow an uninitialised buffer; return it with `give`."""
        free = self._free.get(nbytes)
        return free.pop() if free else self.make(nbytes)

    def give(self, taken: Tensor) -> None:
        self._free.setdefault(taken.numel(), []).append(taken)

    def copy(self, tensor: Tensor) -> Tensor:
        """An offloaded copy of `tensor` with the same strides."""
        strides = torch.empty_like(tensor, device="meta", memory_format=torch.preserve_format).stride()
        return self.zeros(tensor.numel(), tensor.dtype).as_strided(tensor.shape, strides).copy_(tensor)

    def building(self) -> AbstractContextManager[object]:
        """Context for constructing a model that may not fit in host memory."""
        return nullcontext()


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

        hook = register_module_parameter_registration_hook(offload)
        try:
            yield
        finally:
            hook.remove()


class Host(Place):
    """Pinned host memory for `gpu`, allocated at exactly the requested size."""

    def __init__(self, gpu: Gpu) -> None:
        super().__init__()
        self._gpu, self._locked = gpu, list[Tensor]()
        weakref.finalize(self, gpu.unlock, self._locked)

    def make(self, nbytes: int) -> Tensor:
        made = torch.zeros(nbytes, dtype=torch.uint8)
        if nbytes:
            self._gpu.lock(made)
            self._locked.append(made)
        return made

    def holds(self, tensor: Tensor) -> bool:
        return tensor.device.type == "cpu"

    def keep_for_transfers(self, tensor: Tensor) -> Tensor:
        """Other host memory is not pinned, so the driver would copy it twice, and synchronously."""
        address = tensor.untyped_storage().data_ptr()
        return tensor if any(each.data_ptr() == address for each in self._locked) else self.copy(tensor)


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
