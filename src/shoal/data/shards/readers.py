"""The readers of inputs, and the documents of a part."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, cast

from shoal.data.shards.parts import Content, Part, Reading, digest_of, fingerprint
from shoal.data.tokenizer import character_start

READERS = {
    "hub": "shoal.data.shards.hub",
    "arrays": "shoal.data.shards.arrays",
    "records": "shoal.data.shards.records",
    "plain": "shoal.data.shards.plain",
}
"""Name → module. The first that accepts an input reads it."""
LINE_BYTES = 4096
"""The distance within which a cut moves to the start of a line or a word."""


class Reader(Protocol):
    """A module that reads one kind of input.

    A `REMOTE` reader gets the entries of ``data.files`` as they are written. Its parts are not read before they are
    needed, and every member may read them. Any other reader gets the absolute paths of files.
    """

    REMOTE: bool

    def accepts(self, name: str, reading: Reading) -> bool: ...

    def parts(self, name: str, reading: Reading) -> Iterable[Part]:
        """The parts of an input, in order. A file to be left out raises `UnusableFileError` or `UndecodableError`."""
        ...

    def read(self, part: Part, reading: Reading) -> Iterable[Content]:
        """The documents of a part. Several threads call it at once."""
        ...


class UnusableFileError(Exception):
    """A file that the corpus does without. The message is the reason, such as "not text"."""


class ChangedPartError(Exception):
    """A part whose documents are not those that the survey has read."""


class Piece(NamedTuple):
    """A document or a piece of one, and whether it has the document's beginning and its end."""

    content: Content
    opens: bool
    closes: bool


def reader_named(name: str) -> Reader:
    return cast(Reader, importlib.import_module(READERS[name]))


def reader_for(name: str, reading: Reading, *, remote: bool) -> Reader | None:
    readers = map(reader_named, READERS)
    return next((each for each in readers if remote == each.REMOTE and each.accepts(name, reading)), None)


def is_remote(part: Part) -> bool:
    return part.reader in READERS and reader_named(part.reader).REMOTE


def pieces_of(part: Part, reading: Reading) -> Iterator[Piece]:
    """The non-empty documents of a part, on its side of the held-out tail, without the omitted ones.

    Raises:
        ChangedPartError: its file has changed.
        UserError, OSError: it cannot be read.
    """
    stream = reader_named(part.reader).read(part, reading)
    if not part.digest and not part.tail and not part.omitted:  # it may be too large for a list
        yield from (Piece(document, part.opens, part.closes) for document in stream if len(document))
        return
    documents = list(stream)
    if part.digest and digest_of(documents) != part.digest:
        raise ChangedPartError(part.file)
    cut = _tail_start(documents, part.tail)
    omitted = frozenset(part.omitted)
    for document in documents:
        at = min(max(cut, 0), len(document))
        cut -= len(document)
        if omitted and fingerprint(document) in omitted:
            continue
        if part.is_tail and at < len(document):
            yield Piece(document[at:], part.opens and at == 0, part.closes)
        elif not part.is_tail and at > 0:
            yield Piece(document[:at], part.opens, part.closes and at == len(document))


def _tail_start(documents: Sequence[Content], share: float) -> int:
    """The offset of the last `share` of the documents: between two of them if that is near, else at a line's start."""
    total = sum(map(len, documents))
    size = round(share * total)
    wanted = total - size
    start = 0
    for document in documents:
        stop = start + len(document)
        if start <= wanted < stop:
            if not isinstance(document, bytes):
                return wanted
            nearest = start if wanted - start <= stop - wanted else stop
            if abs(nearest - wanted) <= size // 2:
                return nearest
            return start + boundary_before(document, wanted - start, min(LINE_BYTES, size // 2))
        start = stop
    return total


def boundary_before(text: bytes, at: int, reach: int = LINE_BYTES) -> int:
    """The last start of a line within `reach` bytes before `at`; or else that of a word, or of a character."""
    first = max(0, at - reach)
    if (line := text.rfind(b"\n", first, at)) >= 0:
        return line + 1
    if (space := text.rfind(b" ", first, at)) > 0:
        return space
    return character_start(text, at)


def cut_text(text: bytes, size: int) -> Iterator[bytes]:
    """The text in pieces of at most `size` bytes, each cut by `boundary_before`."""
    start = 0
    while len(text) - start > size:
        stop = boundary_before(text, start + size, size // 2)
        yield text[start:stop]
        start = stop
    yield text[start:]
