"""A worker's running sums of what is reported beside the loss: correct predictions, the task's metrics, and the
losses of a mixture's sources."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from shoal.core.loading import LoadedJob
from shoal.data.shards.corpus import sources_of
from shoal.devices.gpu import Number, total
from shoal.models import accuracy
from shoal.models.local import LocalLoss
from shoal.runtime.step.stage import Stage


class Predictions:
    """Counts no predictions unless the job's loss reports an accuracy, which is the same for all workers."""

    def __init__(self, loaded: LoadedJob | None) -> None:
        self._wanted = loaded is not None and getattr(loaded.loss, "reports_accuracy", False)
        self._has_heads = loaded is not None and isinstance(loaded.loss, LocalLoss)
        self._counts: list[tuple[Number, Number]] = []
        self._names = [] if loaded is None else [metric.name for metric in loaded.task.metrics]
        self._sums: dict[str, tuple[float, int]] = dict.fromkeys(self._names, (0.0, 0))
        self._source_of = () if loaded is None else sources_of(loaded.corpus.held_out)
        self._losses: dict[str, list[tuple[Number, Number]]] = {name: [] for name in self._source_of}
        self.examples: list[Mapping[str, Any]] = []
        """Some of this replica's answers, each with its ``prompt``, ``answer`` and ``score``."""

    def add(self, metrics: Mapping[str, Sequence[float]]) -> None:
        """Count values of the task's metrics, at one stage of a replica."""
        for name, values in metrics.items():
            earlier, count = self._sums[name]
            self._sums[name] = (earlier + math.fsum(values), count + len(values))

    def by_source(self, samples: Sequence[int]) -> list[Sequence[int]]:
        """These held-out samples, in one batch for each source."""
        if not self._source_of:
            return [samples]
        batches = ([each for each in samples if self._source_of[each] == name] for name in self._losses)
        return [*filter(None, batches)]

    def add_loss(self, samples: Sequence[int], result: tuple[Number, Number] | None) -> None:
        """Count the summed loss and the weight of a batch of `by_source`, at the stage that has them."""
        if self._source_of and result is not None:
            self._losses[self._source_of[samples[0]]].append(result)

    @contextmanager
    def counting(self, stage: Stage) -> Iterator[None]:
        """Count the predictions of one forward pass of `stage`. Enter it inside a computation."""
        if not (self._wanted and stage.last):
            yield
            return
        with accuracy.counting(in_graph=stage.runs_graph) as counts:
            yield
        if self._has_heads:
            del counts[:-1]  # auxiliary heads predict before the model does
        self._counts += [(Number(correct), Number(count)) for correct, count in counts]

    @property
    def count(self) -> int:
        """The number of counted passes, for `rewind`."""
        return len(self._counts)

    def rewind(self, count: int) -> None:
        """Forget the passes after the first `count`."""
        del self._counts[count:]

    def take(self) -> list[float]:
        """The sum and the count of each of the `fields` since the last call, to be summed over workers."""
        sums = [total(each[k] for each in results) for results in self._losses.values() for k in range(2)]
        self._losses = {name: [] for name in self._losses}
        sums += [number for pair in self._sums.values() for number in pair]
        if self._wanted:
            sums += [total(correct for correct, _ in self._counts), total(count for _, count in self._counts)]
        self._counts = []
        self._sums = dict.fromkeys(self._names, (0.0, 0))
        return sums

    def fields(self, sums: Sequence[float]) -> dict[str, Any]:
        """The fields of a report for the summed results of `take`, where anything was counted."""
        sources = _means([*self._losses], sums)
        metrics = _means([*self._names, "accuracy"], sums[2 * len(self._losses) :])
        return {**metrics, "sources": sources} if sources else metrics

    def take_examples(self) -> dict[str, Any]:
        """The field of a report for the examples since the last call, if there are any."""
        examples = self.examples
        self.examples = []
        return {"examples": examples} if examples else {}


def _means(names: Sequence[str], sums: Sequence[float]) -> dict[str, float]:
    """From a sum and a count for each name."""
    return {name: value / count for name, value, count in zip(names, sums[::2], sums[1::2], strict=False) if count}
