"""Compressed files, read as what is in them. What a file is, its first bytes say.

Nothing is unpacked to disk. What grows beyond all measure, as no text does, is refused.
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

ENDINGS = (".gz", ".bz2", ".xz", ".zst")
"""Of their names, behind what they would have without."""
LEAST_BYTES = 1 << 28
MOST_GROWTH = 250
"""A file of more than `LEAST_BYTES` is at most so many times larger than it was compressed; texts grow tenfold."""


def plain_name(path: Path) -> Path:
    """``a.jsonl.gz`` → ``a.jsonl``."""
    return path.with_suffix("") if path.suffix.lower() in ENDINGS else path


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """The file, or what is in it if it is compressed.

    Raises:
        UserError: that is damaged, or grows beyond measure, or its kind needs a library that is not here.
    """
    with path.open("rb") as file:
        head = file.read(6)
        file.seek(0)
        unpack = next((unpack for mark, unpack in _KINDS.items() if head.startswith(mark)), None)
        if unpack is None:
            yield file
            return
        try:
            yield io.BufferedReader(_Growing(unpack(file), path))
        except (EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile) as error:
            raise _damaged(path) from error
        except OSError as error:
            if error.errno is not None:
                raise
            raise _damaged(path) from error


class _Growing(io.RawIOBase):
    """What `inner` unpacks of the file `path`, up to a limit."""

    def __init__(self, inner: Any, path: Path) -> None:
        self._inner, self._path, self._so_far = inner, path, 0
        self._most = max(LEAST_BYTES, MOST_GROWTH * path.stat().st_size)

    def readable(self) -> bool:
        return True

    def readinto(self, into: memoryview) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        data = self._inner.read(len(into))
        into[: len(data)] = data
        self._so_far += len(data)
        if self._so_far > self._most:
            problem = f"{self._path.name} unpacks to more than {MOST_GROWTH} times its size, as no text does"
            raise UserError(problem, key="data.files", hint="unpack it yourself, if it is right")
        return len(data)


def _damaged(path: Path) -> UserError:
    return UserError(f"{path.name} is damaged, or cut off", key="data.files", hint="is the file whole?")


def _zstd(file: BinaryIO) -> Any:
    try:
        import pyarrow
    except ImportError as error:
        hint = "pip install 'shoal[parquet]', or unpack it: unzstd FILE"
        raise UserError(f"{file.name} needs the pyarrow library", key="data.files", hint=hint) from error
    return pyarrow.CompressedInputStream(file, "zstd")


_KINDS: dict[bytes, Callable[[BinaryIO], Any]] = {
    b"\x1f\x8b": lambda file: gzip.GzipFile(fileobj=file),
    b"BZh": bz2.BZ2File,
    b"\xfd7zXZ\0": lzma.LZMAFile,
    b"\x28\xb5\x2f\xfd": _zstd,
}
