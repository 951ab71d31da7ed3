"""What each tensor of a model is to Shoal, and the memory behind it.

Blocks hold what is trained. Everything else that a model consists of is looked at here, in one way for the mean model,
the drift, checkpoints and the values that all processes begin with.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection
from enum import Enum, auto

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from shoal.errors import UserError

NUMBERS = frozenset(
    {torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex128, torch.complex64, torch.complex32}
)
"""Dtypes in which a mean can be written. Narrower ones encode something that was quantised."""
COUNTERS = frozenset(
    {torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64}
    | {torch.uint16, torch.uint32, torch.uint64}
)
_SKETCH_PERIOD = 65521  # a prime, so that the signs do not repeat with the rows of a matrix
ROUNDING = 2e-5
"""Share of a float32 tensor's norm by which initialisation may differ between processors."""


class Role(Enum):
    """What becomes of a tensor in the mean of several workers' models."""

    TRAINED = auto()
    """It is in a block, whose mixing knows. Counted in the drift."""
    AVERAGED = auto()
    """The mean of all. Counted in the drift where workers hold unlike ones."""
    STATISTIC = auto()
    """Likewise, but not counted: it is of each worker's own data, as a batch norm's running mean."""
    LARGEST = auto()
    """The largest of all: a counter, or a flag."""
    OWN = auto()
    """Each worker's own is left alone: sparse, quantised, or narrower than 16 bits."""


def is_shard(tensor: Tensor) -> bool:
    """Is it a DTensor, of which this process may hold a part only?"""
    return hasattr(tensor, "to_local")


def held(tensor: Tensor) -> Tensor:
    """The part of `tensor` that is in this process, as a view of its memory: all of it, unless it is a DTensor."""
    return tensor.to_local().detach() if is_shard(tensor) else tensor.detach()  # type: ignore[attr-defined]


def is_dense(tensor: Tensor) -> bool:
    """Is it a plain array of numbers?"""
    opaque = tensor.is_quantized or tensor.is_nested or is_traceable_wrapper_subclass(tensor)
    return tensor.layout == torch.strided and not opaque


def role_of(tensor: Tensor) -> Role:
    """The role of a tensor in no block, as far as the tensor itself tells."""
    if not is_dense(tensor):
        return Role.OWN
    if tensor.dtype in NUMBERS:
        return Role.AVERAGED
    return Role.LARGEST if tensor.dtype in COUNTERS else Role.OWN


def roles(model: nn.Module, trained: Collection[str]) -> dict[str, Role]:
    """Name → role, of all parameters and buffers of `model` as they are at present.

    Args:
        trained: names of the parameters in blocks.
    """
    found = {name: Role.TRAINED if name in trained else role_of(held(p)) for name, p in model.named_parameters()}
    found |= {name: role_of(held(b)) for name, b in model.named_buffers()}
    for path, module in model.named_modules():
        if isinstance(module, _NormBase):
            for leaf in ("running_mean", "running_var"):
                name = f"{path}.{leaf}" if path else leaf
                if found.get(name) is Role.AVERAGED:
                    found[name] = Role.STATISTIC
    return found


def once(tensor: Tensor) -> Tensor:
    """`tensor`; of one that repeats elements (``expand``) a view in which each is there once, which can be written."""
    x = held(tensor)
    for dim, (size, stride) in enumerate(zip(x.shape, x.stride(), strict=True)):
        if stride == 0 and size > 1:
            x = x.narrow(dim, 0, 1)
    return x


def pieces(tensor: Tensor, name: str = "a tensor of the model") -> list[Tensor]:
    """Views of all dense tensors that `tensor` consists of, to be read and written: of a sparse one its indices and
    values.

    Raises:
        UserError: they cannot be seen.
    """
    tensor = held(tensor)
    if is_traceable_wrapper_subclass(tensor):
        names, _ = tensor.__tensor_flatten__()  # type: ignore[attr-defined]
        inner = [getattr(tensor, each) for each in names]
        return [piece for each in inner if isinstance(each, Tensor) for piece in pieces(each, name)]
    if tensor.layout == torch.sparse_coo:
        return [tensor._indices(), once(tensor._values())]
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return [tensor.crow_indices(), tensor.col_indices(), once(tensor.values())]
    if tensor.layout in (torch.sparse_csc, torch.sparse_bsc):
        return [tensor.ccol_indices(), tensor.row_indices(), once(tensor.values())]
    if not is_dense(tensor):
        kind = "quantised" if tensor.is_quantized else "nested" if tensor.is_nested else str(tensor.layout)
        hint = "keep it as a plain attribute of the module, or as a dense tensor"
        raise UserError(f"{name} is {kind}, which cannot be given to other processes", hint=hint)
    return [once(tensor)]


@torch.no_grad()
def fill(tensor: Tensor, values: Tensor) -> None:
    """A dense `tensor` takes `values`, of its shape, also if it repeats elements."""
    into = once(tensor)
    into.copy_(values[tuple(map(slice, into.shape))])


def plain(tensor: Tensor) -> Tensor:
    """`tensor` with nothing put off: torch conjugates and changes signs lazily, which memory does not show."""
    return tensor.detach().resolve_conj().resolve_neg()


def real(tensor: Tensor) -> Tensor:
    """The values of `tensor`; of a complex one its real and imaginary parts."""
    x = plain(tensor)
    return torch.view_as_real(x) if x.is_complex() else x


@torch.no_grad()
def write_real(tensor: Tensor, values: Tensor) -> None:
    """`tensor` takes what `real` gave, in any order of elements' memory and in any dtype of reals."""
    tensor.copy_(torch.view_as_complex(values.contiguous()) if tensor.is_complex() else values)


def to_bytes(tensor: Tensor) -> Tensor:
    """A copy of a dense tensor's values as a vector of bytes, whatever its dtype and memory format."""
    return plain(tensor).contiguous().reshape(-1).view(torch.uint8).clone()


@torch.no_grad()
def write_bytes(tensor: Tensor, raw: Tensor) -> None:
    """`tensor` takes the values that `to_bytes` gave."""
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
        x = chunk.to("cpu", torch.float64).nan_to_num(0.0, 0.0, 0.0)
        projection, square = projection + float(x @ signs[: len(x)]), square + float(x @ x)
    tolerance = max(ROUNDING, torch.finfo(tensor.dtype).eps / 4) * math.sqrt(square)
    return f"~{projection:.9g}±{tolerance:.2g}" if math.isfinite(tolerance) else ""


def _signs(count: int) -> Tensor:
    """The first `count` of a pseudo-random sequence of ±1 that is the same on every machine."""
    raw = torch.frombuffer(bytearray(hashlib.shake_128(b"sketch").digest(count)), dtype=torch.uint8)
    return (raw & 1).double() * 2 - 1


def give(tensor: Tensor) -> None:
    """`tensor` stays as the job's own files have it: nobody trains it, and no checkpoint keeps it."""
    tensor.requires_grad_(False)
    tensor.shoal_given = True  # type: ignore[attr-defined]


def is_given(tensor: Tensor) -> bool:
    return getattr(tensor, "shoal_given", False)


def stand_in(like: Tensor, device: torch.device) -> Tensor:
    """For a parameter of another stage: its shape and dtype with one element of memory, NaN where the dtype has it."""
    one = torch.full((), torch.nan if like.is_floating_point() else 0, dtype=like.dtype, device=device)
    made = one.expand(like.shape)
    made.shoal_stand_in = True  # type: ignore[attr-defined]
    return made


def is_stand_in(value: object) -> bool:
    return isinstance(value, Tensor) and hasattr(value, "shoal_stand_in")
