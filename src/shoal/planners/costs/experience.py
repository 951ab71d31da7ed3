"""Predict each planner's step time on a new problem from its results on earlier ones.

A problem is described by a few ratios, its `situation`. The target is the logarithm of step time over compute-only
time. It is modelled as the sum of two Gaussian processes, the problem's difficulty and each planner's deviation from
it, so a result of one planner informs the predictions of all.

``experience.json`` holds simulated cases and the kernels fitted to them; ``benchmarks/claims/metainf.py`` writes it.
A user's own cases are added without refitting.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import fmean

import numpy as np
from pydantic import BaseModel

from shoal.planners._cases import Case
from shoal.planners._protocol import Problem
from shoal.planners.costs.collectives import per_byte_s, ring_links
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.links import LinkCost

FILE = Path(__file__).with_name("experience.json")
WORST = 3.0
"""Step times are capped at this multiple of the best planner's; finding no plan counts as the cap."""
SURE = 1.645
"""Half-width of a 90% interval, in standard deviations."""
NEWEST = 300
"""The number of a user's cases that are used; inference is cubic in it."""


class Kernel(BaseModel):
    """A Matérn 3/2 kernel with length scales `lengths` and variance `signal`, plus per-problem variance `chance`."""

    lengths: tuple[float, ...]
    signal: float
    chance: float

    def __call__(self, a: np.ndarray, b: np.ndarray) -> np.ndarray:
        far = np.sqrt(3.0 * (((a[:, None] - b[None]) / self.lengths) ** 2).sum(axis=-1))
        return self.signal * (1.0 + far) * np.exp(-far) + self.chance * (far == 0.0)


@dataclass(frozen=True, slots=True)
class Guess:
    """A predicted step time and its 90% interval, in seconds."""

    step_s: float
    low_s: float
    high_s: float


class Experience(BaseModel):
    """Known cases, with the kernels of the problem's difficulty (`hard`) and of each planner's deviation (`own`)."""

    hard: Kernel
    own: Kernel
    cases: tuple[Case, ...]

    def guess(self, at: Sequence[float], planners: Sequence[str], least_s: float = 1.0) -> dict[str, Guess]:
        """Predict each planner's step time for features `at` and a compute-only time of `least_s`."""
        rows = [(k, name, log) for k, case in enumerate(self.cases) for name, log in logs(case).items()]
        seen, everywhere = len(rows), fmean(log for *_, log in rows)
        names = np.array([*(name for _, name, _ in rows), *planners])
        level = {name: fmean([everywhere, *(log for _, own, log in rows if own == name)]) for name in {*names}}
        points = np.array([*(case.situation for case in self.cases), at])
        pairs = np.ix_(*2 * [[*(k for k, *_ in rows), *[-1] * len(planners)]])
        alike = self.hard(points, points)[pairs] + self.own(points, points)[pairs] * (names[:, None] == names)
        noise = np.diag([1e-6 if self.cases[k].measured else 1e-4 for k, *_ in rows])  # a run overrules a simulation
        weights = np.linalg.solve(alike[:seen, :seen] + noise, alike[:seen, seen:])
        means = np.array([log - level[name] for _, name, log in rows]) @ weights
        spreads = SURE * np.sqrt(np.maximum(0.0, alike.diagonal()[seen:] - (alike[:seen, seen:] * weights).sum(axis=0)))
        return {  # rounded, so that every processor ranks them alike
            name: Guess(*(least_s * math.exp(round(level[name] + mean + by, 5)) for by in (0.0, -spread, spread)))
            for name, mean, spread in zip(planners, means, spreads, strict=True)
        }


def logs(case: Case) -> dict[str, float]:
    """Planner → its regression target."""
    worst = WORST * min(each for each in case.slower.values() if each is not None)
    return {name: math.log(min(each or worst, worst)) for name, each in case.slower.items()}


@cache
def simulated() -> Experience:
    """The built-in cases."""
    return Experience.model_validate_json(FILE.read_bytes())


def guesses(problem: Problem, planners: Sequence[str]) -> dict[str, Guess]:
    """Predict each planner's step time from the built-in cases and the user's, fastest first."""
    at, least_s = situation(problem)
    known = simulated().model_copy(update={"cases": (*simulated().cases, *problem.experience[-NEWEST:])})
    return dict(sorted(known.guess(at, planners, least_s).items(), key=lambda each: (each[1].step_s, each[0])))


def case_of(problem: Problem, steps: Mapping[str, float | None], *, measured: bool = False) -> Case:
    """A case from each planner's step time in seconds; None if it found no plan."""
    at, least_s = situation(problem)
    slower = {name: step_s and float(f"{step_s / least_s:.4g}") for name, step_s in steps.items()}
    return Case(situation=at, slower=slower, measured=measured)


def situation(problem: Problem) -> tuple[tuple[float, ...], float]:
    """The problem's features (logarithms of ratios) and its compute-only step time."""
    estimator, devices = Estimator(problem), problem.cluster.devices
    chain, names, count = estimator.chain, problem.cluster.peers, len(devices)
    every = chain.over(range(chain.count))
    alone = [
        sum(d.seconds(*chain.work(every, d.name).cost(kind, 1, problem.recompute)) for kind in "FB") for d in devices
    ]
    speeds = [1.0 / max(seconds, 1e-12) for seconds in alone]
    least_s, kept = problem.batch / sum(speeds), chain.kept(range(chain.count))
    ways = ring_links(estimator.wires, names) or [LinkCost(0.0, math.inf, ())]
    crossing = problem.batch * float(np.median(np.add(*chain.cut_bytes(1))))
    flops, trained = (np.diff(sums) / (sums[-1] or 1.0) for sums in (chain.flops, chain.trainable))
    memory, rows = sum(d.memory_bytes for d in devices), min((one.rows for one in problem.linear), default=1e3)
    ratios = (
        count,
        count / len({device.host for device in devices}),
        max(speeds) / min(speeds),
        problem.batch / problem.micro / count,
        count * flops.max(),  # the largest layer relative to a device's share
        np.abs(flops - trained).sum(),  # mismatch between compute and parameters
        kept.state / min(device.memory_bytes for device in devices),
        (kept.state + count * problem.micro * kept.saved * (not problem.recompute)) / memory,
        per_byte_s(estimator.wires, names) * sum(chain.trained_bytes) / least_s,
        crossing / min(way.rate for way in ways) / least_s,
        crossing / max(way.rate for way in ways) / least_s,
        count * max(way.latency_s for way in ways) / least_s,
        problem.batch * rows / 1e3,  # size of gradient factors
    )
    return tuple(round(math.log(0.03 + min(ratio, 1e3)), 3) for ratio in ratios), least_s
