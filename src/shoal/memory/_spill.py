"""Builds a large model in temporary files, so that a process can keep a part of it without ever holding all of it.

The factory runs as usual and draws the same random numbers. Its parameters stay the same objects.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode

from shoal.errors import UserError
from shoal.memory._place import in_file, is_large
from shoal.utils import system


@contextmanager
def spilling(folder: Path, room: float) -> Iterator[None]:
    """Context in which parameters beyond the first `room` bytes go to files in `folder`, if it can hold them."""
    evicting, seen = _Evicting(), set[Tensor]()

    def spill(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
        nonlocal room
        if type(parameter) is not nn.Parameter or parameter in seen or not is_large(parameter):
            return
        seen.add(parameter)
        room -= parameter.nbytes
        if room < 0 and parameter.is_contiguous():
            with suppress(UserError, OSError, AttributeError), torch.no_grad():  # it stays in memory
                folder.mkdir(parents=True, exist_ok=True)
                file = in_file(folder, parameter.nbytes).view(parameter.dtype).view(parameter.shape)
                evicting.active = True
                parameter.data = file.copy_(parameter)

    with register_module_parameter_registration_hook(spill), evicting:
        yield


def is_spilled(tensor: Tensor) -> bool:
    """Whether its memory is a shared mapping of a file."""
    usual = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and tensor.is_cpu
    return usual and tensor.untyped_storage().filename is not None


def evict(tensor: Tensor) -> None:
    """If `tensor` is in a file, release the pages that this process has touched. Its values stay."""
    if is_spilled(tensor):
        storage = tensor.untyped_storage()
        system.libc().madvise(
            ctypes.c_void_p(storage.data_ptr()), ctypes.c_size_t(storage.nbytes()), mmap.MADV_DONTNEED
        )


def unspill(model: nn.Module, place: Callable[[Tensor], Tensor]) -> None:
    """Read the parameters that `model` still has in files, one at a time, and keep each where `place` puts it."""
    for parameter in filter(is_spilled, model.parameters()):
        spilled = parameter.data
        parameter.data = place(spilled.clone())
        evict(spilled)


class _Evicting(TorchFunctionMode):
    """Evicts a tensor after each operation on it, such as its initialisation."""

    active = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for argument in (*args, *(kwargs or {}).values()) if self.active else ():
            if isinstance(argument, Tensor):
                evict(argument)
        return result
