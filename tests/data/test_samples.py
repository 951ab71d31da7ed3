"""Torch datasets as a job's data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import batched
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from shoal.data import samples_of
from shoal.data.samples import Samples, is_dataset
from shoal.errors import UserError


class Rows(Dataset[Any]):
    def __len__(self) -> int:
        return 10

    def __getitem__(self, place: int) -> dict[str, Any]:
        return {"x": torch.full((2,), float(place)), "y": place % 3}


class Lines(IterableDataset[Any]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(7))


class Noisy(Rows):
    def __getitem__(self, place: int) -> Tensor:
        return torch.rand(2)


def seen(corpus: Samples, steps: int, size: int, workers: int = 2) -> list[int]:
    """The first number of every sample of so many steps, over workers that each have a corpus of their own."""
    found = list[int]()
    for t in range(steps):
        ids = samples_of(corpus.train, 3, t, size=size)
        batches = [corpus.train.batch(share)[0] for share in batched(ids, size // workers, strict=True)]
        found += [int(x) for x in torch.cat(batches).reshape(size, -1)[:, 0]]
    return found


def test_a_dataset_is_trained_on_once_an_epoch_and_a_part_is_held_out() -> None:
    corpus = Samples(Rows(), held_out=0.2, collate=default_collate)
    x, y = corpus.held_out.batch([0, 1])
    held = [int(value) for value in x[:, 0]]
    assert y.tolist() == [value % 3 for value in held]
    assert len(corpus.held_out) == 2
    epoch = Counter(seen(corpus, 2, 4))
    assert sorted([*epoch, *held]) == list(range(10)) and set(epoch.values()) == {1}
    assert Samples(Rows(), held_out=0.2, collate=default_collate).digest() == corpus.digest()
    assert Samples(Rows(), held_out=0.3, collate=default_collate).digest() != corpus.digest()


def test_a_pair_is_to_train_on_and_held_out() -> None:
    train, held = TensorDataset(torch.arange(6.0)), TensorDataset(torch.arange(3.0))
    corpus = Samples((train, held), held_out=0.5, collate=default_collate)
    assert (len(corpus.train), len(corpus.held_out)) == (6, 3)
    assert len(Samples((train, Lines()), held_out=0.5, collate=default_collate).held_out) == 7


def test_a_stream_is_shared_out_in_its_order_and_resumed_anywhere() -> None:
    whole = seen(Samples(Lines(), held_out=0.1, collate=default_collate), 5, 4)
    assert whole == [n % 7 for n in range(20)]
    later = Samples(Lines(), held_out=0.1, collate=default_collate)
    later.train.batch([0, 1])  # as a planner does
    assert later.train.batch([14, 15])[0].tolist() == [0, 1]
    assert later.train.batch([3])[0].tolist() == [3]
    with pytest.raises(UserError, match="no samples"):
        Samples(iter(()), held_out=0, collate=default_collate).train.batch([0])


def test_samples_that_differ_each_time_are_the_same_data() -> None:
    assert len({Samples(Noisy(), held_out=0, collate=default_collate).digest() for _ in range(3)}) == 1


def test_what_is_no_tensor_needs_a_collate() -> None:
    words = Samples(["a", "bc"], held_out=0, collate=default_collate)
    with pytest.raises(UserError, match=r"data.collate: a batch of the dataset holds a str; write collate ="):
        words.train.batch([0, 1])
    joined = Samples(["a", "bc"], held_out=0, collate=lambda texts: torch.tensor([len(text) for text in texts]))
    assert joined.train.batch([1, 0])[0].tolist() == [2, 1]


@pytest.mark.parametrize(
    "given", [None, "text", {"train": [1]}, torch.zeros(2), (torch.zeros(2), torch.zeros(2)), ([1],)]
)
def test_other_things_are_no_datasets(given: Any) -> None:
    assert not is_dataset(given)
