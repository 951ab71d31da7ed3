"""Files that are downloaded in hashed pieces, and may be used while only some pieces are present.

An incomplete ``NAME`` is stored as the sparse file ``NAME.part``, so no other program mistakes its holes for zeros.
``NAME.pieces`` has one byte per piece, which is set after the piece is on the disk. With the last piece the file gets
its real name. Several processes may write to one file.
"""

from __future__ import annotations

import base64
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedReader
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field

from shoal.errors import UserError
from shoal.utils import system
from shoal.utils.files import writing
from shoal.utils.text import size as spoken

PIECE_BYTES = 256 * 1024
"""A piece takes 20 ms at 100 Mbit/s, which bounds how long it delays a training message."""
RESERVE_BYTES = 1e9
"""Disk space that a download leaves free. A smaller download leaves as much as its own size."""
_HASH_BYTES = 32


class Absent(OSError):
    """The requested bytes have not been downloaded."""


class Artifact(BaseModel):
    """A file's size, and the concatenated SHA-256 hashes of its pieces in base64."""

    model_config = ConfigDict(strict=True, frozen=True)
    size: Annotated[int, Field(ge=0)]
    pieces: str

    @classmethod
    def of(cls, content: bytes | Path) -> Artifact:
        """Hash a file, or some bytes."""
        hashes, size = bytearray(), 0
        for piece in pieces_of(content):
            hashes += hashlib.sha256(piece).digest()
            size += len(piece)
        return cls(size=size, pieces=base64.b64encode(hashes).decode())

    @property
    def hashes(self) -> list[bytes]:
        """The hash of each piece. Raises `ValueError` if their number does not fit `size`."""
        joined = base64.b64decode(self.pieces, validate=True)
        hashes = [joined[at : at + _HASH_BYTES] for at in range(0, len(joined), _HASH_BYTES)]
        if len(joined) % _HASH_BYTES or len(hashes) != len(covering(0, self.size)):
            raise ValueError(f"{len(joined)} bytes of hashes for a file of {self.size} bytes")
        return hashes

    @property
    def name(self) -> str:
        return hashlib.sha256(base64.b64decode(self.pieces)).hexdigest()

    def bytes_of(self, number: int) -> int:
        """The length of a piece; the last one may be short."""
        return min(PIECE_BYTES, self.size - number * PIECE_BYTES)


def pieces_of(content: bytes | Path) -> Iterator[bytes]:
    if isinstance(content, bytes):
        yield from (content[at : at + PIECE_BYTES] for at in range(0, len(content), PIECE_BYTES))
        return
    with content.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece


def covering(start: int, stop: int) -> range:
    """The numbers of the pieces that hold these bytes."""
    return range(start // PIECE_BYTES, -(-stop // PIECE_BYTES)) if stop > start else range(0)


def is_partial(path: Path) -> bool:
    return _record(path).is_file() and _part(path).is_file() and not path.is_file()


def exists(path: Path) -> bool:
    """Whether `path` is present in whole or in part."""
    return is_partial(path) or path.is_file()


def absent(path: Path, size: int) -> set[int]:
    """The pieces of a file of `size` bytes that are not here."""
    held = b""
    with suppress(FileNotFoundError):
        held = _record(path).read_bytes() if _part(path).is_file() else b""
    return set() if path.is_file() else {n for n in covering(0, size) if held[n : n + 1] != b"\1"}


def open_range(path: Path, start: int, stop: int) -> BufferedReader:
    """The whole or partial file, positioned at `start`, for reading up to `stop`.

    Raises:
        Absent: some of these bytes have not been downloaded.
        OSError: the file cannot be opened.
    """
    content, wanted = None, covering(start, stop)
    if not path.exists():
        with suppress(FileNotFoundError), _record(path).open("rb") as record:  # it may be completed meanwhile
            record.seek(wanted.start)
            if b"\0" in record.read(len(wanted)):
                raise Absent(f"bytes {start:,} to {stop:,} of {path.name} have not been downloaded")
            content = _part(path).open("rb")
    content = content or path.open("rb")
    content.seek(start)
    return content


def link(source: Path, target: Path) -> None:
    """Hard-link the whole or partial file `source`, unless `target` is whole. Later pieces appear in both.

    Raises:
        OSError: they are on different file systems.
    """
    if target.is_file() or not exists(source):
        return
    if source.is_file():
        links = {target: source.resolve()}
    elif all(_record(source).read_bytes()):  # it was completed under its other name
        links = {target: _part(source)}
    else:
        links = {_record(target): _record(source), _part(target): _part(source)}
    for path, original in links.items():
        if not (path.exists() and path.samefile(original)):
            with writing(path) as temporary:
                os.link(original, temporary)
    if target.is_file():
        _part(target).unlink(missing_ok=True)
        _record(target).unlink(missing_ok=True)


def check_room(folder: Path, nbytes: float) -> None:
    """Raise a `UserError` if the disk of `folder` is too full for a download of `nbytes`."""
    free, reserve = shutil.disk_usage(folder).free, min(RESERVE_BYTES, nbytes)
    if nbytes + reserve > free:
        need = f"{spoken(nbytes)} for this run's files and a reserve of {spoken(reserve)}"
        hint = "free some space or set XDG_CACHE_HOME to a folder on another disk, then repeat `shoal join`"
        raise UserError(f"the disk has {spoken(free)} free and needs {need}", file=str(folder), hint=hint)


class Writer:
    """Adds pieces, which the caller has verified, to a partial file. They count after the next `commit`."""

    def __init__(self, path: Path, size: int) -> None:
        self._path, self._written = path, list[int]()
        with system.locked(self._path.parent, wait=True):
            if not exists(path):
                _record(path).write_bytes(bytes(len(covering(0, size))))
                system.sync(_record(path))  # before the sparse file exists, which an old record must never describe
                with _part(path).open("wb") as content:
                    content.truncate(size)

    def put(self, number: int, piece: bytes | memoryview) -> None:
        try:
            with _part(self._path).open("r+b") as content:
                content.seek(number * PIECE_BYTES)
                content.write(piece)
        except FileNotFoundError:
            if not self._path.is_file():  # else another process has completed it
                raise
        self._written.append(number)

    def commit(self) -> None:
        """Make the pieces durable, then record them. Blocks on the disk; may run in a thread beside `put`."""
        with system.locked(self._path.parent, wait=True):
            numbers = [self._written.pop() for _ in range(len(self._written))]
            if not numbers or self._path.is_file():
                return
            system.sync(_part(self._path))
            with _record(self._path).open("r+b") as record:
                held = bytearray(record.read())
                for number in numbers:
                    held[number] = 1
                record.seek(0)
                record.write(held)
            system.sync(_record(self._path))
            if all(held):
                system.rename(_part(self._path), self._path)
                _record(self._path).unlink()


def _part(path: Path) -> Path:
    return path.with_name(f"{path.name}.part")


def _record(path: Path) -> Path:
    return path.with_name(f"{path.name}.pieces")
