"""Masked language modelling: windows of text between the tokenizer's special tokens, with 15 % of the tokens to guess.

As in BERT's training data, masking is static: it depends only on the window, so it is the same on every worker and in
every epoch. Of the chosen tokens, 80 % become the mask token, 10 % a random token, and 10 % stay.

Source: Devlin et al., "BERT", NAACL 2019.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, chain
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from shoal.data import text
from shoal.data.accounting import Place
from shoal.data.packing import IGNORE
from shoal.data.records import Forms, blaming, digest_of
from shoal.data.tasks.reading import Request
from shoal.data.tasks.store import Entry, Layout, Rows, attention_mask, padded
from shoal.data.tokenizer import Part, Tokenizer, decoded_parts
from shoal.errors import UserError

CHOSEN, MASKED, RANDOM = 0.15, 0.8, 0.1


class Masked(Layout):
    """One row: the window before masking. See `shoal.models.losses.masked_lm`."""

    rows = 1
    needs_records = False

    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        (inputs, targets), (width,) = zip(*(self._masked(ids) for (ids,) in samples), strict=True), widths
        return (
            padded(inputs, width, self.settings["pad"]),
            attention_mask(inputs, width),
            padded(targets, width, IGNORE),
        )

    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        inputs, targets = self._masked(sample[0])
        learned = decoded_parts(tokenizer, sample[0].tolist(), (targets != IGNORE).tolist())
        return {"input": [(tokenizer.decode(inputs.tolist()), False)], "target": learned}

    def _masked(self, ids: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
        rng = np.random.RandomState(zlib.crc32(ids.astype("<i8").tobytes()))  # its numbers never change with NumPy
        words = np.flatnonzero(~np.isin(ids, self.settings["special"]))
        chosen = rng.permutation(words)[: max(1, round(CHOSEN * len(words)))]
        lot, others = (
            rng.random_sample(len(chosen)),
            rng.randint(self.settings["vocab"], size=len(chosen), dtype=np.int64),
        )
        inputs, targets = ids.copy(), np.full_like(ids, IGNORE)
        inputs[chosen] = np.select([lot < MASKED, lot < MASKED + RANDOM], [self.settings["mask"], others], ids[chosen])
        targets[chosen] = ids[chosen]
        return inputs, targets


def entries(request: Request) -> Iterator[Entry]:
    """A long text continues in further windows, so nothing is truncated."""
    if request.transformers.mask_token_id is None:
        hint = 'name an encoder such as BERT, or write task = "causal-lm"'
        raise UserError("the tokenizer has no mask token", key="model.task", value="masked-lm", hint=hint)
    return _of_records(request) if request.records else _of_files(request)


def _of_records(request: Request) -> Iterator[Entry]:
    frame = _Frame(request)
    for file in request.files():
        forms = Forms(file.first, file.name, request.fields, text_only=request.text_only)
        for place, record in file:
            with blaming(place):
                reading = forms.read(record)
            request.accounting.fields(place, record, reading.used)
            reading.account(request.accounting, place)
            whole = reading.sample or ""
            if not isinstance(whole, str):
                whole = "\n\n".join(filter(None, request.contents(place, whole.turns, as_prompt=False)))
            if windows := [(window,) for window in frame.windows(request.tokenizer.encode(whole))]:
                request.note_unknown_tokens(place, "text", windows[0][0])
                length = sum(len(window) for (window,) in windows)
                yield Entry(
                    place=place, validation=file.validation, samples=windows, digest=digest_of(whole), tokens=length
                )
            else:
                request.accounting.drop(place, reading.dropped or "no tokens")


def _of_files(request: Request) -> Iterator[Entry]:
    frame, splits = _Frame(request), request.splits
    for validation, paths in ((False, splits.train), (True, splits.validation)):
        for document in text.documents_in(paths, splits, request.encoding, request.accounting):
            pieces = chain.from_iterable(map(request.tokenizer.pieces, document.read()))
            place = Place(splits.name(document.path))
            for ids in frame.windows(chain.from_iterable(piece.tolist() for piece in pieces)):
                request.note_unknown_tokens(place, "text", ids)
                yield Entry(
                    place=place, validation=validation, samples=[(ids,)], digest=digest_of(ids), tokens=len(ids)
                )


class _Frame:
    """The special tokens that the tokenizer writes around a text."""

    def __init__(self, request: Request) -> None:
        self._before = request.tokenizer.begin
        self._after = request.transformers("a")["input_ids"][len(self._before) + len(request.tokenizer.encode("a")) :]
        self._room = request.limit - len(self._before) - len(self._after)

    def windows(self, ids: Iterable[int]) -> Iterator[list[int]]:
        for inside in batched(ids, self._room, strict=False):
            yield [*self._before, *inside, *self._after]
