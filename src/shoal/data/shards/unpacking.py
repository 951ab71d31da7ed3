"""Copies in the cache of large files that can only be read from their start, such as compressed ones."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from shoal.data import compressed, tokens
from shoal.data.tokenizer import CHUNK
from shoal.utils import cache, progress
from shoal.utils.files import writing
from shoal.utils.system import locked

SUFFIX = ".unpacked"
USUAL_COMPRESSION = 4
"""The ratio by which text is compressed, to judge a file before it is read."""


def cached_copy(path: Path, settings: object, content: Callable[[], Iterable[bytes]]) -> Path:
    """A file with the `content` that follows from `path` and `settings`. It has the same name, for messages."""
    folder = cache.use(cache.cache_folder() / f"{tokens.key_of([path], settings)}{SUFFIX}")
    copy = folder / path.name
    if copy.is_file():
        return copy
    folder.mkdir(parents=True, exist_ok=True)
    with locked(folder, wait=True), progress.activity(f"unpacking {path.name}"):
        if not copy.is_file():
            with writing(copy, durable=True) as temporary, temporary.open("wb") as file:
                file.writelines(content())
    return copy


def decompressed(path: Path) -> Path:
    """`path`, or a decompressed copy if it is compressed."""
    with compressed.opened(path) as file:
        if file.seekable():
            return path
    return cached_copy(path, "decompressed", partial(_chunks, path))


def read_range(path: Path, start: int, stop: int) -> bytes:
    with path.open("rb") as file:
        file.seek(start)
        return file.read(stop - start)


def _chunks(path: Path) -> Iterator[bytes]:
    with compressed.opened(path) as file:
        yield from iter(partial(file.read, CHUNK), b"")
