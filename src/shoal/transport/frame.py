"""The wire format: a frame is a fixed prefix, a small JSON header and the raw bytes of its tensors. No pickle.

    prefix   magic "SHL1" · header bytes (uint32) · payload bytes (uint64), big-endian
    header   {"p": purpose, "t": [kind, step, part], "c": codec, "n": nbytes, "x": [[dtype, [size, ...]], ...]}
             and in an elastic run "m": the `Members.mark` under which the frame was sent
    payload  the tensors' elements, contiguous, in the order of the header, in the sender's byte order (little-endian)

All input is checked against `Limits` before memory is allocated for it, so a malformed frame costs at most
``limits.header_bytes + limits.payload_bytes`` and the sender's connection.
"""

from __future__ import annotations

import json
import math
import struct
import sys
from dataclasses import dataclass
from typing import Annotated, Any, Literal, cast

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from shoal.core.world import Payload, Tag
from shoal.tensors.storage import byte_view

if sys.byteorder != "little":
    raise ImportError("Shoal's frames carry tensors in little-endian byte order; this machine is big-endian")

Purpose = Literal["message", "alive", "bye", "abort", "ready", "go", "offer"]
"""``message`` carries protocol data. The others are control frames: heartbeat, normal exit, failure, the two steps of
agreeing on the order of Gloo's or NCCL's operations, and the header of a message whose tensors they carry."""

