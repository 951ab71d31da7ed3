"""Text files as documents in UTF-8 with Unix line endings. Binary files, such as images, are skipped."""

from __future__ import annotations

import codecs
import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

from shoal.data import compressed, decoding
from shoal.data.accounting import Place
from shoal.data.decoding import BYTES, DEFERRED, KEY, Losses, UndecodableError, checked
from shoal.data.file_kinds import TEXT_SUFFIXES, TOKEN_SUFFIXES, refuse_known_kind
from shoal.data.tokenizer import CHUNK, cut
from shoal.errors import UserError

NOT_TEXT = "not text"
_WIDE = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),  # the first begins like UTF-16's
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
"""Byte-order marks of texts that are full of zeros, like binary data."""
_HEAD = 1 << 16
"""Bytes inspected to tell text from binary data."""
_CONTROLS = re.compile(b"[\0-\7\x0e-\x19\x1c-\x1f]")
_MOST_CONTROLS = 0.01
"""Maximum share of control characters in text, not counting white space and terminal escapes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """A text, or its UTF-8 bytes from `start` to `stop`.

    Args:
        encoding: as `decoding.checked` returns it. With `BYTES`, the file is not decompressed either.
        digest: hash of the whole text.
    """

    path: Path
    encoding: str | None = None
    start: int = 0
    stop: int
    digest: str

    @property
    def size(self) -> int:
        return self.stop - self.start

    def read(self) -> Iterator[bytes]:
        """The text in pieces of about 1 MiB, cut after a line."""
        return cut(_between(text_of(self.path, self.encoding), self.start, self.stop), CHUNK)


def find(
    paths: Sequence[Path],
    open_document: Callable[[Path], Document | None],
    name_of: Callable[[Path], str],
    losses: Losses,
) -> tuple[list[Document], list[tuple[Place, str]]]:
    """The documents in `paths` that are not empty, and the binary files and copies, each with the reason.

    Raises:
        UserError: too much cannot be decoded, or none of the files is text.
        OSError: a file cannot be read.
    """
    found = dict[str, Document]()
    binary = list[Path]()
    copies = list[Path]()
    for path in paths:
        size = path.stat().st_size
        try:
            document = open_document(path)
        except UndecodableError as error:
            losses.drop_file(name_of(path), size, error)
        else:
            if document is None:
                binary.append(path)
                continue
            if document.size and found.setdefault(document.digest, document) is not document:
                copies.append(path)
        losses.nbytes += size
    losses.check()
    if binary and not found:
        refuse_binary(binary)
    groups = {NOT_TEXT: binary, "a copy of another": copies}
    return [*found.values()], [(Place(name_of(path)), reason) for reason, group in groups.items() for path in group]


def looks_like_text(path: Path) -> bool:
    """Whether the file begins with text, in any encoding. False if it is empty or cannot be read."""
    with suppress(OSError, UserError):
        head = _head(path)
        return bool(head) and not _is_binary(head, path, None)
    return False


def document_in(path: Path, encoding: str | None, errors: str = "strict") -> Document | None:
    """The document in a file, or None if it is binary. Raises `UndecodableError` if it is in another encoding."""
    encoding = checked(encoding)
    if encoding != BYTES:
        head = _head(path)
        if _is_binary(head, path, encoding):
            return None
        _check_beginning(head, path, encoding)
    digest = hashlib.sha256()
    size = 0
    for data in text_of(path, encoding, errors):
        digest.update(data)
        size += len(data)
    return Document(path=path, encoding=encoding, stop=size, digest=digest.hexdigest())


def text_of(path: Path, encoding: str | None, errors: str = "strict") -> Iterator[bytes]:
    """The text of a file in UTF-8, piece by piece. Raises `UndecodableError` if it is not in `encoding`."""
    if encoding == BYTES:
        with path.open("rb") as raw:
            yield from iter(partial(raw.read, CHUNK), b"")
        return
    try:
        with decoding.opened(path, encoding, errors) as file:
            for text in iter(partial(file.read, CHUNK), ""):
                yield text.encode(errors=errors)
    except UnicodeError:
        raise decoding.invalid(path.name, _invalid_line(path, encoding), encoding) from None


def refuse_binary(files: Sequence[Path]) -> NoReturn:
    """Raise a `UserError` that says that these files are not text."""
    refuse_known_kind(files[0], "data.files")
    several = f" and {len(files) - 1} more files are" if len(files) > 1 else " is"
    hint = f'name text files, or write encoding = "{BYTES}" to train on raw bytes'
    if files[0].suffix.lower() in TOKEN_SUFFIXES:
        hint = f'if it holds token ids, write source = "shards" and name their tokenizer; otherwise {hint}'
    raise UserError(f"{files[0].name}{several} not text", key=KEY, hint=hint)


def _head(path: Path) -> bytes:
    with compressed.opened(path) as file:
        return file.read(_HEAD)


def _wide_encoding(head: bytes) -> str | None:
    return next((name for name, marks in _WIDE.items() if head.startswith(marks)), None)


def _has_controls(head: bytes, encoding: str | None) -> bool:
    """Whether `head` has too many control characters for a text. In UTF-16 and UTF-32, its bytes do not tell."""
    is_wide = _wide_encoding(head) is not None or (encoding or "").endswith(("-le", "-be"))
    return not is_wide and len(_CONTROLS.findall(head)) > _MOST_CONTROLS * len(head)


def _is_binary(head: bytes, path: Path, encoding: str | None) -> bool:
    if compressed.plain_name(path).suffix.lower() in TEXT_SUFFIXES:
        return False
    return head.startswith(b"%PDF-") or _has_controls(head, encoding)  # a PDF file may consist of ASCII


def _check_beginning(head: bytes, path: Path, encoding: str | None) -> None:
    """Refuse a file that `encoding` might decode without an error, but into another text."""
    if (wide := _wide_encoding(head)) and wide != encoding:
        hint = f"save it as UTF-8, or if all files are like it, write --set {KEY}={wide}"
        raise UndecodableError(path.name, 1, f"{wide.upper()}, not {encoding or 'UTF-8'}", hint)
    if _has_controls(head, encoding):
        raise decoding.invalid(path.name, 1, encoding)
    if encoding is None or head.isascii() or encoding.startswith(tuple(_WIDE)):
        return
    with suppress(UnicodeDecodeError):
        if not (text := codecs.getincrementaldecoder("utf-8")().decode(head)).isascii():
            number = next(number for number, line in enumerate(text.split("\n"), 1) if not line.isascii())
            raise UndecodableError(path.name, number, f"UTF-8, not {encoding}", "save all files in one encoding")


def _invalid_line(path: Path, encoding: str | None) -> int:
    """The first line that is not in `encoding`. In UTF-16 and UTF-32, it may be somewhat later."""
    number = 1
    with suppress(UnicodeError), decoding.opened(path, encoding, DEFERRED) as file:
        for line in iter(partial(file.readline, CHUNK), ""):
            number += line.encode().endswith(b"\n")
    return number


def _between(pieces: Iterable[bytes], start: int, stop: int) -> Iterator[bytes]:
    """Bytes `start` … `stop` of the concatenated pieces."""
    at = 0
    for piece in pieces:
        if at >= stop:
            return
        yield piece[max(0, start - at) : stop - at]
        at += len(piece)
