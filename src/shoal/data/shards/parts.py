"""Parts of inputs, which readers list and read, and the shards that consist of them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Sequence
from typing import Any

from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field

Content = bytes | NDArray[Any]
"""A document: text in UTF-8, or ready token ids."""
HASH = r"^[0-9a-f]{16,32}$"
REMOTE_FORMAT = 2
"""Cache version of parts without a digest. Increase it when the same records would give other documents."""
LARGE_BYTES = 1 << 25
"""A larger part is one that its reader could not cut, such as a compressed file on the Hub. It is a block by itself."""


class Stored(BaseModel):
    """An immutable value that is stored as JSON, and may come from another machine."""

    model_config = ConfigDict(frozen=True)


class Reading(Stored):
    """The settings by which inputs are read.

    Args:
        fields, encoding: those of the job's ``[data]`` table.
        records: the files hold records. Otherwise a file of JSON is text like any other.
        arrays: the files are arrays of ready token ids.
        part_bytes: the size at which a reader should cut an input.
        shard_bytes: the size to which parts are grouped.
    """

    fields: tuple[str, ...] | None = None
    encoding: str | None = None
    records: bool = False
    arrays: bool = False
    part_bytes: int = Field(default=1 << 18, ge=1)
    shard_bytes: int = Field(default=1 << 18, ge=1)


class Part(Stored):
    """A piece of an input that can be read by itself.

    Args:
        reader: its name in `shoal.data.shards.readers.READERS`.
        file: an absolute path, or the name of a remote input.
        place: what the reader needs to find the part.
        bytes: its approximate size.
        opens, closes: the tokenizer's ids for the beginning and the end of a text are put around each document.
        digest: a hash of the documents, which the survey adds to a local part.
        tail: the share at its end that is held out.
        is_tail: only that end is meant. Otherwise all before it is.
        omitted: the `fingerprint` of each document that is left out, because the other split has a copy of it.
    """

    reader: str
    file: str
    place: dict[str, Any] = Field(default_factory=dict)
    bytes: int = Field(ge=0)
    opens: bool = True
    closes: bool = True
    digest: str = ""
    tail: float = Field(default=0.0, ge=0, lt=1)
    is_tail: bool = False
    omitted: tuple[int, ...] = ()

    @property
    def identity(self) -> object:
        """The values that decide the part's tokens, without local paths."""
        source = self.digest or (self.file, self.place, REMOTE_FORMAT)
        return source, self.opens, self.closes, self.tail, self.is_tail, *self.omitted


class Shard(Stored):
    """The unit that is tokenised, cached and sent.

    Args:
        key: a hash of its content.
        bytes: of its text, or the number of its ready ids.
        parts: its origin; empty if this machine does not know it.
    """

    key: str = Field(pattern=HASH)
    bytes: int = Field(ge=0)
    parts: tuple[Part, ...] = ()

    @classmethod
    def of(cls, parts: Sequence[Part], nbytes: int) -> Shard:
        return cls(key=hash_of([part.identity for part in parts]), bytes=nbytes, parts=tuple(parts))


def hash_of(value: object) -> str:
    """A hash of JSON values."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]


def digest_of(documents: Iterable[Content]) -> str:
    """A hash of documents and of their boundaries."""
    digest = hashlib.sha256()
    for document in documents:
        digest.update(b"%d:" % len(document))
        digest.update(document if isinstance(document, bytes) else document.tobytes())
    return digest.hexdigest()[:24]


def fingerprint(document: Content) -> int:
    """A signed 64-bit hash of a document."""
    content = document if isinstance(document, bytes) else document.astype("<i8").tobytes()
    return int.from_bytes(hashlib.sha256(content).digest()[:8], signed=True)
