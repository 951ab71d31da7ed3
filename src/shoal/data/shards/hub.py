"""The reader of a dataset on the Hub, which a job names with its commit. Any member can read its parts there."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache

from pydantic import ValidationError

from shoal.data import compressed, record_texts
from shoal.data.accounting import Accounting, Place
from shoal.data.decoding import Losses
from shoal.data.hub_datasets import copies, names
from shoal.data.hub_datasets.listings import Listing, Piece
from shoal.data.hub_datasets.remote_files import RemoteFile
from shoal.data.shards.parts import LARGE_BYTES, Content, Part, Reading
from shoal.data.shards.surveying import shard_bytes
from shoal.errors import Notice, UserError

REMOTE = True
LARGEST_PIECE_BYTES = LARGE_BYTES // 4
MOST_PIECES = 100_000
"""Of a dataset that would have more, only some files are used. They still have several hundred gigabytes of text."""
HEADS = 16
HEAD_BYTES = 1 << 22
"""Of so many large parts, the first few megabytes are parts of their own, with which a run can begin at once."""
LEAST_SAMPLE = 3000
"""The share of undecodable records is that among those read so far, but among at least so many."""
_USUAL_COMPRESSION = 2


class _Place(Piece):
    """The documents of a piece that begin within its first `head_bytes` of text if `is_head`, or else the others."""

    head_bytes: int = 0
    is_head: bool = False


def accepts(name: str, reading: Reading) -> bool:
    return names.pinned(name) is not None


def parts(name: str, reading: Reading) -> Iterator[Part]:
    listing = copies.listing(name)
    if not listing.first_records:
        hint = "give its name to `shoal pretrain` or `shoal finetune`, which copy it"
        raise UserError("its files cannot be read in parts", key="data.files", value=name, hint=hint)
    fields = record_texts.text_fields(listing.first_records, listing.dataset.repository, reading.fields)
    is_text = not record_texts.has_ids(listing.first_records, fields)
    pieces = list(Listing(listing.dataset, used_files(listing)).pieces(fields, _piece_bytes(listing)))
    large = [number for number, (_, nbytes) in enumerate(pieces) if nbytes > LARGE_BYTES and is_text]
    with_head = {*large[:: max(1, len(large) // HEADS)][:HEADS]}
    for number, (piece, nbytes) in enumerate(pieces):
        places = [(piece.model_dump(exclude_defaults=True), nbytes)]
        if number in with_head:
            rest = {**places[0][0], "head_bytes": HEAD_BYTES}
            places = [({**rest, "is_head": True}, HEAD_BYTES), (rest, nbytes - HEAD_BYTES)]
        for place, size in places:
            yield Part(reader="hub", file=piece.file.repository, place=place, bytes=size, opens=is_text, closes=is_text)


def used_files(listing: Listing) -> Sequence[RemoteFile]:
    """All files of a dataset, or evenly spaced ones if it would have more than `MOST_PIECES`."""
    stride = math.ceil(_USUAL_COMPRESSION * listing.size / _piece_bytes(listing) / MOST_PIECES)
    return listing.files if listing.dataset.rows is not None else listing.files[:: max(1, stride)]


def _piece_bytes(listing: Listing) -> int:
    return min(LARGEST_PIECE_BYTES, shard_bytes(_USUAL_COMPRESSION * listing.size))


def read(part: Part, reading: Reading) -> Iterator[Content]:
    """Raises `Unreachable` if the Hub does not answer, and another `UserError` if the part is invalid or refused.

    No survey has read the part, so its dropped records are counted and reported here.
    """
    place = _place_of(part)
    name = place.file.name
    exact = bool(reading.fields)
    most_bytes = max(compressed.LEAST_BYTES, 8 * part.bytes)
    tally = _tally(place.file.repository, place.file.commit)
    nbytes = 0
    for record in place.records(exact=exact):
        document = record_texts.document_of(record, place.fields, name, exact=exact)
        if place.is_head or nbytes >= place.head_bytes:
            tally.count(document, name)
            yield document
        nbytes += len(document)
        if place.is_head and nbytes >= place.head_bytes:
            return
        if nbytes > most_bytes:
            hint = "download the dataset's files, and name those"
            raise UserError(f"{name} has far more text than was expected", key="data.files", hint=hint)


class _Tally:
    """The records of one dataset that this process has read."""

    def __init__(self) -> None:
        self._losses = Losses(Accounting())
        self._records = 0
        self._reported = set[tuple[str, str]]()

    def count(self, document: Content, name: str) -> None:
        """Raises a `UserError` if too many cannot be decoded."""
        self._records += 1
        if not isinstance(document, record_texts.Dropped):
            return
        if (error := document.error) is not None:
            error.hint = "download the dataset's files, repair them or set data.encoding, and name those"
            self._losses.records = max(LEAST_SAMPLE, self._records)
            self._losses.drop_record(Place(name), error)
            self._losses.check()
        finding = (document.reason, name if error else "")
        if finding not in self._reported:
            self._reported.add(finding)
            warnings.warn(f"data: dropping records: {document.reason} (first: {Place(name)})", Notice, stacklevel=2)


@cache
def _tally(repository: str, commit: str) -> _Tally:
    return _Tally()


def _place_of(part: Part) -> _Place:
    with suppress(ValidationError):
        return _Place.model_validate(part.place)
    raise UserError("the corpus's index names something else than a file on the Hub", key="data.files")
