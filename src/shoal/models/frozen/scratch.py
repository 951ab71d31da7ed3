"""Reusable CPU buffers for upcast weights.

Allocating megabytes for every product costs page faults, and fragments the heap (see `shoal.devices.heap`).
"""

from __future__ import annotations

from contextvars import ContextVar

import torch
from torch import Tensor

from shoal.devices.torch_private import current_dispatch_mode, is_fake

_buffers: ContextVar[dict[str, Tensor]] = ContextVar("scratch")
"""The current thread's buffers, by name."""


def scratch(name: str, like: Tensor, numel: int, dtype: torch.dtype) -> Tensor | None:
    """A vector in the named buffer, valid until the next request for that name.

    None if the caller should allocate: on a GPU, whose allocator caches, and under tracing, compilation or a dispatch
    mode.
    """
    if not like.is_cpu or torch.compiler.is_compiling() or current_dispatch_mode() is not None or is_fake(like):
        return None
    buffers, nbytes = _buffers.get({}), numel * dtype.itemsize
    if name not in buffers or buffers[name].numel() < nbytes:
        with torch.inference_mode(False):
            buffers[name] = torch.empty(nbytes, dtype=torch.uint8)
        _buffers.set(buffers)
    return buffers[name][:nbytes].view(dtype)
