"""The data interface: a corpus has a training and a held-out dataset of indexed samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor


class Dataset(Protocol):
    """Samples numbered 0 … len-1."""

    def __len__(self) -> int: ...
    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        """CPU tensors whose first dimension runs over `samples`."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """A sample as ``shoal data`` shows it.

    Args:
        title: where it came from, such as ``"train.jsonl, record 3"``.
        texts: by label ("chosen", "label"; empty for the only one), pieces of text and whether each is learned.
        remark: anything else, such as its length.
    """

    title: str
    texts: Mapping[str, Sequence[tuple[str, bool]]]
    remark: str = ""


class Corpus(Protocol):
    """The result of a data source. Subclasses inherit defaults for non-text data.

    `tokens_per_sample` is 1 if samples are not sequences. `vocab` is None for non-text data; `encode` and `decode` are
    then never called. `held_out` may be empty.

    A corpus may also have an ``accounting`` (`shoal.data.accounting.Accounting`), which every run reports, and a method
    ``examples(count, *, held_out)`` that returns its first samples as a list of `Example`, for ``shoal data``.
    """

    train: Dataset
    held_out: Dataset
    tokens_per_sample: int
    vocab: int | None

    def decode(self, tokens: Sequence[int]) -> str:
        raise TypeError("this corpus has no text")

    def encode(self, text: str) -> list[int]:
        raise TypeError("this corpus has no text")

    def baselines(self) -> Mapping[str, float]:
        """Nats per token that trivial models reach on this corpus: ``{"unigram": 3.24, "bigram": 2.42}``; or empty."""
        return {}

    def digest(self) -> str:
        """A hash of the content, not of paths or times. Peers compare it before the first step."""
        ...
