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
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from shoal.errors import UserError
from shoal.utils.installation import install_command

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
        UserError: it is damaged, exceeds the maximum compression ratio, or needs a library that is not installed.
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
    except ImportError as error:
        hint = f"{install_command('parquet')}, or unpack it: unzstd FILE"
        raise UserError(f"{name} needs the pyarrow library", key="data.files", hint=hint) from error
    except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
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
        self._most = max(LEAST_BYTES, MOST_GROWTH * size)

    def readable(self) -> bool:
        return True

    def readinto(self, into: memoryview) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        data = self._inner.read(len(into))
        into[: len(data)] = data
        self._so_far += len(data)
        if self._so_far > self._most:
            problem = f"{self._name} unpacks to more than {MOST_GROWTH} times its size, implausible for text"
            raise UserError(problem, key="data.files", hint="if the file is correct, unpack it first")
        return len(data)


def _damaged(name: str) -> UserError:
    return UserError(f"{name} is damaged or truncated", key="data.files", hint="is the file complete?")


def _zstd(file: BinaryIO) -> Any:
    import pyarrow

    return pyarrow.CompressedInputStream(file, "zstd")


_KINDS: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\0": lzma.LZMAFile,
    b"\x28\xb5\x2f\xfd": _zstd,
}
