"""Classify a model's tensors and access their memory, whatever their layout.

Buckets hold the trained parameters. Model averaging, drift, checkpoints and the initial broadcast all use this module
for the remaining tensors, so they treat them alike.
"""

from __future__ import annotations

import hashlib
import math
import weakref
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto

import torch
from torch import Tensor, nn

from shoal.devices.torch_private import NormBase, is_traceable_wrapper_subclass, sparse_indices, sparse_values
from shoal.errors import UserError

NUMBERS = frozenset(
    {torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex128, torch.complex64, torch.complex32}
)
"""Dtypes that can be averaged. Narrower ones hold quantised data."""
COUNTERS = frozenset(
    {torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64}
    | {torch.uint16, torch.uint32, torch.uint64}
)
_SKETCH_PERIOD = 65521  # a prime, so that the signs do not repeat with the rows of a matrix
ROUNDING = 2e-5
"""The fraction of a float32 tensor's norm by which initialisation may differ between processors."""


class Role(Enum):
    """How a tensor is combined when several workers' models are averaged."""

    TRAINED = auto()
    """In a bucket, so the synchronisation algorithm combines it. Counts towards the drift."""
    AVERAGED = auto()
    """Averaged. Counts towards the drift if workers' values differ."""
    STATISTIC = auto()
    """Averaged, but not counted: it depends on each worker's data, like a batch norm's running mean."""
    LARGEST = auto()
    """The maximum is taken: a counter or a flag."""
    OWN = auto()
    """Each worker keeps its own: sparse, quantised, or narrower than 16 bits."""


def is_shard(tensor: Tensor) -> bool:
    """Whether it is a DTensor, of which this process may hold only a shard."""
    return hasattr(tensor, "to_local")


def held(tensor: Tensor) -> Tensor:
    """The part of `tensor` that is in this process, as a view of its memory: all of it, unless it is a DTensor."""
    return tensor.to_local().detach() if is_shard(tensor) else tensor.detach()  # type: ignore[attr-defined]


def is_dense(tensor: Tensor) -> bool:
    """Whether it is an ordinary strided tensor."""
    opaque = tensor.is_quantized or tensor.is_nested or is_traceable_wrapper_subclass(tensor)
    return tensor.layout == torch.strided and not opaque


def role_of(tensor: Tensor) -> Role:
    """The role of a tensor outside the buckets, judged by its layout and dtype."""
    if not is_dense(tensor):
        return Role.OWN
    if tensor.dtype in NUMBERS:
        return Role.AVERAGED
    return Role.LARGEST if tensor.dtype in COUNTERS else Role.OWN


def roles(model: nn.Module, trained: Collection[str]) -> dict[str, Role]:
    """Name → role, of all parameters and buffers of `model` as they are at present.

    Args:
        trained: names of the parameters in buckets.
    """
    found = {name: Role.TRAINED if name in trained else role_of(held(p)) for name, p in model.named_parameters()}
    found |= {name: role_of(held(b)) for name, b in model.named_buffers()}
    for path, module in model.named_modules():
        if isinstance(module, NormBase):
            for leaf in ("running_mean", "running_var"):
                name = f"{path}.{leaf}" if path else leaf
                if found.get(name) is Role.AVERAGED:
                    found[name] = Role.STATISTIC
    return found


def once(tensor: Tensor) -> Tensor:
    """A writable view of `tensor` in which expanded (stride 0) dimensions have size 1."""
    x = held(tensor)
    for dim, (size, stride) in enumerate(zip(x.shape, x.stride(), strict=True)):
        if stride == 0 and size > 1:
            x = x.narrow(dim, 0, 1)
    return x


def pieces(tensor: Tensor, name: str = "a tensor of the model") -> list[Tensor]:
    """Writable views of the dense tensors that make up `tensor`, such as a sparse tensor's indices and values.

    Raises:
        UserError: its memory is not accessible.
    """
    tensor = held(tensor)
    if is_traceable_wrapper_subclass(tensor):
        names, _ = tensor.__tensor_flatten__()  # type: ignore[attr-defined]
        inner = [getattr(tensor, each) for each in names]
        return [piece for each in inner if isinstance(each, Tensor) for piece in pieces(each, name)]
    if tensor.layout == torch.sparse_coo:
        return [sparse_indices(tensor), once(sparse_values(tensor))]
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [tensor.crow_indices(), tensor.col_indices(), once(tensor.values())]
    if tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        return [tensor.ccol_indices(), tensor.row_indices(), once(tensor.values())]
    if not is_dense(tensor):
        kind = "quantised" if tensor.is_quantized else "nested" if tensor.is_nested else str(tensor.layout)
        hint = "keep it as a plain attribute of the module, or as a dense tensor"
        raise UserError(f"{name} is {kind}, which cannot be sent to other processes", hint=hint)
    return [once(tensor)]


