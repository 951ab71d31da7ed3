"""Keeps redundant tensors out of the files that the processes add to a framework's checkpoint.

A tensor that is bit-identical in all processes, such as DiLoCo's outer state, is stored by the first process alone and
broadcast on loading. Zeros are not stored, and equal tensors of one file share their storage. An omitted tensor is
replaced by one on the meta device, which has its shape and dtype.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Sequence
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UserError
from shoal.tensors.storage import is_dense, to_bytes
from shoal.wrapper.background import Background
from shoal.wrapper.digests import differing_values, digest
from shoal.wrapper.start import broadcast

Tree = MutableMapping[str, Any]
"""Nested dictionaries with tensors among their values."""


def pack(background: Background, tree: Tree) -> list[str]:
    """Replace the redundant tensors of `tree`, in place. Collective.

    Returns:
        the paths of those that only the first process stores.
    """
    places = list(_tensors(tree))
    contents = {path: _content(parent[key]) for path, parent, key in places}
    different = differing_values(background, contents)
    is_first = background.world.me == background.world.peers[0]
    shared: list[str] = []
    stored: dict[str, Tensor] = {}
    for path, parent, key in places:
        tensor = parent[key]
        is_zero = not to_bytes(tensor).any()  # -0.0 is not
        is_shared = not is_zero and path not in different
        if is_shared:
            shared.append(path)
        if is_zero or (is_shared and not is_first):
            parent[key] = torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
        else:
            parent[key] = stored.setdefault(contents[path], tensor)
    return sorted(shared)


def unpack(background: Background, tree: Tree, shared: Sequence[str], *, steps: Sequence[int]) -> None:
    """Undo `pack`, in place. Collective.

    Args:
        steps: the step counts at which `tree` was packed.

    Raises:
        UserError: the processes' trees were not packed together.
    """
    if differing_values(background, {"steps": str(list(steps)), **dict.fromkeys(shared, "shared")}):
        raise UserError(
            f"the processes' files belong to different checkpoints, this one to that of step {max(steps)}",
            hint="load checkpoints of the same step everywhere, or load the mean model",
        )
    tensors: dict[str, Tensor] = {}
    for path, parent, key in _tensors(tree):
        if parent[key].is_meta:
            parent[key] = torch.zeros_like(parent[key], device="cpu")
        tensors[path] = parent[key]
    background.call(broadcast(background.world, {path: tensors[path] for path in shared}))


def _tensors(tree: Tree, prefix: str = "") -> Iterator[tuple[str, Tree, str]]:
    """The path, the enclosing dictionary and the key of each ordinary tensor that has elements."""
    for key, value in list(tree.items()):
        if type(value) is Tensor and is_dense(value) and value.numel():
            yield f"{prefix}{key}", tree, key
        elif isinstance(value, dict):
            yield from _tensors(value, f"{prefix}{key}/")


def _content(tensor: Tensor) -> str:
    """Equal for bit-identical tensors."""
    return f"{tensor.dtype} {tuple(tensor.shape)} {digest(tensor)}"
