"""Chooses the micro-batches of a pipeline for samples of unequal cost.

Stages idle while the first micro-batch enters the pipeline and while the last one leaves it, so those should be small.
Every pass also has a fixed cost, so there should be few. Sizes that grow and then shrink again do both. The candidates
are compared by replaying the schedule, with exact arithmetic, so that all stages choose the same.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence

from shoal.runtime.step.division import SampleCosts, divide, pipeline_order
from shoal.schedule import Action, Stages, replay

PASS_TOKENS = 64
"""The fixed cost of a pass on a CPU, which reads all weights, in the tokens that take as long."""
MOST_TAPERED = 16
"""With more micro-batches than this, stages hardly idle."""
PLATEAUS = (2.0, 3.0, 4.0)
"""How many times larger than the first and last micro-batch the middle ones may be."""

MicroBatches = Sequence[Sequence[int]]


def tapered(
    samples: Sequence[int],
    costs: SampleCosts,
    stages: Stages,
    orders: Callable[[int], Mapping[str, Sequence[Action]]],
    *,
    micro: int,
    most: int,
) -> MicroBatches:
    """The micro-batches of `samples` with which equal `stages` would finish soonest.

    Args:
        orders: each device's actions for a number of micro-batches.
        micro: the planned samples per micro-batch. A micro-batch may have more if they fit into the same row.
        most: the job's limit of samples per micro-batch.
    """
    planned = pipeline_order(costs.micro_batches(samples, micro))
    if not 2 < len(planned) <= MOST_TAPERED:
        return planned
    cost_of = dict(zip(samples, costs.of(samples), strict=True))
    length_of = dict(zip(samples, costs.lengths(samples), strict=True))
    fixed = costs.of_tokens(PASS_TOKENS)

    def fits(batch: Sequence[int]) -> bool:
        return len(batch) <= most and sum(length_of[sample] for sample in batch) <= costs.row

    def makespan(batches: MicroBatches) -> float:
        times = [fixed + math.fsum(cost_of[sample] for sample in batch) for batch in batches]
        return replay(orders(len(batches)), stages, len(batches), seconds=lambda a: times[a.microbatch]).makespan

    candidates: list[MicroBatches] = [planned]
    for sizes in _shapes(len(planned)):
        parts = divide([cost_of[sample] for sample in samples], {str(m): size for m, size in enumerate(sizes)})
        batches = [[samples[k] for k in part] for part in parts.values()]
        if all(map(fits, batches)):
            candidates.append(batches)
    return min(candidates, key=makespan)


def _shapes(count: int) -> Iterator[tuple[float, ...]]:
    """Relative sizes of at most `count` micro-batches, which double from either end up to a plateau."""
    for fewer in range(max(3, count // 2), count + 1):
        ramp = [2.0 ** min(m, fewer - 1 - m) for m in range(fewer)]
        yield from dict.fromkeys(tuple(min(size, plateau) for size in ramp) for plateau in PLATEAUS)
