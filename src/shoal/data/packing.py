"""Sequence packing: several samples per fixed-length window, without attention across samples.

The samples' tokens are stored in one array, marked with whether they count towards the loss and where samples begin. A
sample of n tokens takes n - 1 positions, since its last token is only a target. Windows are filled by best-fit
decreasing, for all samples of one length at once (Krell et al. 2021, arXiv 2107.02027). Apart from sorting, the time
depends on the window length and not on the number of samples.

With *dynamic* packing each sample has a window of its own, so that a step can be divided sample by sample. The samples
of a micro-batch are joined into one row, without padding, when it is computed.
"""

from __future__ import annotations

import base64
import zlib
from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.data.accounting import Accounting, Place
from shoal.data.corpus import Corpus
from shoal.data.tokenizer import Part, Tokenizer, opened, with_opening

LEARNED, READ, BEGINS, BEGINS_TEXT = range(4)
"""Token marks, stored as id + mark · vocab. The last two mark a sample's first token, which is never a target. Plain
text longer than a window continues in another one; a conversation is truncated."""
MARKS = 4
IGNORE = -100
"""The target of positions that do not count; equal to `shoal.models.losses.IGNORE`."""
CHUNK = 1 << 24
"""Tokens processed at a time."""
DYNAMIC = "dynamic"
Packing = bool | Literal["dynamic"]
"""The values of ``data.pack``."""


class Marking:
    """Turns samples, each a list of parts, into marked ids.

    A text, all of whose parts are learned, gets the tokenizer's beginning-of-text ids, and a conversation `opening`.
    Written as text instead, they would change how SentencePiece tokenises the first word.
    """

    def __init__(self, tokenizer: Tokenizer, opening: tuple[int, ...] = ()) -> None:
        self._tokenizer = tokenizer
        self._opening = opening
        self.vocab = tokenizer.vocab

    def marked(self, samples: Sequence[Sequence[Part]]) -> list[NDArray[np.int64]]:
        """The marked ids of each sample."""
        is_text = [all(learned for _, learned in parts) for parts in samples]
        conversations = [parts for parts, plain in zip(samples, is_text, strict=True) if not plain]
        encoded = iter(self._tokenizer.marked_each(conversations))
        return [
            self._text(parts) if plain else self._conversation(*next(encoded))
            for parts, plain in zip(samples, is_text, strict=True)
        ]

    def _text(self, parts: Sequence[Part]) -> NDArray[np.int64]:
        """Plain text may be very long, so it is tokenised in pieces."""
        pieces = self._tokenizer.pieces("".join(text for text, _ in parts).encode())
        ids = with_opening(np.concatenate([np.empty(0, np.int64), *pieces]), self._tokenizer.begin)
        ids[:1] += BEGINS_TEXT * self.vocab
        return ids

    def _conversation(self, ids: NDArray[Any], learned: NDArray[np.bool_]) -> NDArray[np.int64]:
        ids, learned = opened(ids, learned, self._opening)
        marks = np.where(learned, LEARNED, READ)
        marks[:1] = BEGINS
        return ids + marks * self.vocab


class Origins:
    """The record that each sample came from. As JSON, it takes far less than a byte per sample."""

    def __init__(self, places: Iterable[Place] = ()) -> None:
        self._files, self._firsts, self._numbers = list[str](), list[int](), array("q")
        for place in places:
            self.append(place)

    def append(self, place: Place) -> None:
        if self._files[-1:] != [place.file]:
            self._files.append(place.file)
            self._firsts.append(len(self._numbers))
        self._numbers.append(place.number)

    def __len__(self) -> int:
        return len(self._numbers)

    def __getitem__(self, sample: int) -> Place:
        return Place(self._files[bisect_right(self._firsts, sample) - 1], self._numbers[sample])

    def record_starts(self) -> NDArray[np.int64]:
        """The first sample of each record."""
        begins = np.diff(np.array(self._numbers, np.int64), prepend=-1) != 0
        begins[self._firsts] = True
        return np.flatnonzero(begins)

    def rename(self, name_of: Callable[[str], str]) -> None:
        """Replace the name of each file."""
        self._files = [name_of(name) for name in self._files]

    def to_json(self) -> dict[str, Any]:
        steps = np.diff(np.array(self._numbers, np.int64), prepend=0).astype("<i8").tobytes()
        return {"files": self._files, "firsts": self._firsts, "steps": base64.b64encode(zlib.compress(steps)).decode()}

    @classmethod
    def from_json(cls, raw: Mapping[str, Any], samples: int) -> Origins:
        """The inverse of `to_json`, for this number of samples."""
        made = cls()
        steps = zlib.decompressobj().decompress(base64.b64decode(raw["steps"]), 8 * samples + 8)
        made._files, made._firsts = [str(name) for name in raw["files"]], [int(first) for first in raw["firsts"]]
        made._numbers.frombytes(np.cumsum(np.frombuffer(steps, "<i8"), dtype=np.int64).tobytes())
        return made


