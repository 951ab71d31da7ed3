"""Files of ready token ids: the raw arrays of nanoGPT, Megatron and datatrove, llm.c's and NumPy's."""

from __future__ import annotations

import io
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import documents
from shoal.data.file_kinds import TOKEN_SUFFIXES, is_auxiliary
from shoal.errors import UserError

_HEAD_BYTES = 1 << 16
_HEADER = struct.Struct("<3i1012x")
"""llm.c's: a magic number, a version and the number of tokens."""
_MAGIC_NUMBERS = (20240520, 20240801)
_OTHER_FORMATS = (b"PK\x03\x04", b"\x80\x02\x8a\x0a", b"GGUF", b"\x7fELF")
"""The beginnings of torch's two formats, of llama.cpp's and of programs."""
_LARGEST_ID = 1 << 20
_INDEXES = (".idx", ".ds.index", ".ds.metadata", ".ds.loss")
"""The endings of the files in which Megatron and datatrove describe their arrays."""
_FEW_OTHERS = 2
_SMALL_SHARE = 0.02
"""So few other files with at most this share of the arrays' bytes only accompany them, as a script that made them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The `count` ids of the type `dtype` that begin at the byte `offset` of a file."""

    dtype: np.dtype[Any]
    offset: int
    count: int


def is_token_array(path: Path) -> bool:
    """Whether the file is meant to hold token ids. It may be damaged."""
    if path.suffix.lower() not in (*TOKEN_SUFFIXES, ".ds"):
        return False
    try:
        return layout_of(path) is not None
    except UserError:
        return True
    except OSError:
        return False


def is_index(path: Path) -> bool:
    return path.name.endswith(_INDEXES)


def arrays_among(paths: Sequence[Path]) -> list[Path]:
    """The arrays of token ids, if all other files only accompany them."""
    arrays = [*filter(is_token_array, paths)]
    others = [path for path in {*paths} - {*arrays} if not is_index(path) and not is_auxiliary(path)]
    if not arrays or len(others) > _FEW_OTHERS:
        return []
    array_bytes, other_bytes = (sum(path.stat().st_size for path in some) for some in (arrays, others))
    return arrays if other_bytes <= _SMALL_SHARE * array_bytes else []


def layout_of(path: Path) -> Layout | None:
    """None if the file holds something else, such as weights or text.

    Raises:
        UserError: it is incomplete, or only some of its tokens are to be learned.
        OSError: it cannot be read.
    """
    if (mask := path.with_name(f"{path.name}.loss")).exists():
        problem = f"{mask.name} marks the tokens to learn, and all of an array are learned"
        raise UserError(problem, key="data.files", hint="name the text, or move that file away to learn them all")
    size = path.stat().st_size
    with path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    if head.startswith(np.lib.format.MAGIC_PREFIX):
        layout = _numpy_layout(head, path)
    elif len(head) >= _HEADER.size and _HEADER.unpack_from(head)[0] in _MAGIC_NUMBERS:
        layout = _header_layout(head, size)
    elif not head or head.startswith(_OTHER_FORMATS) or documents.looks_like_text(path):
        return None
    else:
        dtype = _raw_type(head, size)
        layout = Layout(dtype=dtype, offset=0, count=size // dtype.itemsize)
    if layout is not None and layout.offset + layout.count * layout.dtype.itemsize != size:
        raise _incomplete(path)
    return layout


def read(path: Path, layout: Layout, start: int, stop: int) -> NDArray[Any]:
    """The ids from `start` to `stop`."""
    return np.fromfile(path, layout.dtype, stop - start, offset=layout.offset + start * layout.dtype.itemsize)


def _incomplete(path: Path) -> UserError:
    return UserError(f"{path.name} is not a whole array of tokens", key="data.files", hint="is the file complete?")


def _numpy_layout(head: bytes, path: Path) -> Layout | None:
    """The rows of a matrix follow each other."""
    file = io.BytesIO(head)
    try:
        is_first_version = np.lib.format.read_magic(file) == (1, 0)
        read_header = np.lib.format.read_array_header_1_0 if is_first_version else np.lib.format.read_array_header_2_0
        shape, is_by_column, dtype = read_header(file)
    except ValueError as error:
        raise _incomplete(path) from error
    if dtype.kind not in "iu" or len(shape) not in (1, 2):
        return None
    if is_by_column:
        hint = "save numpy.ascontiguousarray of it"
        raise UserError(f"{path.name} is stored column by column", key="data.files", hint=hint)
    return Layout(dtype=dtype, offset=file.tell(), count=int(np.prod(shape)))


def _header_layout(head: bytes, size: int) -> Layout:
    """Forks of llm.c keep a magic number and change the width, so that follows from the size."""
    count = _HEADER.unpack_from(head)[2]
    dtype = np.dtype("<u4" if size == _HEADER.size + 4 * count else "<u2")
    return Layout(dtype=dtype, offset=_HEADER.size, count=count)


def _raw_type(head: bytes, size: int) -> np.dtype[Any]:
    """The widest type in which all values are possible ids. Two narrower ids nearly always make a larger number."""
    for dtype in map(np.dtype, ("<u8", "<u4")):
        values = np.frombuffer(head, dtype, len(head) // dtype.itemsize)
        if size % dtype.itemsize == 0 and values.max() < _LARGEST_ID and not _are_pairs_of_small_ids(values):
            return dtype
    return np.dtype("<u2")


def _are_pairs_of_small_ids(values: NDArray[Any]) -> bool:
    """Whether the values are pairs of 16-bit ids from a vocabulary of a few symbols, as of DNA or arithmetic."""
    return bool(values.max() >> 16 and (values & 0xFFFF).max() < _LARGEST_ID >> 16)
