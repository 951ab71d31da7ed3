"""MetaInf: how good is the planner that experience chooses, without a trial?

    python benchmarks/claims/metainf.py            # on 60 random problems that it has not seen: four minutes
    python benchmarks/claims/metainf.py --learn    # first writes Shoal's experience anew, of 240 others: twenty more

Learn anew when a planner is added to those that "auto" tries, or one finds other plans. Steps are as long as the
planners' estimate says. A choice that finds nothing is followed by the next one, as the planner "metainf" does it.

Result on 55 problems: its plans are estimated to be 2.1 % slower than those of `auto`, and 55 % at worst. It takes 0.45
of the planning time.
"""

from __future__ import annotations

import math
import sys
import time
import warnings
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

import numpy as np
from problems import problem
from sklearn.gaussian_process import GaussianProcessRegressor
from sklearn.gaussian_process.kernels import ConstantKernel, Matern, WhiteKernel

from shoal.errors import UserError
from shoal.planners import Estimator, tried
from shoal.planners._candidates import best_of
from shoal.planners._cases import Case
from shoal.planners.costs.experience import FILE, Kernel, case_of, logs, simulated

LEARNED, HELD_OUT = range(240), range(3000, 3060)
NAMES = tried(2)[0]


def cases(seeds: Sequence[int]) -> Iterator[tuple[Case, dict[str, float]]]:
    """Of the problems that somebody has a plan for, with the seconds of CPU that each planner took."""
    for seed in seeds:
        made, steps, took = problem(seed), dict[str, float | None](), dict[str, float]()
        for name in NAMES:
            score, began = Estimator(made), time.process_time()
            try:
                steps[name] = score(best_of([name], made, score)).step_s
            except UserError:
                steps[name] = None
            took[name] = time.process_time() - began
        print(f"problem {seed}", end="\r", file=sys.stderr, flush=True)
        if any(steps.values()):
            yield case_of(made, steps), took


def fitted(points: np.ndarray, values: np.ndarray) -> Kernel:
    lengths: Any = 4.0 * points.std(axis=0)
    kernel: Any = ConstantKernel(values.var()) * Matern(lengths, (0.5, 100.0), nu=1.5) + WhiteKernel(0.01, (1e-3, 1.0))
    with warnings.catch_warnings(action="ignore"):  # a ratio that does not matter has no length
        found: Any = GaussianProcessRegressor(kernel).fit(points, values - values.mean(axis=0)).kernel_
    signal, chance = round(found.k1.k1.constant_value, 5), round(found.k2.noise_level, 5)
    return Kernel(lengths=found.k1.k2.length_scale.round(2).tolist(), signal=signal, chance=chance)


def learn(found: Sequence[Case]) -> None:
    points, values = np.array([case.situation for case in found]), np.array([[*logs(case).values()] for case in found])
    hard = values.mean(axis=1, keepdims=True)
    kernels = [fitted(points, each).model_dump_json() for each in (hard, values - hard)]
    rows = ",\n".join(case.model_dump_json(exclude_defaults=True) for case in found)
    FILE.write_text(f'{{"hard": {kernels[0]},\n"own": {kernels[1]},\n"cases": [\n{rows}\n]}}\n', encoding="utf-8")


def held_out() -> None:
    slower, spent, inside = dict[str, list[float]](), dict[str, float](), list[bool]()
    for case, took in cases(HELD_OUT):
        guessed, true = simulated().guess(case.situation, NAMES), logs(case)
        inside += [each.low_s <= math.exp(true[name]) <= each.high_s for name, each in guessed.items()]
        ranked = [name for name in sorted(NAMES, key=lambda name: guessed[name].step_s) if case.slower[name]]
        choices = {"auto": NAMES, "metainf, asked = 1": ranked[:1], "metainf": ranked[:2]}
        for label, asked in (choices | {name: [name if case.slower[name] else ranked[0]] for name in NAMES}).items():
            slower.setdefault(label, []).append(math.exp(min(true[name] for name in asked) - min(true.values())))
            spent[label] = spent.get(label, 0.0) + sum(took[name] for name in asked)
    for label, found in slower.items():
        told = f"{fmean(found) - 1:6.1%} slower than the best, {max(found) - 1:4.0%} at worst"
        near = f"within 1 % in {sum(each < 1.01 for each in found)} of {len(found)}"
        print(f"{label:20}{told}; {near}; planning {spent[label] / spent['auto']:.2f} of auto's")
    print(f"{fmean(inside):.0%} of the steps are where nine of ten were expected")


if __name__ == "__main__":
    if "--learn" in sys.argv:
        learn([case for case, _ in cases(LEARNED)])
    held_out()