class Packed:
    """A dataset of windows over an array of marked tokens.

    Samples that truncation leaves without a target are dropped.

    Args:
        vocab: the vocabulary size, without marks.
        together: pack several samples per window, or with `DYNAMIC` only in `joined_batch`. Batches then include
            positions, which restart at 0 with each sample.
        begin: the beginning-of-text token, if there is one. It replaces the first input where a text continues.
    """

    def __init__(
        self, tokens: NDArray[Any], *, vocab: int, sequence: int, together: Packing, begin: int | None = None
    ) -> None:
        self._tokens = tokens
        self._vocab = vocab
        self._sequence = sequence
        self.together: Packing = together
        self._begin = begin
        starts, goes_on, learned = _find(tokens, vocab)
        sizes = np.diff(starts, append=len(tokens)) - 1
        self.samples, long = len(starts), ~goes_on & (sizes > sequence)
        self._lengths, self._long, self._has_target = sizes + 1, long, (sizes > 0) & (learned <= sizes)
        self._sample_starts = starts
        sizes[long] = sequence
        useful = (sizes > 0) & (learned <= sizes)
        self._useful = useful
        starts, sizes = _parts(starts[useful], sizes[useful], sequence)
        window = fit(sizes, sequence) if together is True else np.arange(len(sizes))
        order = np.argsort(window, kind="stable")
        self._starts, self._sizes = starts[order], sizes[order]
        self._first = np.searchsorted(window[order], np.arange(window.max(initial=-1) + 2))

    def __len__(self) -> int:
        return len(self._first) - 1

    @cached_property
    def kept(self) -> NDArray[np.int64]:
        """The indices of the samples that are in some window."""
        return np.flatnonzero(self._useful)

    def only(self, samples: NDArray[np.int64]) -> Packed:
        """These samples alone, in windows of their own. Their tokens are copied."""
        starts, lengths = self._sample_starts[samples].tolist(), self._lengths[samples].tolist()
        rows = [self._tokens[start : start + length] for start, length in zip(starts, lengths, strict=True)]
        tokens = np.concatenate([self._tokens[:0], *rows])
        return Packed(tokens, vocab=self._vocab, sequence=self._sequence, together=self.together, begin=self._begin)

    def account(self, accounting: Accounting, origins: Origins, *, held_out: bool) -> None:
        """Add the records that are kept, truncated and dropped at this window length. Each is as long as its longest
        sample, and truncated if it loses any."""
        if not self.samples:
            return
        starts = origins.record_starts()
        useful, long, has_target = (
            np.logical_or.reduceat(mask, starts) for mask in (self._useful, self._long, self._has_target)
        )
        beyond = f"data.sequence = {self._sequence} tokens"
        outcomes = (
            (partial(accounting.keep, held_out=held_out), useful),
            (partial(accounting.truncate, reason=f"longer than {beyond}"), useful & long),
            (partial(accounting.drop, reason=f"the answer begins after {beyond}"), has_target & ~useful),
            (partial(accounting.drop, reason="no token to learn"), ~has_target),
        )
        for add, mask in outcomes:
            if mask.any():
                add(origins[int(starts[mask.argmax()])], count=int(mask.sum()))
        accounting.further_samples += len(self.kept) - int(useful.sum())
        lengths, counts = np.unique(np.maximum.reduceat(self._lengths, starts)[has_target], return_counts=True)
        accounting.lengths.update(dict(zip(lengths.tolist(), counts.tolist(), strict=True)))

    def first_samples(self, count: int) -> Iterator[tuple[int, NDArray[np.int64], NDArray[np.bool_], int]]:
        """For the first samples that are kept: index, the ids of one window, their loss mask, and the full length."""
        for index in np.flatnonzero(self._useful)[:count].tolist():
            start, length = self._sample_starts[index], int(self._lengths[index])
            marked = self._tokens[start : start + min(length, self._sequence + 1)].astype(np.int64)
            yield index, marked % self._vocab, marked < self._vocab, length

    @cached_property
    def answers(self) -> NDArray[np.int64]:
        """A row for each answer of the conversations: its sample, and the offset of its first token there."""
        begins = _answer_starts(self._tokens, self._vocab)
        samples = np.searchsorted(self._sample_starts, begins, side="right") - 1
        starts = self._sample_starts[samples]
        return np.stack([samples, begins - starts], axis=1)[self._tokens[starts] < BEGINS_TEXT * self._vocab]

    def ids_of(self, sample: int) -> NDArray[np.int64]:
        """Untruncated."""
        return self._whole(sample) % self._vocab

    def exchange(self, index: int) -> tuple[list[int], list[int]]:
        """The ids before one of the `answers`, and its own, untruncated."""
        sample, offset = self.answers[index].tolist()
        marked = self._whole(sample)
        length = np.append(marked[offset:] >= self._vocab, True).argmax()
        return (marked[:offset] % self._vocab).tolist(), marked[offset : offset + length].tolist()

    def _whole(self, sample: int) -> NDArray[np.int64]:
        start = self._sample_starts[sample]
        return self._tokens[start : start + self._lengths[sample]].astype(np.int64)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        """Inputs, targets and, where samples share windows, positions: each int64 [len(samples), sequence].

        Raises:
            IndexError: a sample is not in 0 … len-1.
        """
        return self._rows([self._parts_of(sample) for sample in samples], self._sequence)

    def joined_batch(self, samples: Sequence[int], width: int, least: int = 0) -> tuple[Tensor, ...]:
        """As `batch`, but in a single row of at `least` so many positions if that has at most `width`; else padded to
        the longest sample."""
        rows = [self._parts_of(sample) for sample in samples]
        lengths = self.lengths(samples)
        if sum(lengths) > width:
            return self._rows(rows, max(lengths))
        return self._rows([[part for row in rows for part in row]], max(sum(lengths), min(least, width)))

    def dearest_row(self, width: int) -> tuple[Tensor, ...]:
        """A batch that takes at least the memory of any row of `width` positions: all are targets, and they form one
        long sample and one of a single token, which requires a mask."""
        ids = np.resize(self._marked(0) % self._vocab, (1, width))
        positions = np.arange(width)[None] % (width - 1)
        return torch.from_numpy(ids), torch.from_numpy(ids.copy()), torch.from_numpy(positions)

    def lengths(self, samples: Sequence[int]) -> list[int]:
        """The positions of each window, without its padding."""
        return [int(self._sizes[self._parts_of(sample)].sum()) for sample in samples]

    def target_counts(self, samples: Sequence[int]) -> list[int]:
        """The positions of each window that count towards the loss."""
        windows = ([self._marked(part)[1:] for part in self._parts_of(sample)] for sample in samples)
        return [sum(int((marked < self._vocab).sum()) for marked in window) for window in windows]

    @property
    def mean_length(self) -> float:
        """The mean of all `lengths`."""
        return int(self._sizes.sum()) / max(1, len(self))

    def _parts_of(self, sample: int) -> range:
        if not 0 <= sample < len(self):
            raise IndexError(f"sample {sample} of a dataset of {len(self)}")
        return range(self._first[sample], self._first[sample + 1])

    def _marked(self, part: int) -> NDArray[np.int64]:
        start = self._starts[part]
        return self._tokens[start : start + self._sizes[part] + 1].astype(np.int64)

    def _rows(self, rows: Sequence[Sequence[int]], width: int) -> tuple[Tensor, ...]:
        inputs = np.zeros((len(rows), width), np.int64)
        targets = np.full_like(inputs, IGNORE)
        positions = np.zeros_like(inputs)
        for row, parts in enumerate(rows):
            at = 0
            for part in parts:
                size = self._sizes[part]
                marked = self._marked(part)
                ids, here = marked % self._vocab, slice(at, at + size)
                inputs[row, here] = ids[:-1]
                if self._begin is not None and marked[0] < BEGINS * self._vocab:
                    inputs[row, at] = self._begin
                targets[row, here] = np.where(marked[1:] < self._vocab, ids[1:], IGNORE)
                positions[row, here] = np.arange(size)
                at += size
            positions[row, at:] = np.arange(width - at)
        arrays = (inputs, targets, positions) if self.together else (inputs, targets)
        return tuple(torch.from_numpy(each) for each in arrays)


