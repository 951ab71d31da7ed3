"""What inexact methods cost in loss when all weights are trained: real losses, so the load does not matter.

    python benchmarks/claims/all_weights.py [--steps 1024] [ROW ...]

A GPT of 0.13 M parameters learns Python source from scratch, with 64 samples of 16 tokens in a step. One machine trains
for several lengths, each at its best learning rate. All other rows have the rate that is best for the full length.

A row's *cost* is its steps, divided by those in which one machine reaches the same held-out loss. The prices in
`shoal.mixing.loss_costs` follow these costs. All rows take about forty minutes of one core.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import pairwise, product

from rows import Row, at_once, run

from shoal.mixing.group_rule import SMALLEST_GROUP, outer_momentum

MINIATURE = Row(mixing="", workers=1, steps=1024).having(
    "model.args={layers=2, width=64, heads=4, tied=false}",
    "data.sequence=16",
    "batch={size=64, micro=64}",
    "run.eval_batches=128",
)
RATES = (0.0015, 0.003, 0.006)
SHORTENINGS = (8, 4, 2, 1)
GROUPS = ((2, 1), (2, 8), (2, 32), (4, 8), (8, 4), (8, 16), (16, 8))
"""Members, and their period."""
FOUR_STAGES = 'plan={name="manual", devices=["a-0", "a-1", "a-2", "a-3"], cuts=["blocks.0", "blocks.1", "norm"]}'
CUT_CODECS = {
    "8 bits": 'name="rotated", bits=8',
    "6 and 4 bits": 'name="rotated", bits=6, gradients="rotated/4"',
    "4 bits": 'name="rotated", bits=4',
    "AdaTopK": 'policy="adaptive", factor=4.0, values="int8"',
}


@dataclass(frozen=True)
class Baseline:
    """One machine's best loss for each length of a run, and its best `rate` for the longest."""

    losses: Mapping[int, float]
    rate: float

    def steps_to(self, loss: float) -> float:
        """Interpolated in the logarithm of the steps, and extrapolated at both ends."""
        segments = list(pairwise(sorted(self.losses.items())))
        (fewer, higher), (more, lower) = next((each for each in segments if loss >= each[1][1]), segments[-1])
        return fewer * (more / fewer) ** ((higher - loss) / (higher - lower))


def final_loss(row: Row) -> float:
    """Through the codecs at the cuts, or without them, whichever is higher."""
    result = run(row)
    return max(result.loss, result.compressed_losses[-1][1])


def baseline_of(row: Row) -> Baseline:
    trials = list(product((row.steps // each for each in SHORTENINGS), RATES))
    rows = [replace(row, steps=steps, rate=rate) for steps, rate in trials]
    losses = dict(zip(trials, at_once(final_loss, rows), strict=True))
    best: dict[int, float] = {}
    for (steps, rate), loss in losses.items():
        print(f"one machine, {steps} steps at {rate}: {loss:.3f}", flush=True)
        best[steps] = min(loss, best.get(steps, math.inf))
    return Baseline(best, min(RATES, key=lambda rate: losses[row.steps, rate]))


def rows_of(alone: Row) -> dict[str, Row]:
    rows = {}
    for members, period in GROUPS:
        momentum = outer_momentum(members=members, period=period, rounds=alone.steps / period)
        mixing = f'name="adaptive", period={period}, momentum={momentum if members >= SMALLEST_GROUP else 0.0}'
        rows[f"{members} members, period {period}"] = replace(alone, workers=members, mixing=mixing)
    for name, options in (("int4 gradients", 'codec="int4"'), ("late int8 gradients", 'codec="int8", late=true')):
        rows[name] = replace(alone, workers=4, mixing=f'name="adaptive", {options}')
    for name, table in CUT_CODECS.items():
        rows[f"{name} at three cuts"] = replace(alone, workers=4).having(FOUR_STAGES, f"compress={{{table}}}")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", help="only the rows whose names contain one of these words")
    parser.add_argument("--steps", type=int, default=MINIATURE.steps)
    options = parser.parse_args()
    alone = replace(MINIATURE, steps=options.steps)
    baseline = baseline_of(alone)
    rows = rows_of(replace(alone, rate=baseline.rate))
    rows = {name: row for name, row in rows.items() if any(word in name for word in options.rows or [""])}
    print(f"{'':28}{'loss':>7}{'cost':>7}")
    for name, loss in zip(rows, at_once(final_loss, rows.values()), strict=True):
        print(f"{name:28}{loss:7.3f}{alone.steps / baseline.steps_to(loss):7.2f}", flush=True)


if __name__ == "__main__":
    main()
