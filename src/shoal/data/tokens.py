"""Token files: written once, then memory-mapped, so that all workers on a machine share their pages.

A file holds the training tokens, the held-out tokens, a JSON footer, the footer's length and a magic string. It is
written atomically (temporary file, sync, rename), so concurrent writers are safe and existing readers keep their copy.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import numpy as np
from numpy.typing import NDArray

from shoal.utils.cache import cache_folder as cache_folder
from shoal.utils.files import writing

MAGIC = b"shoaltok"
_TAIL = struct.Struct("<Q8s")
"""The footer's length and the magic word."""


class Writer[T](Protocol):
    """Converts pieces of a document to ids, as a tokenizer does with bytes. `begin` and `end` frame a document."""

    vocab: int
    begin: tuple[int, ...]
    end: tuple[int, ...]

    def pieces(self, document: T) -> Iterator[NDArray[Any]]: ...


@dataclass
class Verbatim:
    """A `Writer` of arrays that hold ids already."""

    vocab: int
    begin: tuple[int, ...] = ()
    end: tuple[int, ...] = ()

    def pieces(self, document: NDArray[Any]) -> Iterator[NDArray[Any]]:
        yield document


@dataclass(frozen=True, slots=True, kw_only=True)
class Tokens:
    """Read-only, memory-mapped tokens. `digest` is a hash of the tokens alone, `largest` the largest id, and `about`
    the writer's metadata."""

    path: Path
    train: NDArray[Any]
    held_out: NDArray[Any]
    digest: str
    largest: int
    about: Mapping[str, Any]


def read(path: Path) -> Tokens | None:
    """Map a token file; None if it is missing, truncated or invalid."""
    try:
        return parse(np.memmap(path, np.uint8, "r"), path)
    except OSError, ValueError:
        return None


def parse(whole: NDArray[np.uint8], path: Path) -> Tokens | None:
    """The tokens in the bytes of a token file; None if they are truncated or invalid."""
    try:
        length, magic = _TAIL.unpack(whole[-_TAIL.size :].tobytes())
        end = len(whole) - _TAIL.size - length
        if magic != MAGIC or end < 0:
            return None
        footer = json.loads(whole[end : -_TAIL.size].tobytes())
        if footer["dtype"] not in [dtype_for(vocab).str for vocab in (1 << 8, 1 << 16, 1 << 32)]:
            return None
        tokens, train = whole[:end].view(footer["dtype"]), footer["train"]
        if len(tokens) != train + footer["held_out"]:
            return None
        footer = {key: footer[key] for key in ("digest", "largest", "about")}
        return Tokens(path=path, train=tokens[:train], held_out=tokens[train:], **footer)
    except ValueError, KeyError, TypeError, RecursionError, struct.error:
        return None


def is_intact(found: Tokens) -> bool:
    """Whether the tokens have the digest that their footer states."""
    digest = hashlib.sha256(found.train.tobytes())
    digest.update(found.held_out.tobytes())
    return digest.hexdigest()[:16] == found.digest


def write[T](
    path: Path,
    train: Iterable[Iterable[T]],
    held_out: Iterable[Iterable[T]],
    writer: Writer[T],
    about: Mapping[str, Any] | Callable[[], Mapping[str, Any]] | None = None,
    *,
    marks: int = 1,
) -> None:
    """Tokenize documents into a token file at `path`, with one piece of a document in memory at a time.

    Args:
        about: metadata for the footer, or a function that returns it once the tokens are written.
        marks: n if `writer` encodes a mark k < n in each token, as id + k·vocab.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with writing(path, durable=True) as aside, aside.open("wb") as file:
        _write_all(file, (train, held_out), writer, marks, about or {})


def dtype_for(vocab: int) -> np.dtype[Any]:
    """The smallest unsigned type that holds ids below `vocab`."""
    return np.dtype("u1" if vocab <= 1 << 8 else "<u2" if vocab <= 1 << 16 else "<u4")


def _write_all[T](
    file: BinaryIO,
    rows: Iterable[Iterable[Iterable[T]]],
    writer: Writer[T],
    marks: int,
    about: Mapping[str, Any] | Callable[[], Mapping[str, Any]],
) -> None:
    dtype, digest, counts = dtype_for(writer.vocab * marks), hashlib.sha256(), []
    begin, end, largest = np.array(writer.begin, dtype), np.array(writer.end, dtype), 0
    for documents in rows:
        count = 0
        for document in documents:
            for piece in chain((begin,), chain.from_iterable(map(writer.pieces, document)), (end,)):
                data = piece.astype(dtype, copy=False).tobytes()
                file.write(data)
                digest.update(data)
                count += len(piece)
                largest = max(largest, int((piece if marks == 1 else piece % writer.vocab).max(initial=0)))
        counts.append(count)
    sizes = {"train": counts[0], "held_out": counts[1]}
    found = {"digest": digest.hexdigest()[:16], "largest": largest, "about": about() if callable(about) else about}
    footer = {"dtype": dtype.str, **sizes, **found}
    text = json.dumps(footer).encode()
    file.write(text + _TAIL.pack(len(text), MAGIC))


def split_after(ids: NDArray[Any], end: int) -> list[NDArray[Any]]:
    """The documents in `ids`, each up to and including the id `end`. The last one may lack it."""
    return [each for each in np.split(ids, np.flatnonzero(ids == end) + 1) if len(each)]


def key_of(files: Sequence[Path], *parts: object) -> str:
    """The cache key of `files`: a hash of their paths, sizes and modification times, and of `parts`."""
    h = hashlib.sha256(repr(parts).encode())
    for file in files:
        stat = file.stat()
        h.update(f"\0{file}\0{stat.st_size}\0{stat.st_mtime_ns}".encode(errors="surrogateescape"))
    return h.hexdigest()[:24]