def dynamically_packed(dataset: object) -> Packed | None:
    """`dataset`, if it uses dynamic packing."""
    return dataset if isinstance(dataset, Packed) and dataset.together == DYNAMIC else None


def fill_of(corpus: Corpus) -> float:
    """The mean share of a training sample's positions that is computed: less than all only with dynamic packing."""
    dataset = dynamically_packed(corpus.train)
    return 1.0 if dataset is None else dataset.mean_length / corpus.tokens_per_sample


def fit(sizes: NDArray[np.int64], room: int) -> NDArray[np.int64]:
    """The window index of each sample, for `sizes` in 1 … `room` and windows of capacity `room`."""
    window = np.empty(len(sizes), np.int64)
    order = np.argsort(-sizes, kind="stable")
    lengths, counts = np.unique(-sizes, return_counts=True)
    free: dict[int, list[NDArray[np.int64]]] = {}  # windows by remaining capacity
    rooms: list[int] = []  # the keys of `free`, sorted
    at = made = 0
    for size, count in zip((-lengths).tolist(), counts.tolist(), strict=True):
        left = order[at : at + count]
        at += count
        while len(left):
            place = bisect_left(rooms, size)
            if place < len(rooms):
                space = rooms[place]
                windows = free[space].pop()
                if not free[space]:
                    del free[space], rooms[place]
            else:
                space = room
                windows = np.arange(made, made - (-len(left) // (room // size)))
                made += len(windows)
            each = min(space // size, len(left))
            taken = len(left) // each if len(left) < each * len(windows) else len(windows)
            window[left[: taken * each]] = np.repeat(windows[:taken], each)
            left = left[taken * each :]
            for some, still in ((windows[:taken], space - each * size), (windows[taken:], space)):
                if len(some) and still:
                    if still not in free:
                        insort(rooms, still)
                    free.setdefault(still, []).append(some)
    return window


def _find(tokens: NDArray[Any], vocab: int) -> tuple[NDArray[np.int64], NDArray[np.bool_], NDArray[np.int64]]:
    """For each sample: its start, whether it may continue in another window, and the offset of its first target."""
    starts, texts = [], []
    for at in range(0, len(tokens), CHUNK):
        marked = tokens[at : at + CHUNK]
        begins = np.flatnonzero(marked >= BEGINS * vocab)
        starts.append(begins + at)
        texts.append(marked[begins] >= BEGINS_TEXT * vocab)
    places = np.concatenate([*starts, np.empty(0, np.int64)])
    spans = np.append(_answer_starts(tokens, vocab), len(tokens) + (1 << 62))
    return places, np.concatenate([*texts, np.empty(0, np.bool_)]), spans[np.searchsorted(spans, places)] - places


def _answer_starts(tokens: NDArray[Any], vocab: int) -> NDArray[np.int64]:
    """The positions at which a run of targets begins."""
    found = [np.empty(0, np.int64)]
    before = False
    for at in range(0, len(tokens), CHUNK):
        now = tokens[at : at + CHUNK] < vocab
        found.append(np.flatnonzero(now & ~np.concatenate(([before], now[:-1]))) + at)
        before = bool(now[-1])
    return np.concatenate(found)


def _parts(
    starts: NDArray[np.int64], sizes: NDArray[np.int64], most: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Split the samples into parts of at most `most` positions."""
    counts = -(-sizes // most)
    ahead = (np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)) * most
    return np.repeat(starts, counts) + ahead, np.minimum(np.repeat(sizes, counts) - ahead, most)
