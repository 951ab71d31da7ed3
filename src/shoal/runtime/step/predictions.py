"""A worker's running count of correct predictions, for losses that report an accuracy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from shoal.core.loading import LoadedJob
from shoal.models import accuracy
from shoal.runtime.step.stage import Stage
from shoal.utils.gpu import Number, total


class Predictions:
    """Counts nothing unless the job's loss reports an accuracy, which is the same for all workers."""

    def __init__(self, loaded: LoadedJob | None) -> None:
        self._wanted = loaded is not None and getattr(loaded.loss, "reports_accuracy", False)
        self._counts: list[tuple[Number, Number]] = []

    @contextmanager
    def counting(self, stage: Stage) -> Iterator[None]:
        """Count the predictions of one forward pass of `stage`. Enter it inside a computation."""
        if not (self._wanted and stage.last):
            yield
            return
        with accuracy.counting(in_graph=stage.runs_graph) as counts:
            yield
        self._counts += [(Number(correct), Number(count)) for correct, count in counts]

    @property
    def count(self) -> int:
        """The number of counted passes, for `rewind`."""
        return len(self._counts)

    def rewind(self, count: int) -> None:
        """Forget the passes after the first `count`."""
        del self._counts[count:]

    def take(self) -> list[float]:
        """[correct, all] since the last call, to be summed over workers; empty without an accuracy."""
        if not self._wanted:
            return []
        counts = self._counts
        self._counts = []
        return [total(correct for correct, _ in counts), total(count for _, count in counts)]


def accuracy_field(sums: Sequence[float]) -> dict[str, float]:
    """The field of a report for the summed results of `Predictions.take`, if anything was counted."""
    return {"accuracy": sums[0] / sums[1]} if sums and sums[1] else {}