MAGIC = b"SHL1"
PREFIX = struct.Struct("!4sIQ")
_DTYPES: dict[str, torch.dtype] = {
    name: getattr(torch, name)
    for name in (
        *("float64", "float32", "float16", "bfloat16", "complex128", "complex64", "bool"),
        *("int64", "int32", "int16", "int8", "uint64", "uint32", "uint16", "uint8"),
        *("float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz"),
    )
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_Count = Annotated[int, Field(ge=0, lt=2**63)]


class Malformed(ValueError):
    """The bytes are not a valid frame, or exceed the limits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Upper bounds on what a receiver allocates for one frame."""

    header_bytes: int = 64 * 1024
    payload_bytes: int = 8 * 1024**3
    tensors: int = 1024
    dims: int = 16
    part_depth: int = 8


class _Header(BaseModel):
    """The header fields; see the module docstring."""

    model_config = ConfigDict(extra="forbid", strict=True)

    p: Purpose
    t: tuple[str, int, list[Any]]
    c: str
    m: _Count = 0
    n: _Count
    x: list[tuple[str, list[_Count]]]


LIMITS = Limits()
_NOTHING = Payload((), 0)


@dataclass(frozen=True, slots=True)
class Frame:
    """One unit on the wire. Tensors of `body` are in host memory."""

    tag: Tag
    body: Payload = _NOTHING
    purpose: Purpose = "message"
    mark: int = 0


def pack(frame: Frame, *, limits: Limits = LIMITS) -> tuple[bytes, list[Tensor]]:
    """The prefix and header of `frame`, and its tensors as flat byte vectors that share memory where they can.

    Raises:
        TypeError: the tag's part holds anything but ints, strings and tuples of them, or a tensor is sparse,
            quantised or not in host memory.
        ValueError: the frame exceeds `limits`.
    """
    tag, body = frame.tag, frame.body
    flat = [flat_bytes(tensor) for tensor in body.tensors]
    payload = sum(part.numel() for part in flat)
    fields = {
        "p": frame.purpose,
        "t": [tag.kind, tag.step, _listed(tag.part)],
        "c": body.codec,
        "n": body.nbytes,
        "x": [[_NAMES[tensor.dtype], list(tensor.shape)] for tensor in body.tensors],
        **({"m": frame.mark} if frame.mark else {}),
    }
    header = json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()
    if len(header) > limits.header_bytes or payload > limits.payload_bytes or len(flat) > limits.tensors:
        raise ValueError(
            f"{tag.kind!r} of {len(flat)} tensors, {payload} bytes and a header of {len(header)} bytes is more than "
            f"{limits.tensors} tensors, {limits.payload_bytes} bytes or a header of {limits.header_bytes} bytes"
        )
    return PREFIX.pack(MAGIC, len(header), payload) + header, flat


def described(tensor: Tensor) -> tuple[str, tuple[int, ...]]:
    """The name of the tensor's dtype, and its shape.

    Raises:
        TypeError: it is sparse or quantised.
    """
    if tensor.layout is not torch.strided or tensor.dtype not in _NAMES:
        raise TypeError(f"cannot send a {tensor.layout} tensor of {tensor.dtype}")
    return _NAMES[tensor.dtype], tuple(tensor.shape)


def dtype_of(name: str) -> torch.dtype:
    """The dtype that `described` names."""
    return _DTYPES[name]


def flat_bytes(tensor: Tensor) -> Tensor:
    """The elements of `tensor` as a vector of bytes; a view where it is contiguous, a copy otherwise."""
    if tensor.layout is not torch.strided or tensor.dtype not in _NAMES or tensor.device.type != "cpu":
        raise TypeError(f"cannot send a {tensor.layout} tensor of {tensor.dtype} on {tensor.device}")
    if tensor.is_conj() or tensor.is_neg() or not tensor.is_contiguous() or tensor.requires_grad:  # each costs a call
        tensor = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return byte_view(tensor)


def view(flat: Tensor) -> memoryview:
    """A writable view of a byte tensor's memory."""
    return memoryview(cast(Any, flat.numpy()))


def lengths(prefix: bytes | memoryview, *, limits: Limits = LIMITS) -> tuple[int, int]:
    """Bytes of the header and of the payload, from the prefix.

    Raises:
        Malformed: not a frame, or one too large.
    """
    magic, header, payload = PREFIX.unpack(prefix)
    if magic != MAGIC:
        raise Malformed(f"starts with {bytes(magic)!r}, not {MAGIC!r}")
    if header > limits.header_bytes or payload > limits.payload_bytes:
        raise Malformed(
            f"announces a header of {header} and a payload of {payload} bytes; at most {limits.header_bytes} and "
            f"{limits.payload_bytes} are taken"
        )
    return header, payload


def blank(header: bytes | memoryview, payload: int, *, pin: bool = False, limits: Limits = LIMITS) -> Frame:
    """The frame that `header` announces, with tensors allocated and not yet filled.

    Args:
        payload: bytes of the payload, from the prefix; the tensors' sizes must add up to it.
        pin: allocate page-locked memory, for asynchronous copies to a GPU.

    Raises:
        Malformed: the header is not what `pack` writes, or the sizes do not add up.
    """
    try:
        said = _Header.model_validate_json(bytes(header))
    except ValidationError as error:
        raise Malformed(f"header: {error.errors(include_input=False)[0]['msg']}") from None
    if len(said.x) > limits.tensors:
        raise Malformed(f"{len(said.x)} tensors; at most {limits.tensors} are taken")
    for name, shape in said.x:
        absurd = len(shape) > limits.dims or math.prod(size or 1 for size in shape) > limits.payload_bytes
        if name not in _DTYPES or absurd:
            raise Malformed(f"tensor of {name[:80]!r}, shape {str(shape)[:80]}")
    announced = sum(math.prod(shape) * _DTYPES[name].itemsize for name, shape in said.x)
    if announced != payload:
        raise Malformed(f"tensors of {announced} bytes in a payload of {payload}")
    kind, step, part = said.t
    tag = Tag(kind, step, _tupled(part, limits.part_depth))
    tensors = tuple(torch.empty(shape, dtype=_DTYPES[name], pin_memory=pin) for name, shape in said.x)
    return Frame(tag, Payload(tensors, said.n, said.c), said.p, said.m)


def check(frame: Frame) -> None:
    """Validate received values: a bool must be 0 or 1, or later computations are undefined.

    Raises:
        Malformed: a bool has another value.
    """
    for tensor in frame.body.tensors:
        if tensor.dtype is torch.bool and tensor.numel() and int(tensor.view(torch.uint8).max()) > 1:
            raise Malformed("a bool that is neither 0 nor 1")


def _listed(part: Any) -> Any:
    if isinstance(part, tuple):
        return [_listed(item) for item in part]
    if isinstance(part, str) or type(part) is int:
        return part
    raise TypeError(f"a tag's part holds ints, strings and tuples of them, not {part!r}")


def _tupled(part: Any, depth: int) -> Any:
    if isinstance(part, list):
        if depth == 0:
            raise Malformed("tag is nested too deeply")
        return tuple(_tupled(item, depth - 1) for item in part)
    if isinstance(part, str) or type(part) is int:
        return part
    raise Malformed(f"tag holds {part!r}")
