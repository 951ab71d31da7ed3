"""Reads text files in any encoding as UTF-8 documents with Unix line endings.

The encoding is the first that applies of: the byte-order mark, valid UTF-8, a declaration in the first lines
(``charset=``, ``coding:``), and the job's setting. Otherwise the file is refused, because a wrong guess would silently
corrupt the training data. Binary files, such as images, are skipped.
"""

from __future__ import annotations

import codecs
import hashlib
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn, TextIO

from shoal.data import compressed
from shoal.data.file_kinds import TOKEN_SUFFIXES, refuse_known_kind
from shoal.data.tokenizer import CHUNK, cut
from shoal.errors import UserError

BYTES = "bytes"
"""The pseudo-encoding that reads files as raw bytes."""

_KEY = "data.encoding"
_MARKS = (  # UTF-32's begins like UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_DECLARED = re.compile(rb"(?:charset|coding)\s*[:=]\s*[\"']?([-\w.]+)", re.IGNORECASE)
_BROADER = {"iso8859-1": "cp1252", "ascii": "cp1252"}
"""As in browsers: files that declare these encodings are usually cp1252, which adds quotes and dashes."""

_HEAD = 1 << 16
"""Bytes inspected to tell text from binary data."""
_CONTROLS = re.compile("[\0-\7\x0e-\x19\x1c-\x1f]")
_MOST_CONTROLS = 0.01
"""Maximum share of control characters in text, not counting white space and terminal escapes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """A text, or its UTF-8 bytes from `start` to `stop`.

    Args:
        codec: the file's encoding; None for UTF-8; `BYTES` for the raw file, without decompression.
        skip: length of the byte-order mark.
        digest: hash of the whole text, independent of its encoding.
        damaged: it has invalid characters, which are kept in UTF-8 and become U+FFFD in other encodings.
    """

    path: Path
    codec: str | None = None
    skip: int = 0
    start: int = 0
    stop: int
    digest: str
    damaged: bool = False

    @property
    def size(self) -> int:
        return self.stop - self.start

    def read(self) -> Iterator[bytes]:
        """The text in pieces of about 1 MiB, cut after a line."""
        return cut(_between(_read(self.path, self.codec, self.skip, "replace"), self.start, self.stop), CHUNK)


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """The documents in a list of files. `no_text`, `damaged` and `copies` are indices into that list."""

    documents: Sequence[Document]
    no_text: Sequence[int]
    damaged: Sequence[int]
    copies: Sequence[int] = ()


def find(files: Sequence[Path], encoding: str | None = None) -> Found:
    """The documents in `files`, without empty ones and duplicates.

    Args:
        encoding: used for files that are not UTF-8 and declare no encoding; `BYTES` reads all files raw.

    Raises:
        UserError: `encoding` is invalid, a file's encoding is unknown, or none of the files is text.
        OSError: a file cannot be read.
    """
    encoding = checked(encoding)
    found: dict[str, Document] = {}
    no_text: list[int] = []
    damaged: list[int] = []
    copies: list[int] = []
    for place, path in enumerate(files):
        document = document_in(path, encoding)
        if document is None:
            no_text.append(place)
            continue
        if document.damaged:
            damaged.append(place)
        if document.size and found.setdefault(document.digest, document) is not document:
            copies.append(place)
    if no_text and not found:
        refuse_binary([files[place] for place in no_text])
    return Found(documents=list(found.values()), no_text=no_text, damaged=damaged, copies=copies)


def looks_like_text(path: Path) -> bool:
    """Whether the file begins with text, in any encoding. False if it is empty or cannot be read."""
    try:
        with compressed.opened(path) as file:
            head = file.read(_HEAD)
    except OSError, UserError:
        return False
    codec, skip = next(_candidates(head, None))
    return len(head) > skip and not head.startswith(b"%PDF-") and _is_text(head[skip:].decode(codec, "replace"))


def document_in(path: Path, encoding: str | None) -> Document | None:
    """The document in a file, or None if it is binary. `encoding` is as `checked` returns it."""
    return _document(path, BYTES) if encoding == BYTES else _text(path, encoding)


def refuse_binary(files: Sequence[Path]) -> NoReturn:
    """Raise a `UserError` that says that these files are not text."""
    refuse_known_kind(files[0], "data.files")
    several = f" and {len(files) - 1} more files are" if len(files) > 1 else " is"
    hint = f'name text files, or write encoding = "{BYTES}" to train on raw bytes'
    if files[0].suffix.lower() in TOKEN_SUFFIXES:
        hint = f'if it holds token ids, write source = "shards" and name their tokenizer; otherwise {hint}'
    raise UserError(f"{files[0].name}{several} not text", key=_KEY, hint=hint)


def text_of(path: Path, codec: str | None, skip: int) -> Iterator[bytes]:
    """The whole text of a file in pieces; `codec` and `skip` are those of its `Document`."""
    return _read(path, codec, skip, "replace")


def with_unix_lines(data: bytes) -> bytes:
    return data.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in data else data


def problems(files: Sequence[Path], found: Found) -> list[tuple[Path, str]]:
    """The files with content that gave no document, each with the reason."""
    groups = {"not text": found.no_text, "a copy of another": found.copies}
    return [(files[place], reason) for reason, places in groups.items() for place in places]


def opened(document: Document, newline: str | None = None) -> TextIO:
    """The text as a file; `newline` as for the built-in ``open``."""
    return io.TextIOWrapper(io.BufferedReader(_Pieces(document.read())), "utf-8", "replace", newline)


class _Pieces(io.RawIOBase):
    """Pieces of bytes as a file."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._held = pieces, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, into: memoryview) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        while not self._held:
            try:
                self._held = memoryview(next(self._pieces))
            except StopIteration:
                return 0
        given, self._held = self._held[: len(into)], self._held[len(into) :]
        into[: len(given)] = given
        return len(given)


def checked(encoding: str | None) -> str | None:
    """Validate `encoding`, and return its canonical Python name."""
    if encoding is None or encoding == BYTES:
        return encoding
    try:
        name = codecs.lookup(encoding).name
        sample = "ü日я".encode(name, "ignore")
    except LookupError, ValueError:
        hint = f'write one that Python knows, such as "cp1252" or "shift_jis", or "{BYTES}"'
        raise UserError("no such encoding", key=_KEY, value=encoding, hint=hint) from None
    if sample and sample.isascii():
        hint = f"convert the files: iconv -f {encoding} -t utf-8"
        raise UserError("this encoding cannot be distinguished from UTF-8", key=_KEY, value=encoding, hint=hint)
    return name


def _text(path: Path, encoding: str | None) -> Document | None:
    """The text in a file, or None if it is binary. Raises `UserError` if its encoding is unknown."""
    with compressed.opened(path) as file:
        head = file.read(_HEAD)
    if head.startswith(b"%PDF-"):  # it may consist of ASCII
        return None
    refused: UnicodeError | None = None
    codecs_ = list(_candidates(head, encoding))
    for codec, skip in codecs_:
        if not _is_text(codecs.getincrementaldecoder(codec)("replace").decode(head[skip:])):
            continue
        try:
            return _document(path, codec, skip)
        except UnicodeError as error:
            refused = refused or error
    if refused is None:
        return None
    if _is_damaged(path, *codecs_[0]):
        return _document(path, *codecs_[0], damaged=True)
    raise _unknown(path, encoding, refused)


def _candidates(head: bytes, encoding: str | None) -> Iterator[tuple[str, int]]:
    """Candidate (encoding, length of the byte-order mark) pairs, most reliable first."""
    for mark, codec in _MARKS:
        if head.startswith(mark):
            yield codec, len(mark)
            return
    yield "utf-8", 0
    if said := _DECLARED.search(head[:1024]):
        try:
            name = codecs.lookup(said[1].decode()).name
            yield _BROADER.get(name, name), 0
        except LookupError:
            pass
    if encoding is not None:
        yield encoding, 0


def _is_text(head: str) -> bool:
    return len(_CONTROLS.findall(head)) <= _MOST_CONTROLS * len(head)


def _is_damaged(path: Path, codec: str, skip: int) -> bool:
    """Whether the file is valid in `codec` except for a few characters, as after truncation.

    For UTF-8, only non-ASCII characters count as evidence.
    """
    lost = sure = 0
    for data in _read(path, codec, skip, "replace"):
        text = data.decode()
        lost += text.count("\ufffd")
        sure += len(text) - (len(text.encode("ascii", "ignore")) if codec == "utf-8" else 0)
    return lost * (10 if codec == "utf-8" else 100) < sure


def _unknown(path: Path, encoding: str | None, error: UnicodeError) -> UserError:
    """The error for an unknown encoding. It quotes the words around the first invalid byte."""
    words = ""
    if isinstance(error, UnicodeDecodeError):
        around = error.object[max(0, error.start - 30) : error.start + 30].decode("cp1252", "replace")
        words = " ".join(around.split()[1:-1] or around.split())
    neither = "not UTF-8" if encoding is None else f"neither UTF-8 nor {encoding}"
    hint = "save it as UTF-8, or specify its encoding"
    if encoding is None and words and "\ufffd" not in words:
        hint = f'write encoding = "cp1252" if this looks correct: "{words}"; otherwise specify its encoding'
    return UserError(f"{path.name} is {neither} and declares no encoding", key=_KEY, hint=hint)


def _document(path: Path, codec: str, skip: int = 0, *, damaged: bool = False) -> Document:
    """A whole file as a document. Raises `UnicodeError` if it is invalid in `codec`, unless `damaged` is set."""
    digest, size, kept = hashlib.sha256(), 0, None if codec == "utf-8" else codec
    for data in _read(path, kept if damaged else codec, skip, "replace" if damaged else "strict"):
        digest.update(data)
        size += len(data)
    return Document(path=path, codec=kept, skip=skip, stop=size, digest=digest.hexdigest(), damaged=damaged)


def _read(path: Path, codec: str | None, skip: int, errors: str = "strict") -> Iterator[bytes]:
    """The text of a file in UTF-8, piece by piece."""
    with path.open("rb") if codec == BYTES else compressed.opened(path) as file:
        file.read(skip)
        pieces = iter(partial(file.read, CHUNK), b"")
        if codec == BYTES:
            yield from pieces
            return
        yield from _in_lines(pieces if codec is None else _decoded(pieces, codec, errors))


def _decoded(pieces: Iterable[bytes], codec: str, errors: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(codec)(errors)
    for data in pieces:
        yield decoder.decode(data).encode()
    yield decoder.decode(b"", final=True).encode()


def _in_lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Convert line endings to LF."""
    held = b""
    for data in pieces:
        data = held + data
        held = data[-1:] if data.endswith(b"\r") else b""
        data = data[: len(data) - len(held)]
        yield with_unix_lines(data)
    yield held.replace(b"\r", b"\n")


def _between(pieces: Iterable[bytes], start: int, stop: int) -> Iterator[bytes]:
    """Bytes `start` … `stop` of the concatenated pieces."""
    at = 0
    for piece in pieces:
        if at >= stop:
            return
        yield piece[max(0, start - at) : stop - at]
        at += len(piece)
