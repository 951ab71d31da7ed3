"""The reader of text files. Each is one document, which is cut into ranges of bytes if it is large."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from shoal.data import compressed, documents
from shoal.data.decoding import BYTES
from shoal.data.shards import unpacking
from shoal.data.shards.parts import Part, Reading
from shoal.data.shards.readers import LINE_BYTES, UnusableFileError, boundary_before

REMOTE = False


def accepts(name: str, reading: Reading) -> bool:
    return not reading.records


def parts(name: str, reading: Reading) -> Iterator[Part]:
    path = Path(name)
    encoding = reading.encoding
    is_small = path.stat().st_size * unpacking.USUAL_COMPRESSION <= reading.shard_bytes
    document = documents.document_in(path if is_small or encoding == BYTES else unpacking.decompressed(path), encoding)
    if document is None:
        raise UnusableFileError(documents.NOT_TEXT)
    count = round(document.size / reading.part_bytes)
    if count <= 1 or (is_small and compressed.plain_name(path) != path):
        yield Part(reader="plain", file=name, bytes=document.size)
        return
    source = _seekable(path, encoding)
    size = source.stat().st_size
    first = len(BOM_UTF8) if encoding is None and unpacking.read_range(source, 0, len(BOM_UTF8)) == BOM_UTF8 else 0
    targets = range(reading.part_bytes, size - reading.part_bytes // 2, reading.part_bytes)
    cuts = [first, *(_cut_before(source, at, min(LINE_BYTES, reading.part_bytes // 2)) for at in targets), size]
    for start, stop in pairwise(cuts):
        place = {"range": [start, stop]}
        yield Part(
            reader="plain", file=name, place=place, bytes=stop - start, opens=start == first, closes=stop == size
        )


def read(part: Part, reading: Reading) -> list[bytes]:
    path = Path(part.file)
    if "range" not in part.place:
        return [b"".join(documents.text_of(path, reading.encoding))]
    text = unpacking.read_range(_seekable(path, reading.encoding), *part.place["range"])
    return [text if reading.encoding == BYTES else text.replace(b"\r\n", b"\n").replace(b"\r", b"\n")]


def _seekable(path: Path, encoding: str | None) -> Path:
    """The file, or a copy of it in UTF-8 and without compression."""
    if encoding == BYTES:
        return path
    if encoding is None:
        return unpacking.decompressed(path)
    return unpacking.cached_copy(path, encoding, lambda: documents.text_of(path, encoding))


def _cut_before(path: Path, at: int, reach: int) -> int:
    return at - reach + boundary_before(unpacking.read_range(path, at - reach, at + 1), reach, reach)
