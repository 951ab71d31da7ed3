"""Locates tensors in checkpoint files, and reads or writes them one at a time.

Files are read into ordinary memory and never mapped: the libraries' private mappings count as a process's own memory,
and the pages that were touched stay resident. Reading bytes that a partial file (`shoal.hub.pieces`) lacks fails.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from io import BufferedReader
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from shoal.devices.torch_private import checkpoint_offset, load_without_values
from shoal.errors import UserError
from shoal.hub import pieces
from shoal.models import partial
from shoal.tensors import placeholders
from shoal.tensors.storage import plain
from shoal.utils.files import writing

DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "BOOL": torch.bool,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "U8": torch.uint8,
    "C64": torch.complex64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.float8_e8m0fnu,
    "F8_E4M3FNUZ": torch.float8_e4m3fnuz,
    "F8_E5M2FNUZ": torch.float8_e5m2fnuz,
}
"""Dtypes by their names in a safetensors header."""
SLICE = 1 << 21
"""Elements that are converted or compared at a time."""
SAMPLE, SAMPLES = 4096, 8
"""Bytes per sample and samples per tensor of a `digest`."""
SAFE_UNPICKLER = "2.10"
"""In earlier releases of torch, a crafted file can run code despite `weights_only` (CVE-2026-24747)."""
_LONGEST_HEADER = 100_000_000


@dataclass(frozen=True, slots=True)
class Stored:
    """A tensor in a file.

    Args:
        offset: of its first element, in bytes.
        stride: None if it is contiguous.
    """

    file: Path
    offset: int
    shape: torch.Size
    dtype: torch.dtype
    stride: tuple[int, ...] | None = None

    @property
    def extent(self) -> partial.Extent:
        return self.file.name, self.offset, self.offset + self._span * self.dtype.itemsize

    @property
    def _span(self) -> int:
        if self.stride is None:
            return self.shape.numel()
        return 1 + sum((size - 1) * step for size, step in zip(self.shape, self.stride, strict=True))

    def read(self, dtype: torch.dtype | None = None) -> Tensor:
        """Its values in new, contiguous memory.

        Raises:
            UserError: the file has gone or become shorter, or these values have not been downloaded.
        """
        if self.stride is None:
            return self.elements(0, self.shape.numel(), dtype).view(self.shape)
        return self.elements(0, self._span, dtype).as_strided(self.shape, self.stride).contiguous()

    def elements(self, start: int, stop: int, dtype: torch.dtype | None = None) -> Tensor:
        """Elements `start` to `stop` in the file's order, as a vector."""
        result = torch.empty(stop - start, dtype=dtype or self.dtype)
        first, last = (self.offset + at * self.dtype.itemsize for at in (start, stop))
        for reads in _recording:
            reads.extents.append((self.file.name, first, last))
        try:
            with pieces.open_range(self.file, first, last) as content:
                if result.dtype == self.dtype:
                    return _fill(result, content)
                buffer = torch.empty(min(SLICE, stop - start), dtype=self.dtype)
                for part in result.split(SLICE):
                    part.copy_(_fill(buffer[: len(part)], content))
        except pieces.Absent as error:
            hint = "copy the original file to this path, or use a member that has the whole model"
            problem = f"this machine holds only a part of the model: {error}"
            raise UserError(problem, file=str(self.file), hint=hint) from error
        except (OSError, EOFError) as error:
            hint = "do not move or overwrite it while a run uses it"
            raise UserError(f"the weights can no longer be read: {error}", file=str(self.file), hint=hint) from error
        return result


@dataclass(frozen=True, slots=True, eq=False)
class Computed:
    """A tensor that `compute` makes from the values of `parts`, such as codes and their scales."""

    parts: tuple[Source, ...]
    compute: Callable[..., Tensor]
    shape: torch.Size
    dtype: torch.dtype


Source = Stored | Computed | Tensor
"""A tensor from files, or a tensor or placeholder in memory."""


def read(source: Source, dtype: torch.dtype | None = None) -> Tensor:
    """The values of `source` in new memory."""
    if isinstance(source, Stored):
        return source.read(dtype)
    if isinstance(source, Computed):
        return source.compute(*map(read, source.parts)).to(dtype or source.dtype)
    values = placeholders.values(source).to(dtype or source.dtype, copy=not placeholders.is_placeholder(source))
    return values.contiguous()


def equal(a: Source, b: Source) -> bool:
    """Whether they have the same shape and values."""
    if not (isinstance(a, Stored) and isinstance(b, Stored) and a.stride is b.stride is None):
        return torch.equal(read(a), read(b))
    key, known = repr(sorted([a.extent, b.extent])), partial.if_partial(a.file.parent)
    count, before = a.shape.numel(), [len(reads.extents) for reads in _recording]
    ranges = [(start, min(count, start + SLICE)) for start in range(0, count, SLICE)]
    if known is not None and key in known.equal:
        same = known.equal[key]
    else:
        same = a == b or (a.shape == b.shape and all(torch.equal(a.elements(*r), b.elements(*r)) for r in ranges))
    for reads, length in zip(_recording, before, strict=True):
        reads.equal[key] = same
        del reads.extents[length:]  # a copy that has the result need not read these bytes
    return same


@dataclass(slots=True)
class Reads:
    """What was read from files, and the results of `equal`."""

    extents: list[partial.Extent] = field(default_factory=list)
    equal: dict[str, bool] = field(default_factory=dict)


_recording: list[Reads] = []