@torch.no_grad()
def fill(tensor: Tensor, values: Tensor) -> None:
    """Copy `values` into a dense `tensor` of the same shape, which may be expanded."""
    into = once(tensor)
    into.copy_(values[tuple(map(slice, into.shape))])


def plain(tensor: Tensor) -> Tensor:
    """`tensor` with lazy conjugation and negation resolved, so that its memory shows its values."""
    return tensor.detach().resolve_conj().resolve_neg()


def real(tensor: Tensor) -> Tensor:
    """The values of `tensor`; of a complex one its real and imaginary parts."""
    x = plain(tensor)
    return torch.view_as_real(x) if x.is_complex() else x


@torch.no_grad()
def write_real(tensor: Tensor, values: Tensor) -> None:
    """The inverse of `real`; `values` may have any memory format and real dtype."""
    tensor.copy_(torch.view_as_complex(values.contiguous()) if tensor.is_complex() else values)


def byte_view(tensor: Tensor) -> Tensor:
    """The memory of a contiguous tensor as a vector of bytes.

    One element counts as contiguous whatever its stride, which ``reshape`` would keep and a view of bytes refuses.
    """
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def to_bytes(tensor: Tensor) -> Tensor:
    """A copy of a dense tensor's values as a vector of bytes, whatever its dtype and memory format."""
    return byte_view(plain(tensor).contiguous()).clone()


@torch.no_grad()
def write_bytes(tensor: Tensor, raw: Tensor) -> None:
    """The inverse of `to_bytes`."""
    tensor.copy_(raw.to(tensor.device).view(tensor.dtype).reshape(tensor.shape))


def sketch(tensor: Tensor) -> str:
    """``~PROJECTION±TOLERANCE``: tensors that differ only by rounding, as one seed's do on different processors, have
    projections within the tolerance. Empty for what is not an array of floating-point numbers."""
    if role_of(tensor) is not Role.AVERAGED:
        return ""
    projection = square = 0.0
    values = real(once(tensor)).reshape(-1)
    signs = _signs(min(max(len(values), 1), _SKETCH_PERIOD))
    for chunk in values.split(_SKETCH_PERIOD):
        x = chunk.cpu().double().nan_to_num(0.0, 0.0, 0.0)
        projection, square = projection + float(x @ signs[: len(x)]), square + float(x @ x)
    tolerance = max(ROUNDING, torch.finfo(tensor.dtype).eps / 4) * math.sqrt(square)
    return f"~{projection:.9g}±{tolerance:.2g}" if math.isfinite(tolerance) else ""


def _signs(count: int) -> Tensor:
    """The first `count` of a pseudo-random sequence of ±1 that is the same on every machine."""
    raw = torch.frombuffer(bytearray(hashlib.shake_128(b"sketch").digest(count)), dtype=torch.uint8)
    return (raw & 1).double() * 2 - 1


def mark_base_weight(tensor: Tensor) -> None:
    """Mark `tensor` as a frozen base weight: it is loaded from the job's files, never trained or checkpointed."""
    tensor.requires_grad_(False)
    tensor.shoal_given = True  # type: ignore[attr-defined]


def is_base_weight(tensor: Tensor) -> bool:
    return getattr(tensor, "shoal_given", False)


@contextmanager
def replaced_data(pairs: Sequence[tuple[Tensor, Tensor]]) -> Iterator[None]:
    """A context in which the first tensor of each pair has the memory, the dtype and the device of the second."""
    originals = [tensor.data for tensor, _ in pairs]
    try:
        for tensor, replacement in pairs:
            tensor.data = replacement
        yield
    finally:
        for (tensor, _), original in zip(pairs, originals, strict=True):
            tensor.data = original


def stand_in(like: Tensor, device: torch.device) -> Tensor:
    """A stand-in for another stage's parameter: its shape and dtype over one element of memory, NaN if possible."""
    one = torch.full((), torch.nan if like.is_floating_point() else 0, dtype=like.dtype, device=device)
    made = one.expand(like.shape)
    made.shoal_stand_in = True  # type: ignore[attr-defined]
    return made


def is_stand_in(value: object) -> bool:
    return isinstance(value, Tensor) and hasattr(value, "shoal_stand_in")


def mark_derived(tensor: Tensor, source: Tensor) -> None:
    """Declare that `tensor` is a cache, which any layer that reads it would make from `source` if it were missing."""
    tensor.shoal_source = weakref.ref(source)  # type: ignore[attr-defined]


def source_of(tensor: Tensor) -> Tensor | None:
    """The source given to `mark_derived`, if any."""
    reference = getattr(tensor, "shoal_source", None)
    return None if reference is None else reference()
