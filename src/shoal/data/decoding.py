"""How bytes become text, and how much of a corpus may be lost because they cannot.

Python decodes every file, as UTF-8 unless ``data.encoding`` says otherwise. No encoding is guessed and no character is
replaced, because either would silently corrupt the training data.
"""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

from shoal.data import compressed
from shoal.data.accounting import Accounting, Place
from shoal.errors import UserError

KEY = "data.encoding"
DEFAULT = "utf-8-sig"
BYTES = "bytes"
"""The pseudo-encoding that reads text files as raw bytes."""
DEFERRED = "surrogateescape"
"""The error handler for files of records. It keeps invalid bytes, so that `fault_in` can reject a single record."""
MOST_LOST = 0.001
"""The share of a corpus that is dropped if it cannot be decoded. More is refused."""


class UndecodableError(UserError):
    """A file or a record that is not text in the job's encoding.

    Args:
        name, number: of the file, and of its line.
        reason: a phrase such as "not UTF-8".
    """

    def __init__(self, name: str, number: int, reason: str, hint: str = "") -> None:
        hint = hint or f"repair it, save it as UTF-8, or name the encoding of all files, as in --set {KEY}=cp1252"
        super().__init__(f"{line_of(name, number)} is {reason}", key=KEY, hint=hint)
        self.number = number
        self.reason = reason


class Losses:
    """The undecodable files and records of one split, which are counted as dropped in `accounting`.

    Files are weighed by their size, and records by their number.

    Attributes:
        nbytes, records: of the whole split, including what is lost. The reader adds to them.
    """

    def __init__(self, accounting: Accounting) -> None:
        self.nbytes = 0
        self.records = 0
        self._accounting = accounting
        self._lost_bytes = 0
        self._lost_records = 0
        self._first: tuple[str, UndecodableError] | None = None

    def drop_file(self, name: str, nbytes: int, error: UndecodableError) -> None:
        self._lost_bytes += nbytes
        self._first = self._first or (name, error)
        if self._accounting.unit == "file":
            self._accounting.drop(Place(name), error.reason)
        else:
            self._accounting.skip(name, error.reason)

    def drop_record(self, place: Place, error: UndecodableError) -> None:
        self._lost_records += 1
        self._first = self._first or (place.file, error)
        self._accounting.drop(place, error.reason)

    def check(self) -> None:
        """Raise a `UserError` that names the first loss, if they exceed `MOST_LOST`."""
        share = self._lost_bytes / max(1, self.nbytes) + self._lost_records / max(1, self.records)
        if self._first is not None and share > MOST_LOST:
            name, error = self._first
            extent = f"{100 * min(1, share):.3g} % of the data cannot be decoded, and the limit is {100 * MOST_LOST} %"
            raise UserError(f"{line_of(name, error.number)} is {error.reason} ({extent})", key=KEY, hint=error.hint)


def line_of(name: str, number: int) -> str:
    """A line of a file, for messages. Its `number` is 0 if it is not known."""
    return f"{name}:{number}" if number else f"a line of {name}"


def checked(encoding: str | None) -> str | None:
    """The canonical name of the job's ``data.encoding``. None stands for the `DEFAULT`."""
    if encoding is None or encoding == BYTES:
        return encoding
    try:
        "a".encode(encoding)  # unlike a lookup, this fails for codecs such as "hex"
    except LookupError, ValueError:
        hint = f'write one that Python knows, such as "cp1252" or "shift_jis", or "{BYTES}"'
        raise UserError("no such encoding", key=KEY, value=encoding, hint=hint) from None
    name = codecs.lookup(encoding).name
    return None if name in ("utf-8", DEFAULT) else name


@contextmanager
def opened(path: Path, encoding: str | None, errors: str = "strict") -> Iterator[TextIO]:
    """The text of a file, decompressed and with Unix line endings."""
    with compressed.opened(path) as file:
        yield io.TextIOWrapper(file, encoding or DEFAULT, errors)


def invalid(name: str, number: int, encoding: str | None) -> UndecodableError:
    return UndecodableError(name, number, f"not {encoding or 'UTF-8'}")


def has_surrogates(text: str) -> bool:
    """Whether `text` has `DEFERRED` bytes, or half of a character from an escape."""
    try:
        return not text.isascii() and not text.encode()
    except UnicodeEncodeError:
        return True


def fault_in(text: str, name: str, number: int, encoding: str | None) -> UndecodableError | None:
    """The error for `text` from a line of a file, if it `has_surrogates`."""
    if not has_surrogates(text):
        return None
    first = next(character for character in text if "\ud800" <= character <= "\udfff")
    if "\udc80" <= first <= "\udcff":
        return invalid(name, number, encoding)
    hint = f"remove {first!a}, which is left of an emoji or the like"
    return UndecodableError(name, number, "a record with half of a character", hint)