@contextmanager
def recording() -> Iterator[Reads]:
    """Record the reads of all threads."""
    _recording.append(reads := Reads())
    try:
        yield reads
    finally:
        _recording.pop()


def extents_of(parameter: Tensor) -> list[partial.Extent]:
    """The byte ranges that a placeholder of a pretrained model reads; empty for any other tensor."""
    return [extent for source in placeholders.sources(parameter) for extent in extents_in(source)]


def extents_in(source: object) -> list[partial.Extent]:
    """The byte ranges that `source` reads."""
    parts = source.parts if isinstance(source, Computed) else (source,)
    return [part.extent for part in parts if isinstance(part, Stored)]


def index(file: Path) -> Any:
    """The content of a safetensors or ``torch.save`` file with a `Source` for each tensor; usually name → `Source`.

    Nothing in the file is executed.

    Raises:
        OSError: it cannot be opened.
        ValueError, RuntimeError, EOFError: it is damaged, or not a zip file.
        pickle.UnpicklingError: it holds objects other than tensors.
        UserError: this torch cannot read it safely.
    """
    if file.suffix == ".safetensors":
        return _safetensors_index(file)
    if torch.__version__ < SAFE_UNPICKLER:
        problem = f"torch {torch.__version__} cannot read such a file safely"
        raise UserError(problem, file=str(file), hint=f"use safetensors, or torch {SAFE_UNPICKLER} or newer")
    with file.open("rb") as opened:  # given a path, the library would hide why it cannot be opened
        is_archive = zipfile.is_zipfile(opened)
    if not is_archive:
        problem = f"{file.name} is damaged, or in the format of torch before 1.6, which cannot be read safely"
        raise ValueError(f"{problem}; save the weights as safetensors")

    def located(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: located(each) for name, each in value.items()}
        if not isinstance(value, Tensor):
            return value
        offset = checkpoint_offset(value) + value.storage_offset() * value.itemsize
        return Stored(file, int(offset), value.shape, value.dtype, None if value.is_contiguous() else value.stride())

    return located(load_without_values(file))


def _safetensors_index(file: Path) -> dict[str, Stored]:
    found = dict[str, Stored]()
    with pieces.open_range(file, 0, 8) as content:
        size, length = os.fstat(content.fileno()).st_size, int.from_bytes(content.read(8), "little")
    if length > min(size - 8, _LONGEST_HEADER):
        raise ValueError(f"{file.name} is not a safetensors file")
    with pieces.open_range(file, 8, 8 + length) as content:
        header = content.read(length)
    try:
        for name, entry in json.loads(header).items():
            if name == "__metadata__":
                continue
            (start, stop), shape, dtype = entry["data_offsets"], torch.Size(entry["shape"]), DTYPES[entry["dtype"]]
            if not 0 <= start <= stop <= size - 8 - length or stop - start != shape.numel() * dtype.itemsize:
                raise ValueError(f"{name} is incomplete")
            found[name] = Stored(file, 8 + length + start, shape, dtype)
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ValueError(f"{file.name} is damaged: {error}") from error
    return found


def digest(sources: Mapping[str, Source]) -> str:
    """Identifies a checkpoint by names, shapes and samples of each tensor, whatever its format and sharding."""
    result = hashlib.sha256()
    for name, source in sorted(sources.items()):
        result.update(f"{name} {tuple(source.shape)} {source.dtype}".encode())
        count, length = source.shape.numel(), SAMPLE // source.dtype.itemsize
        flat = source if isinstance(source, Stored) and source.stride is None else read(source).view(-1)
        for start in range(0, count, max(length, math.ceil(count / SAMPLES))):
            stop = min(count, start + length)
            result.update(_bytes(flat.elements(start, stop) if isinstance(flat, Stored) else flat[start:stop]))
    return result.hexdigest()[:16]


def write(
    file: Path,
    tensors: Mapping[str, Any],
    values: Callable[[Any], Tensor],
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Write a safetensors file atomically, with one tensor in memory at a time.

    Args:
        tensors: by name, anything with a `shape` and a `dtype`.
        values: gives the values of one of them.
    """
    names, header, end = {dtype: name for name, dtype in DTYPES.items()}, dict[str, Any](), 0
    ordered = sorted(tensors.items(), key=lambda item: -item[1].dtype.itemsize)  # so that all are aligned
    for name, tensor in ordered:
        start, end = end, end + nbytes([tensor])
        header[name] = {"dtype": names[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [start, end]}
    text = json.dumps({"__metadata__": {"format": "pt", **(metadata or {})}, **header}).encode()
    text += b" " * (-len(text) % 8)
    with writing(file, durable=True) as aside, aside.open("wb") as content:
        content.write(len(text).to_bytes(8, "little") + text)
        for _, tensor in ordered:
            content.write(_bytes(plain(values(tensor)).to("cpu", tensor.dtype).contiguous()))


def nbytes(tensors: Iterable[Any]) -> int:
    """The total size of things with a `shape` and a `dtype`."""
    return sum(tensor.shape.numel() * tensor.dtype.itemsize for tensor in tensors)


def _bytes(tensor: Tensor) -> memoryview:
    return tensor.view(-1).view(torch.uint8).numpy().data if tensor.numel() else memoryview(bytearray())


def _fill(tensor: Tensor, content: BufferedReader) -> Tensor:
    if content.readinto(_bytes(tensor)) != tensor.nbytes:
        raise EOFError("the file ends early")
    return tensor
