"""The level below a device, as tensors that a processor reads and writes: files below a CPU, locked memory below a GPU.

A file is mapped into memory, so whatever works on tensors works on what is kept there, and the system reads and writes
the disk behind it. It has no name, and is gone with the process that made it.
"""

from __future__ import annotations

import ctypes
import errno
import os
import tempfile
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from shoal.errors import UserError
from shoal.utils.gpu import Gpu, gpu_of
from shoal.utils.tensors import is_dense

LARGE = 1 << 16
"""Bytes of a parameter that is worth a way of its own."""

MMAP_THRESHOLD = -3
"""Of ``malloc.h``: from `RETURNED` bytes on, memory that is let go returns to the system at once. What is smaller the
process keeps: a few bytes of something else come to lie in each piece, and the next tensor needs new memory."""
RETURNED = 1 << 18


class Place(ABC):
    """Memory that is given back is used again: to make it is slow."""

    def __init__(self) -> None:
        self._free: dict[int, list[Tensor]] = {}

    @abstractmethod
    def make(self, nbytes: int) -> Tensor:
        """A vector of so many bytes, all zero."""

    @abstractmethod
    def holds(self, tensor: Tensor) -> bool:
        """Is it below?"""

    def zeros(self, numel: int, dtype: torch.dtype) -> Tensor:
        return self.make(numel * dtype.itemsize).view(dtype)

    def keep(self, tensor: Tensor) -> Tensor:
        """`tensor` if it is below, else a copy."""
        return tensor if self.holds(tensor) else self.copy(tensor)

    def take(self, nbytes: int) -> Tensor:
        """A vector of so many bytes, whatever they are, to be given back."""
        free = self._free.get(nbytes)
        return free.pop() if free else self.make(nbytes)

    def give(self, taken: Tensor) -> None:
        self._free.setdefault(taken.numel(), []).append(taken)

    def copy(self, tensor: Tensor) -> Tensor:
        """A copy of `tensor` below, with its strides."""
        strides = torch.empty_like(tensor, device="meta", memory_format=torch.preserve_format).stride()
        return self.zeros(tensor.numel(), tensor.dtype).as_strided(tensor.shape, strides).copy_(tensor)

    def building(self) -> AbstractContextManager[object]:
        """For the time in which a model is made on the host, which may have no room for it."""
        return nullcontext()


class Disk(Place):
    """Args:
    folder: where the files are. It should be on a disk, which ``/tmp`` is not everywhere.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        with suppress(AttributeError, OSError):  # another C library than GNU's
            ctypes.CDLL(None).mallopt(MMAP_THRESHOLD, RETURNED)

    def make(self, nbytes: int) -> Tensor:
        return in_file(self._folder, nbytes)

    def holds(self, tensor: Tensor) -> bool:
        return tensor.untyped_storage().filename is not None

    @contextmanager
    def building(self) -> Iterator[None]:
        """A large parameter is below as soon as a module has it. It stays the same object."""

        def settle(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
            if type(parameter) is nn.Parameter and is_large(parameter):  # not one without memory
                with torch.no_grad():
                    parameter.data = self.keep(parameter.data)

        hook = register_module_parameter_registration_hook(settle)
        try:
            yield
        finally:
            hook.remove()


class Host(Place):
    """Page-locked memory, which `gpu` reads and writes by itself, of exactly the size that is wanted."""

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


def in_file(folder: Path, nbytes: int) -> Tensor:
    """A vector of so many zero bytes in a temporary file.

    Raises:
        UserError: the disk is full, or the folder cannot be written.
    """
    try:
        number, name = tempfile.mkstemp(prefix=".shoal-", dir=folder)
        try:
            os.posix_fallocate(number, 0, max(nbytes, 1))  # else a full disk kills the process, later
            return torch.from_file(name, shared=True, size=nbytes, dtype=torch.uint8)
        finally:
            os.close(number)
            os.unlink(name)
    except OSError as error:
        why = "the disk is full" if error.errno == errno.ENOSPC else error.strerror or str(error)
        raise UserError(
            f"no room for {nbytes / 1e6:.3g} MB of the model: {why}",
            key="memory.folder",
            value=str(folder),
            hint="name a folder on a disk with more room",
        ) from error


def is_large(parameter: Tensor) -> bool:
    """Is it worth a way of its own, and can it go one?"""
    return is_dense(parameter) and parameter.device.type == "cpu" and parameter.nbytes >= LARGE


def place_below(device: torch.device, folder: Path) -> Place:
    """What is below `device`; files are in `folder`."""
    gpu = gpu_of(device)
    return Disk(folder) if gpu is None else Host(gpu)
