"""Splits one corpus into the data of several clients, to try federated training on one machine.

A split assigns *units*: records where several share a window, and otherwise samples. The Dirichlet split is that of
Hsu et al., "Measuring the Effects of Non-Identical Data Distribution for Federated Visual Classification", 2019, in its
common form that divides each class among the clients.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from shoal.data.accounting import Accounting
from shoal.data.corpus import Corpus, Dataset
from shoal.data.packing import Packed
from shoal.data.records import open_records
from shoal.data.splits import Splits
from shoal.data.tasks.images import Images
from shoal.data.text import TextCorpus
from shoal.errors import UserError

Owners = NDArray[np.int64]
"""The client of each unit."""
Groups = Sequence[Sequence[Hashable]]
"""The label or the field's value of each unit of the training set, and of the held-out set."""
_CHUNK = 256


class Subset:
    """Some samples of a dataset."""

    def __init__(self, whole: Dataset, samples: NDArray[np.int64]) -> None:
        self._whole, self._samples = whole, samples

    def __len__(self) -> int:
        return len(self._samples)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        return self._whole.batch(self._samples[list(samples)].tolist())

    def tight_batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        return getattr(self._whole, "tight_batch", self._whole.batch)(self._samples[list(samples)].tolist())


@dataclass(frozen=True, slots=True)
class Split:
    """The owners of the training and of the held-out units. `groups` are those of the training units, if any."""

    train: Owners
    held_out: Owners
    groups: Sequence[Hashable] = ()

    def of(self, corpus: Corpus, client: int) -> tuple[Dataset, Dataset]:
        """The training and the held-out set of `client`."""
        return _part(corpus.train, self.train == client), _part(corpus.held_out, self.held_out == client)


def _part(dataset: Dataset, chosen: NDArray[np.bool_]) -> Dataset:
    if isinstance(dataset, Packed):
        return dataset.only(dataset.kept[chosen])
    return Subset(dataset, np.flatnonzero(chosen))


def units(dataset: Dataset) -> int:
    return len(dataset.kept) if isinstance(dataset, Packed) else len(dataset)


def in_shards(corpus: Corpus, clients: int) -> Split:
    """Contiguous parts of equal size."""
    train, held_out = (np.arange(n) * clients // max(1, n) for n in map(units, (corpus.train, corpus.held_out)))
    return Split(train, held_out)


def at_random(corpus: Corpus, clients: int, seed: int) -> Split:
    """Parts of equal size with the same distribution."""
    shards, rng = in_shards(corpus, clients), np.random.default_rng(seed)
    return Split(rng.permutation(shards.train), rng.permutation(shards.held_out))


def by_dirichlet(labels: Groups, clients: int, alpha: float, seed: int) -> Split:
    """Each class is divided in proportions drawn from Dir(`alpha`), the same for its held-out units.

    A client that would be left without training units takes one from the largest.
    """
    rng, owners = np.random.default_rng(seed), [np.zeros(len(each), np.int64) for each in labels]
    places: dict[Hashable, tuple[list[int], list[int]]] = {}
    for part, each in enumerate(labels):
        for unit, label in enumerate(each):
            places.setdefault(label, ([], []))[part].append(unit)
    for both in places.values():
        bounds = np.cumsum(rng.dirichlet(np.full(clients, alpha)))[:-1]
        for owner, members in zip(owners, both, strict=True):
            owner[members] = rng.permutation(
                np.searchsorted(bounds, (np.arange(len(members)) + 0.5) / len(members or [0]))
            )
    sizes = np.bincount(owners[0], minlength=clients)
    for client in np.flatnonzero(sizes == 0):
        largest = sizes.argmax()
        owners[0][(owners[0] == largest).argmax()] = client
        sizes[largest] -= 1
    return Split(owners[0], owners[1], labels[0])


def by_value(values: Groups, clients: int) -> Split:
    """Units with equal values stay together. The commonest values go first, each to the smallest client so far.

    Raises:
        UserError: there are fewer values than clients.
    """
    counts = Counter(values[0])
    if len(counts) < clients:
        problem = f"the training records have {len(counts):,} different values, too few for {clients:,} clients"
        raise UserError(problem, key="data.clients.field", hint="use fewer workers, or another field")
    counts.update(dict.fromkeys(values[1], 0))
    smallest, owner = [(0, client) for client in range(clients)], dict[Hashable, int]()
    for value, count in counts.most_common():
        size, owner[value] = smallest[0]
        heapq.heapreplace(smallest, (size + max(1, count), owner[value]))
    train, held_out = (np.array([owner[value] for value in each], np.int64) for each in values)
    return Split(train, held_out, values[0])


def labels_of(corpus: Corpus) -> Groups:
    """The class of each sample: the last tensor of a batch.

    Raises:
        UserError: the samples have no classes.
    """
    names, found = getattr(corpus, "labels", None), list[list[Hashable]]()
    for dataset in (corpus.train, corpus.held_out):
        numbers = [image.label for image in dataset.images] if isinstance(dataset, Images) else []
        while len(numbers) < len(dataset):
            last = dataset.batch(range(len(numbers), min(len(numbers) + _CHUNK, len(dataset))))[-1]
            if last.ndim != 1 or last.is_floating_point() or isinstance(dataset, Packed):
                hint = 'write "field" or "shards"'
                raise UserError("this task's samples have no labels", key="data.clients.by", value="label", hint=hint)
            numbers += last.tolist()
        found.append([names[number] if names else number for number in numbers])
    return found


def values_of(corpus: TextCorpus, splits: Splits, encoding: str | None, field: str) -> Groups:
    """The value of `field` in the record of each unit.

    Raises:
        UserError: a record lacks it.
    """
    files = open_records(splits, encoding, Accounting())
    values = {place: record.get(field) for file in files for place, record in file}
    found = list[list[Hashable]]()
    for dataset in (corpus.train, corpus.held_out):
        assert isinstance(dataset, Packed)
        origins = corpus.origins(dataset)
        places = [origins[sample] for sample in dataset.kept.tolist()]
        if (lacking := next((place for place in places if values[place] in (None, "")), None)) is not None:
            hint = f"the first record has {', '.join(map(repr, files[0].first[0]))}"
            raise UserError(f"{lacking} has no such field", key="data.clients.field", value=field, hint=hint)
        found.append([str(values[place]) for place in places])
    return found
