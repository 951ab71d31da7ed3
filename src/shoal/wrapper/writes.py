"""Notices what the loop or a framework does to the parameters outside ``optimizer.step()``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from shoal.core.state import Block
from shoal.devices.torch_private import tensor_version
from shoal.errors import UserError
from shoal.tensors.storage import held, is_shard


@dataclass(slots=True)
class _Watched:
    name: str
    block: Block
    parameter: nn.Parameter
    memory: Tensor  # where the bucket expects the parameter
    version: int


class Writes:
    """Tracks in-place writes of the buckets' parameters, and assignments to their ``.data``."""

    def __init__(self, blocks: Sequence[Block]) -> None:
        self._watched = [
            _Watched(piece.name, block, p, held(p), tensor_version(p))
            for block in blocks
            for p, piece in zip(block.params, block.spec.slices, strict=True)
        ]

    def take(self) -> set[Block]:
        """The buckets that were written since the last call. Parameters with new memory move back into their bucket.

        In-place writes through ``.data`` are invisible.

        Raises:
            UserError: a parameter has another shape, dtype or device.
        """
        written = set[Block]()
        for each in self._watched:
            p = each.parameter
            local = held(p) if is_shard(p) else p
            if local.data_ptr() != each.memory.data_ptr() or p.dtype != each.memory.dtype:
                _move_back(each)
                written.add(each.block)
            if tensor_version(p) != each.version:
                each.version = tensor_version(p)
                written.add(each.block)
        return written


@torch.no_grad()
def _move_back(watched: _Watched) -> None:
    p, memory = watched.parameter, watched.memory
    if is_shard(p) or (p.shape, p.dtype, p.device) != (memory.shape, memory.dtype, memory.device):
        raise UserError(
            f"parameter {watched.name!r} has left its bucket: it was moved, cast or resized after it was wrapped",
            hint="call model.to(...) and .half() before wrapping the model",
        )
    memory.data.copy_(p)  # no new version: the values are those that a backward pass in progress has saved
    p.data = memory
