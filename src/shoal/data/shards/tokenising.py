"""The tokens of a part."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data import tokens
from shoal.data.shards import readers
from shoal.data.shards.index import Index
from shoal.data.shards.parts import Part
from shoal.data.shards.readers import Piece
from shoal.data.tokenizer import Tokenizer
from shoal.errors import UserError

BATCH_BYTES = 1 << 18
"""The text for one call of the tokenizer, which needs about 100 times as much memory. Longer documents are cut."""


def tokens_of(part: Part, index: Index, tokenizer: Tokenizer) -> Iterator[NDArray[Any]]:
    """The ids of a part's documents, each between those for the beginning and the end of a text.

    Raises:
        UserError: ready ids are beyond the vocabulary, or as `readers.pieces_of`.
    """
    dtype = tokens.dtype_for(index.vocab)
    begin = np.array(index.begin, dtype)
    end = np.array(index.end, dtype)
    for batch in _batches(readers.pieces_of(part, index.reading)):
        encoded = iter(tokenizer.encode_each([piece.content for piece in batch if isinstance(piece.content, bytes)]))
        arrays = list[NDArray[Any]]()
        for content, opens, closes in batch:
            ids = next(encoded) if isinstance(content, bytes) else _checked(content, part, index.vocab)
            arrays += [begin] * opens + [ids.astype(dtype)] + [end] * closes
        yield np.concatenate(arrays)


def _batches(documents: Iterable[Piece]) -> Iterator[list[Piece]]:
    batch = list[Piece]()
    nbytes = 0
    for content, opens, closes in documents:
        pieces = list(readers.cut_text(content, BATCH_BYTES)) if isinstance(content, bytes) else [content]
        for number, piece in enumerate(pieces, 1):
            if batch and nbytes + len(piece) > BATCH_BYTES:
                yield batch
                batch = []
                nbytes = 0
            batch.append(Piece(piece, opens and number == 1, closes and number == len(pieces)))
            nbytes += len(piece)
    if batch:
        yield batch


def _checked(ids: NDArray[Any], part: Part, vocab: int) -> NDArray[Any]:
    check_ids(int(ids.min()), int(ids.max()), part.file, vocab)
    return ids


def check_ids(smallest: int, largest: int, file: str, vocab: int) -> None:
    """Raise a `UserError` unless the ready ids of `file` are all in the vocabulary."""
    if smallest < 0 or largest >= vocab:
        token = smallest if smallest < 0 else largest
        problem = f"{file} has token {token}, but the tokenizer's vocabulary has only {vocab}"
        raise UserError(problem, key="data.tokenizer", hint="name the tokenizer that the file was made with")
