"""Streaming decompression of data files, whose format is detected from their magic bytes.

Nothing is unpacked to disk. Files with a compression ratio implausible for text are refused.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from shoal.errors import UserError

ENDINGS = (".gz", ".bz2", ".xz", ".zst")
"""File name suffixes of compressed files."""
LEAST_BYTES = 1 << 28
MOST_GROWTH = 250
"""Maximum compression ratio, enforced beyond `LEAST_BYTES` of output. Text compresses about tenfold."""


def plain_name(path: Path) -> Path:
    """``a.jsonl.gz`` → ``a.jsonl``."""
    return path.with_suffix("") if path.suffix.lower() in ENDINGS else path


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Open a file, decompressing it if necessary.

    Raises:
        UserError: it is damaged, or exceeds the maximum compression ratio.
    """
    with path.open("rb") as file, unpacked(file, path.name, path.stat().st_size) as stream:
        yield stream


@contextmanager
def unpacked(file: BinaryIO, name: str, size: int) -> Iterator[BinaryIO]:
    """As `opened`, for a seekable `file` of `size` bytes."""
    head = file.read(6)
    file.seek(0)
    unpack = next((unpack for mark, unpack in _KINDS.items() if head.startswith(mark)), None)
    if unpack is None:
        yield file
        return
    try:
        yield io.BufferedReader(_LimitedReader(unpack(file), name, size))
    except (EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError, gzip.BadGzipFile) as error:
        raise _damaged(name) from error
    except OSError as error:
        if error.errno is not None:
            raise
        raise _damaged(name) from error


class _LimitedReader(io.RawIOBase):
    """Reads the decompressor `inner`, and enforces the size limit for a file of `size` bytes."""

    def __init__(self, inner: Any, name: str, size: int) -> None:
        self._inner = inner
        self._name = name
        self._so_far = 0
        self._size = size

    def readable(self) -> bool:
        return True

    def readinto(self, into: memoryview) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        data = self._inner.read1(len(into))  # the beginning of a truncated file can still be read
        into[: len(data)] = data
        self._so_far += len(data)
        check_growth(self._name, self._size, self._so_far)
        return len(data)


def check_growth(name: str, size: int, unpacked_bytes: int) -> None:
    """Raise a `UserError` if a file of `size` bytes has exceeded the maximum compression ratio."""
    if unpacked_bytes > max(LEAST_BYTES, MOST_GROWTH * size):
        problem = f"{name} unpacks to more than {MOST_GROWTH} times its size, implausible for text"
        raise UserError(problem, key="data.files", hint="if the file is correct, save its text without compression")


def _damaged(name: str) -> UserError:
    return UserError(f"{name} is damaged or truncated", key="data.files", hint="is the file complete?")


_KINDS: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\0": lzma.LZMAFile,
    b"\x28\xb5\x2f\xfd": zstd.ZstdFile,
}
