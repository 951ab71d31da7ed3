"""The reader of text files. Each is one document, which is cut into ranges of bytes if it is large."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from shoal.data import compressed, documents
from shoal.data.documents import BYTES
from shoal.data.shards import unpacking
from shoal.data.shards.parts import Part, Reading
from shoal.data.shards.readers import LINE_BYTES, NOT_TEXT, UnusableFileError, boundary_before

REMOTE = False


def accepts(name: str, reading: Reading) -> bool:
    return not reading.records


def parts(name: str, reading: Reading) -> Iterator[Part]:
    path = Path(name)
    is_small = path.stat().st_size * unpacking.USUAL_COMPRESSION <= reading.shard_bytes
    if reading.encoding != BYTES and not is_small:
        document = documents.document_in(unpacking.decompressed(path), reading.encoding)
    else:
        document = documents.document_in(path, reading.encoding)
    if document is None:
        raise UnusableFileError(NOT_TEXT)
    place = {"codec": document.codec, "skip": document.skip, "damaged": document.damaged}
    place = {key: value for key, value in place.items() if value}
    count = round(document.size / reading.part_bytes)
    if count <= 1 or (is_small and compressed.plain_name(path) != path):
        yield Part(reader="plain", file=name, place=place, bytes=document.size)
        return
    source = _seekable(path, document.codec, document.skip)
    size = source.stat().st_size
    first = document.skip if document.codec is None else 0
    targets = range(reading.part_bytes, size - reading.part_bytes // 2, reading.part_bytes)
    cuts = [first, *(_cut_before(source, at, min(LINE_BYTES, reading.part_bytes // 2)) for at in targets), size]
    for start, stop in pairwise(cuts):
        ranged = {**place, "range": [start, stop]}
        yield Part(
            reader="plain", file=name, place=ranged, bytes=stop - start, opens=start == first, closes=stop == size
        )


def read(part: Part, reading: Reading) -> list[bytes]:
    path = Path(part.file)
    codec = part.place.get("codec")
    skip = part.place.get("skip", 0)
    if "range" not in part.place:
        return [b"".join(documents.text_of(path, codec, skip))]
    text = unpacking.read_range(_seekable(path, codec, skip), *part.place["range"])
    return [text if codec == BYTES else documents.with_unix_lines(text)]


def _seekable(path: Path, codec: str | None, skip: int) -> Path:
    """The file, or a copy of it in UTF-8 and without compression."""
    if codec == BYTES:
        return path
    if codec is None:
        return unpacking.decompressed(path)
    return unpacking.cached_copy(path, codec, lambda: documents.text_of(path, codec, skip))


def _cut_before(path: Path, at: int, reach: int) -> int:
    return at - reach + boundary_before(unpacking.read_range(path, at - reach, at + 1), reach, reach)
