"""Serialises named tensors and scalars for another peer, without ever holding a second copy of all of them.

A packed state is the length of a JSON header in 8 bytes, that header, and each tensor's bytes. Tensors are aligned, so
the receiver uses them in place. Nothing is unpickled.
"""

from __future__ import annotations

import json
import math
import os
import tempfile
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from shoal.core.state.local_optimizer import Value
from shoal.models.weight_files import Stored
from shoal.tensors.storage import byte_view, plain
from shoal.utils import system

ALIGNMENT = 16
MEMORY_BYTES = 8 << 20
"""How much a `Spool` keeps in memory before it uses a file."""
READ_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Packed:
    """A serialised state. `segments` yields its `nbytes` as vectors of bytes; there are none in timing mode."""

    nbytes: int
    segments: Callable[[], Iterator[Tensor]]

    def read(self) -> Tensor:
        """A copy of all its bytes."""
        return Reader(self).read(self.nbytes)

    def in_memory(self) -> Packed:
        """A copy that later changes to the packed tensors do not affect."""
        return Packed(self.nbytes, partial(iter, (self.read(),)))


class Reader:
    """Reads a packed state from start to end, in pieces of any size."""

    def __init__(self, packed: Packed) -> None:
        self._segments = packed.segments()
        self._rest = torch.empty(0, dtype=torch.uint8)

    def read(self, nbytes: int) -> Tensor:
        """A copy of the next `nbytes`."""
        piece = torch.empty(nbytes, dtype=torch.uint8)
        start = 0
        while start < nbytes:
            if not len(self._rest):
                self._rest = next(self._segments)
            count = min(nbytes - start, len(self._rest))
            piece[start : start + count] = self._rest[:count]
            self._rest = self._rest[count:]
            start += count
        return piece


def pack(state: Mapping[str, Value | Stored]) -> Packed:
    """Serialise `state` lazily: its tensors must not change until the result has been read."""
    scalars = {key: value for key, value in state.items() if isinstance(value, int | float)}
    tensors = {key: value for key, value in state.items() if not isinstance(value, int | float)}
    layout = {key: [str(value.dtype).removeprefix("torch."), list(value.shape)] for key, value in tensors.items()}
    header = json.dumps({"tensors": layout, "scalars": scalars}, separators=(",", ":")).encode()
    header = len(header).to_bytes(8, "little") + header
    sizes = [value.shape.numel() * value.dtype.itemsize for value in tensors.values()]

    def segments() -> Iterator[Tensor]:
        yield torch.frombuffer(bytearray(header.ljust(_aligned(len(header)))), dtype=torch.uint8)
        for value, size in zip(tensors.values(), sizes, strict=True):
            if size:
                yield byte_view(value.read() if isinstance(value, Stored) else plain(value).cpu().contiguous())
            if size % ALIGNMENT:
                yield torch.zeros(-size % ALIGNMENT, dtype=torch.uint8)

    return Packed(sum(map(_aligned, [len(header), *sizes])), segments)


def unpack(raw: Tensor) -> dict[str, Value]:
    """The inverse of `pack`. The tensors are views of `raw`.

    Raises:
        ValueError: `raw` is not a packed state.
    """
    try:
        end = 8 + int.from_bytes(raw[:8].numpy().tobytes(), "little")
        header = json.loads(raw[8 : min(end, len(raw))].numpy().tobytes())
        state: dict[str, Value] = dict(header["scalars"])
        if not all(isinstance(value, int | float) for value in state.values()):
            raise ValueError("a scalar is not a number")
        for key, (name, shape) in header["tensors"].items():
            dtype = getattr(torch, name)
            start = _aligned(end)
            end = start + math.prod(shape) * dtype.itemsize
            state[key] = raw[start:end].view(dtype).view(shape)
        if _aligned(end) != len(raw):
            raise ValueError(f"{len(raw)} bytes, expected {_aligned(end)}")
    except (ValueError, TypeError, LookupError, AttributeError, RuntimeError) as error:
        raise ValueError(f"not readable ({error})") from error
    return state


def _aligned(nbytes: int) -> int:
    return nbytes + -nbytes % ALIGNMENT


class Spool:
    """Keeps copies of packed states: the first few in memory, the others in a file.

    The file has no name, so it disappears with the last copy, or with the process.

    Args:
        folder: where the file is; None: among the system's temporary files.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._descriptor: int | None = None
        self._memory_bytes = self._file_bytes = 0

    def keep(self, packed: Packed) -> Packed:
        """A copy that later changes to the packed tensors do not affect.

        Raises:
            OSError: the file cannot be written.
        """
        if self._memory_bytes + packed.nbytes <= MEMORY_BYTES:
            self._memory_bytes += packed.nbytes
            return packed.in_memory()
        descriptor = self._open()
        start = self._file_bytes
        for segment in packed.segments():
            rest = segment.numpy().data
            while rest:
                written = system.write_at(descriptor, rest[:READ_BYTES], self._file_bytes)
                self._file_bytes += written
                rest = rest[written:]
        return Packed(packed.nbytes, partial(self._segments, start, self._file_bytes))

    def keep_anyway(self, packed: Packed) -> Packed:
        """As `keep`, but in memory if the disk is full."""
        try:
            return self.keep(packed)
        except OSError:
            return packed.in_memory()

    def _open(self) -> int:
        if self._descriptor is None:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._descriptor)
        return self._descriptor

    def _segments(self, start: int, stop: int) -> Iterator[Tensor]:
        for offset in range(start, stop, READ_BYTES):
            raw = system.read_at(self._open(), min(READ_BYTES, stop - offset), offset)
            yield torch.frombuffer(bytearray(raw), dtype=torch.uint8)
