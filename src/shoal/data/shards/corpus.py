"""The corpus of ``data.source = "shards"``, and its windows."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.data import text
from shoal.data.corpus import Corpus, Example
from shoal.data.packing import IGNORE
from shoal.data.shards.index import Index, window_of
from shoal.data.shards.indexing import index_of
from shoal.data.shards.store import Store
from shoal.data.shards.surveying import Survey
from shoal.data.text import Windows
from shoal.data.tokenizer import Tokenizer
from shoal.errors import UserError

KEPT_INDEX = "data.index"
KEPT_SHARDS = "shards"
"""The names of the index and of the folder of shards that a run keeps."""


class BlockWindows:
    """The training windows of an index, numbered block by block.

    Attributes:
        leased: the order is that of an elastic run.
        reads_ahead: asking for samples has the next blocks of the order tokenised in the background.
    """

    def __init__(self, store: Store) -> None:
        self.store = store
        self.index = store.index
        self.sequence = self.index.sequence
        self.leased = False
        self.reads_ahead = True
        most_shards = max(len(block.shards) for block in self.index.blocks)
        self._tokens = lru_cache((self.index.group_blocks + 1) * most_shards)(store.read)
        self._offsets = {0: list(accumulate(self.index.first_counts, initial=0))}
        self._prepared: tuple[int, int] | None = None

    def __len__(self) -> int:
        return self.index.windows

    def ids_at(self, seed: int, start: int, stop: int) -> list[int]:
        """The ids at these positions of the order; see `shoal.data.order`."""
        if self.reads_ahead and not self.index.is_exact:
            self._read_ahead(seed, start, stop)
        return self.index.ids_at(seed, start, stop, leased=self.leased)

    def _read_ahead(self, seed: int, start: int, stop: int) -> None:
        """Prepare the blocks that are needed within half of the present ones, or within a step. If room must be made
        for them, the blocks whose next use is furthest away go first."""
        group_at = partial(self.index.group_at, seed, leased=self.leased)
        group = group_at(stop)
        horizon = stop + max(stop - start, (group[-1].stop - group[0].start) // 2)
        groups = group_at(start)[0].start, group_at(horizon)[0].start
        if groups != self._prepared:
            self._prepared = groups
            shards_until = partial(self.index.shards_between, seed, start, leased=self.leased)
            needed = shards_until(horizon + 1)
            later = reversed(shards_until(start + 2 * len(self)))
            self.store.room.expect(needed, later=filter(self.store.can_make, later))
            self.store.prepare(needed)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Inputs and targets, both int64 [len(samples), sequence]. A target that is another window's is `IGNORE`.

        Raises:
            IndexError: a sample is not in 0 … len-1.
            UserError: a shard is missing and cannot be made.
        """
        windows = np.zeros((len(samples), self.sequence + 1), np.int64)
        targets = np.full((len(samples), self.sequence), IGNORE, np.int64)
        for row, sample in enumerate(samples):
            if not 0 <= sample < len(self):
                raise IndexError(f"sample {sample} of a dataset of {len(self)}")
            block = self.index.block_of(sample)
            number = sample - self.index.first_ids[block]
            start, first, stop = window_of(number, self.index.sizes[block], self._offsets_in(block)[-1], self.sequence)
            ids = self._span(block, start, start + self.sequence + 1)
            windows[row, : len(ids)] = ids
            targets[row, first - start : stop - start] = ids[first - start + 1 : stop - start + 1]
        if self.index.begin:
            windows[:, 0] = self.index.begin[0]
        return torch.from_numpy(windows[:, :-1]), torch.from_numpy(targets)

    def _offsets_in(self, block: int) -> list[int]:
        """The offset of each shard in the block's tokens, and then the number of these."""
        if block not in self._offsets:
            shards = self.index.blocks[block].shards
            self.store.make(shards)
            self._offsets[block] = list(accumulate((len(self._tokens(number)) for number in shards), initial=0))
        return self._offsets[block]

    def _span(self, block: int, start: int, stop: int) -> NDArray[Any]:
        offsets = self._offsets_in(block)
        shards = self.index.blocks[block].shards
        places = range(
            min(len(shards), bisect_right(offsets, start)) - 1, min(len(shards), bisect_right(offsets, stop - 1))
        )
        return np.concatenate(
            [self._tokens(shards[place])[max(0, start - offsets[place]) : stop - offsets[place]] for place in places]
        )


class ShardedCorpus(Corpus):
    """Windows of text whose shards are tokenised when they are first needed. Constructing it reads none."""

    system = None

    def __init__(self, index: Index, tokenizer: Tokenizer, kept: Path | None = None) -> None:
        self.index = index
        self.store = Store(index, tokenizer, kept)
        self.train = BlockWindows(self.store)
        self.tokenizer = tokenizer
        self.tokens_per_sample = index.sequence
        self.vocab = tokenizer.vocab
        self.end = tokenizer.end
        self.largest = index.largest
        self.accounting = index.counts()

    @cached_property
    def held_out(self) -> Windows:  # pyright: ignore[reportIncompatibleVariableOverride]
        number = self.index.held_out
        row = np.empty(0, np.uint8) if number is None else self.store.read(number)
        return Windows(row, self.index.sequence, next(iter(self.index.begin), None))

    def examples(self, count: int, *, held_out: bool = False) -> list[Example]:
        return text.window_examples(self.held_out if held_out else self.train, self.tokenizer, count)

    def encode(self, text: str) -> list[int]:
        return self.tokenizer.encode(text)

    def decode(self, tokens: Sequence[int]) -> str:
        return self.tokenizer.decode(tokens)

    def baselines(self) -> Mapping[str, float]:
        """Entropies of the first block in nats per token; see `shoal.data.baselines`."""
        return self.index.baselines

    def digest(self) -> str:
        return self.index.digest

    def keep(self, folder: Path) -> None:
        """Put the index, the first block and the held-out shard into a run's folder. A small corpus has no others."""
        held_out: Iterable[int] = () if self.index.held_out is None else (self.index.held_out,)
        (folder / KEPT_SHARDS).mkdir(exist_ok=True)
        self.store.keep([*self.index.blocks[0].shards, *held_out], folder / KEPT_SHARDS)
        self.index.write(folder / KEPT_INDEX)


def load_shards(survey: Survey, *, tokenizer: Tokenizer, sequence: int, held_out: float) -> ShardedCorpus:
    """The corpus of a survey, for which the share `held_out` was asked.

    Raises:
        UserError: an input cannot be read, or there is too little text for one window.
    """
    index = index_of(survey, tokenizer, sequence)
    share = 0.0 if survey.only_repeats else held_out
    text.check_tokens(index.blocks[0].tokens, index.held_out_tokens, sequence, share, validation=survey.validation)
    return ShardedCorpus(index, tokenizer)


def load_index(path: Path, *, tokenizer: Tokenizer, sequence: int) -> ShardedCorpus:
    """The corpus of an index file. Only the one that a run has kept may name local files.

    Raises:
        UserError: it is not an index, or was made with another tokenizer.
    """
    index = Index.read(path).with_values(sequence=sequence)
    if index.vocab != tokenizer.vocab:
        problem = f"the shards have a vocabulary of {index.vocab}, but the tokenizer has one of {tokenizer.vocab}"
        raise UserError(problem, key="data.tokenizer", hint="use the tokenizer that they were made with")
    if path.name == KEPT_INDEX and (path.parent / KEPT_SHARDS).is_dir():
        return ShardedCorpus(index, tokenizer, path.parent / KEPT_SHARDS)
    return ShardedCorpus(index.public(), tokenizer)
