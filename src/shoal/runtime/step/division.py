"""Divides samples of unequal length by their cost: among workers, and into micro-batches.

Every worker computes the same division, so it uses only the data, the model's configuration and exact arithmetic.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence

from shoal.core.loading import LoadedJob
from shoal.core.rows import configured, longest_row, row_of_samples
from shoal.data.packing import Packed, dynamically_packed

MEAN_OF = 256
"""Samples from which the mean cost is estimated."""
SEARCHED = 10
"""Of two workers' samples, this many of the cheapest are tried in every combination."""


class SampleCosts:
    """The costs of the samples of a dynamically packed corpus; 1.0 is that of an average training sample.

    A token costs one unit in the blocks. Attention adds to that in proportion to the sample's length, and the output
    head is computed only for targets.

    Args:
        planned: the number of full-length samples for which a micro-batch has memory.
        fills_rows: attention stores no scores, and passes are dear. A row then takes as many samples as fit into the
            planned tokens.
        row_tokens: as in `Segment`. If set, rows are filled to these, whatever `planned` is.
    """

    def __init__(
        self, loaded: LoadedJob, train: Packed, planned: int, *, fills_rows: bool = False, row_tokens: int = 0
    ) -> None:
        self._fills_rows = fills_rows or bool(row_tokens)
        self._datasets = {True: train, False: dynamically_packed(loaded.corpus.held_out)}
        model = loaded.model
        sequence = loaded.corpus.tokens_per_sample
        width = configured(model, "hidden_size")
        layers = configured(model, "num_hidden_layers")
        self._per_pair = 1 / (4 * width) if width else 0.0
        self._per_target = configured(model, "vocab_size") / (12 * width * layers) if width and layers else 0.0
        room = row_tokens or row_of_samples(planned, sequence, fused=fills_rows)
        self.row = max(sequence, min(room, longest_row(model, sequence)))
        """The most positions that a row may have."""
        spaced = range(0, len(train), -(-len(train) // MEAN_OF))
        self._mean = math.fsum(self._units(train, spaced)) / len(spaced)

    def of(self, samples: Sequence[int], *, train: bool = True) -> list[float]:
        return [units / self._mean for units in self._units(self._dataset(train), samples)]

    def of_tokens(self, count: int) -> float:
        """The cost of this many tokens in the blocks alone."""
        return count / self._mean

    def lengths(self, samples: Sequence[int]) -> list[int]:
        return self._dataset(True).lengths(samples)

    def micro_batches(self, samples: Sequence[int], micro: int, *, train: bool = True) -> list[list[int]]:
        """As few micro-batches as possible, of similar length, with one row of at most `micro` samples each, unless
        rows are filled. The shortest comes first."""
        if self._fills_rows:
            micro = max(micro, len(samples))
        lengths = self._dataset(train).lengths(samples)
        count = max(-(-len(samples) // micro), -(-sum(lengths) // self.row))
        while (groups := _groups(lengths, count, most=micro, room=self.row)) is None:
            count += 1 + count // 8
        return [[samples[k] for k in group] for group in groups]

    def _dataset(self, train: bool) -> Packed:
        dataset = self._datasets[train]
        assert dataset is not None
        return dataset

    def _units(self, dataset: Packed, samples: Sequence[int]) -> list[float]:
        sizes = zip(dataset.lengths(samples), dataset.target_counts(samples), strict=True)
        return [length + self._per_pair * length * length + self._per_target * targets for length, targets in sizes]


def _groups(lengths: Sequence[int], count: int, *, most: int, room: int) -> list[list[int]] | None:
    """The indices of `lengths` in at most `count` groups, by ascending total; None if one would exceed `room`."""
    groups: list[list[int]] = [[] for _ in range(count)]
    totals = [0] * count
    emptiest = [(0, n) for n in range(count)]
    for k in sorted(range(len(lengths)), key=lambda k: -lengths[k]):
        _, n = heapq.heappop(emptiest)
        groups[n].append(k)
        totals[n] += lengths[k]
        if totals[n] > room:
            return None
        if len(groups[n]) < most:
            heapq.heappush(emptiest, (totals[n], n))
    return [sorted(groups[n]) for n in sorted(range(count), key=totals.__getitem__) if groups[n]]


def pipeline_order(ascending: Sequence[Sequence[int]]) -> list[Sequence[int]]:
    """Micro-batches with the shortest at both ends, where only one stage computes, and the longest in the middle."""
    return [*ascending[::2], *reversed(ascending[1::2])]


def divide(costs: Sequence[float], speeds: Mapping[str, float]) -> dict[str, list[int]]:
    """Worker → indices of `costs`, such that all finish at about the same time. Each gets one if there are enough.

    The dearest samples are placed first, each where it would be finished soonest. Then the workers that would finish
    last and first exchange samples, for as long as that helps.
    """
    parts: dict[str, list[int]] = {worker: [] for worker in speeds}
    loads = dict.fromkeys(speeds, 0.0)
    for placed, k in enumerate(sorted(range(len(costs)), key=lambda k: -costs[k])):
        empty = [worker for worker in speeds if not parts[worker]]
        candidates = empty if len(empty) >= len(costs) - placed else speeds
        chosen = min(candidates, key=lambda worker: (loads[worker] + costs[k]) / speeds[worker])
        parts[chosen].append(k)
        loads[chosen] += costs[k]

    def seconds(worker: str) -> float:
        return math.fsum(costs[k] for k in parts[worker]) / speeds[worker]

    for _ in range(len(speeds) - 1):
        last = max(speeds, key=seconds)
        first = min(speeds, key=seconds)
        if last == first or not parts[first]:
            break
        parts[last], parts[first] = _best_split(costs, (parts[last], parts[first]), (speeds[last], speeds[first]))
    return {worker: sorted(part) for worker, part in parts.items()}


def _best_split(
    costs: Sequence[float], parts: tuple[list[int], list[int]], speeds: tuple[float, float]
) -> tuple[list[int], list[int]]:
    """Two workers' samples, of which the cheapest are exchanged so that the later one finishes soonest."""
    movable = sorted([*parts[0], *parts[1]], key=lambda k: (costs[k], k))[:SEARCHED]
    fixed = [[k for k in part if k not in movable] for part in parts]
    total = math.fsum(costs[k] for part in parts for k in part)
    loads = [math.fsum(costs[k] for k in fixed[0])]  # of the first worker, by the bit mask of its movable samples
    for k in movable:
        loads += [load + costs[k] for load in loads]
    masks = range(0 if fixed[0] else 1, len(loads) if fixed[1] else len(loads) - 1)
    best = min(masks, key=lambda mask: max(loads[mask] / speeds[0], (total - loads[mask]) / speeds[1]))
    taken = [k for bit, k in enumerate(movable) if best >> bit & 1]
    return [*fixed[0], *taken], [*fixed[1], *(k for k in movable if k not in taken)]
