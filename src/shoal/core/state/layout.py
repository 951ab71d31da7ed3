"""Group parameters into buckets, and lay them out inside a bucket.

`plan_blocks` groups trainable parameters in the order in which their gradients become ready, so that a bucket's
communication overlaps with the rest of the backward pass. `Layout` places a bucket's parameters in a flat vector, each
at a multiple of 64 bytes to keep vector instructions aligned.

Bucket sizes change results only by rounding: a ring of more than two workers adds in an order that depends on an
element's position in its bucket, and the clipping norm is summed bucket by bucket.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain, repeat

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from shoal.core.plan import BlockSpec, ParamSlice
from shoal.errors import UserError
from shoal.tensors.storage import held, is_dense, is_shard

ALIGNMENT_BYTES = 64
FORWARD_SHARE = 1 / 3
"""Share of a micro-batch's computation that is its forward pass: a backward pass costs twice the forward pass."""

DTYPES: dict[str, torch.dtype] = {
    "float64": torch.float64,
    "float32": torch.float32,
    "float16": torch.float16,
    "bfloat16": torch.bfloat16,
}
"""The dtypes that a bucket can hold, by their names in a plan."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The offsets and sizes of a bucket's slices, in elements; `numel` includes the padding."""

    starts: tuple[int, ...]
    sizes: tuple[int, ...]
    numel: int

    @classmethod
    def of(cls, spec: BlockSpec) -> Layout:
        step = ALIGNMENT_BYTES // DTYPES[spec.dtype].itemsize
        sizes = tuple(piece.numel for piece in spec.slices)
        *starts, numel = accumulate((-(-size // step) * step for size in sizes), initial=0)
        return cls(tuple(starts), sizes, numel)

    def clear_padding(self, flat: Tensor) -> Tensor:
        """Zero the padding of `flat` [numel] in place, since checkpoints do not store it."""
        stops = [start + size for start, size in zip(self.starts, self.sizes, strict=True)]
        for stop, start in zip(stops, (*self.starts[1:], self.numel), strict=True):
            if stop < start:
                flat[stop:start].zero_()
        return flat


def gradient_dtype(dtype: torch.dtype) -> torch.dtype:
    """The dtype in which gradients are accumulated and summed: float32 for 16-bit parameters, else their own."""
    return torch.float32 if dtype.itemsize == 2 else dtype


def local_shape(piece: ParamSlice) -> tuple[int, ...]:
    """The shape of the tensor that holds `piece` on its owner."""
    if not piece.shape or (piece.start == 0 and piece.stop is None):
        return piece.shape
    stop = piece.shape[piece.dim] if piece.stop is None else piece.stop
    return (*piece.shape[: piece.dim], stop - piece.start, *piece.shape[piece.dim + 1 :])


def slice_key(piece: ParamSlice) -> str:
    """The name under which a checkpoint keeps `piece`: the parameter's name, and the cut where it is not whole."""
    if local_shape(piece) == piece.shape:
        return piece.name
    return f"{piece.name}[{piece.dim}:{piece.start}:{'' if piece.stop is None else piece.stop}]"


def plan_blocks(
    model: nn.Module,
    ready_order: Sequence[str],
    *,
    bucket_bytes: int | Sequence[int],
    decay_of: Callable[[str, Tensor], bool],
    group_of: Callable[[str], Hashable] = lambda name: None,
    held: Callable[[nn.Parameter], Tensor] = lambda p: p,
) -> tuple[BlockSpec, ...]:
    """Group the trainable parameters of `model` into buckets of about `bucket_bytes`.

    A bucket holds parameters with the same dtype and weight decay setting. In `ready_order`, each parameter joins the
    open bucket of its kind, or starts a new one if that would exceed `bucket_bytes`; a larger parameter gets its own.
    Buckets are returned in order of readiness. Frozen parameters are in none; tied ones count once, under their first
    name.

    `BlockSpec.ready` takes FLOPs as proportional to elements: a third for the forward pass, then two thirds spread
    over the elements in ready order.

    Args:
        ready_order: parameter names, first gradient first. Trainable parameters that it leaves out come last.
        bucket_bytes: one size, or the sizes of successive buckets, the last of which repeats.
        decay_of: whether a parameter gets weight decay.
        group_of: parameters of different groups, which different devices hold, go into different buckets.
        held: the part of a parameter that is in this process.

    Raises:
        UserError: an unknown name in `ready_order`, an uninitialised parameter, or a dtype that cannot be trained.
    """
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    order = _complete_order(trainable, ready_order)
    dtypes = {name: _dtype_name(name, trainable[name]) for name in order}
    parts = {name: held(trainable[name]) for name in order}
    total = sum(part.numel() for part in parts.values()) or 1
    ready = accumulate(part.numel() for part in parts.values())  # elements that are ready by then
    singles = [
        BlockSpec(
            name=name,
            slices=(ParamSlice(name=name, shape=tuple(part.shape), dtype=dtypes[name]),),
            decay=bool(decay_of(name, part)),
            ready=FORWARD_SHARE + (1 - FORWARD_SHARE) * (elements / total),
        )
        for (name, part), elements in zip(parts.items(), ready, strict=True)
    ]
    return join_blocks(singles, bucket_bytes, group_of=lambda single: group_of(single.name))


def join_blocks(
    singles: Sequence[BlockSpec], bucket_bytes: int | Sequence[int], *, group_of: Callable[[BlockSpec], Hashable]
) -> tuple[BlockSpec, ...]:
    """Merge one-parameter buckets, given in ready order, as `plan_blocks` describes."""
    sizes = [bucket_bytes] if isinstance(bucket_bytes, int) else bucket_bytes
    following = chain(sizes, repeat(sizes[-1]))
    open_: dict[Hashable, list[BlockSpec]] = {}
    room: dict[Hashable, int] = {}
    buckets: list[list[BlockSpec]] = []
    for single in singles:
        kind = (single.decay, single.dtype, group_of(single))
        nbytes = block_bytes(single)
        if kind not in open_ or nbytes > room[kind]:
            open_[kind], room[kind] = [], next(following)
            buckets.append(open_[kind])
        open_[kind].append(single)
        room[kind] -= nbytes
    buckets.sort(key=lambda bucket: bucket[-1].ready)  # stable: equal only for parameters without elements
    width = len(str(len(buckets)))
    return tuple(
        replace(
            bucket[-1],
            name=f"block-{n:0{width}d}",
            slices=tuple(piece for single in bucket for piece in single.slices),
            head=bucket[0].head if len(bucket) == 1 else None,
        )
        for n, bucket in enumerate(buckets)
    )


def block_bytes(spec: BlockSpec) -> int:
    """The size of a bucket's parameters."""
    return sum(piece.numel for piece in spec.slices) * DTYPES[spec.dtype].itemsize


def _complete_order(trainable: dict[str, nn.Parameter], ready_order: Sequence[str]) -> list[str]:
    order = list(dict.fromkeys(ready_order))
    for name in order:
        if name not in trainable:
            raise UserError(
                "no such trainable parameter", key="ready_order", value=name, hint="use the names of named_parameters()"
            )
    known = set(order)
    return order + [name for name in trainable if name not in known]


def _dtype_name(name: str, p: nn.Parameter) -> str:
    if is_lazy(p):
        raise UserError(
            f"parameter {name!r} has no shape yet", key="model.factory", hint="run one forward pass in the factory"
        )
    if not is_dense(held(p) if is_shard(p) else p):
        raise UserError(
            f"parameter {name!r} is sparse or quantised, which cannot be trained",
            key="model.factory",
            hint="use a dense one, or freeze it with requires_grad_(False)",
        )
    text = str(p.dtype).removeprefix("torch.")
    if text not in DTYPES:
        raise UserError(
            f"parameter {name!r} is {text}, which cannot be trained",
            key="model.factory",
            hint=f"use {', '.join(DTYPES)}",
        )
    return text
