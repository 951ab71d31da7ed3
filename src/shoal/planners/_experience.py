"""How well planners did before, and what follows from that for a problem that none of them has seen.

A problem is told by a few ratios, its `situation`. What is learned is the logarithm of how many times longer a step
takes than if all devices did nothing but compute. It is the sum of two Gaussian processes: how hard the situation is,
and how a planner differs from the others there. So a run of one planner says something of all.

``experience.json`` has what simulations have shown, and the kernels that fit it; ``benchmarks/claims/metainf.py``
writes it. Users' own cases are added as they are, without fitting anything again.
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
from shoal.planners._estimate import Estimator
from shoal.planners._exchange import around, per_byte_s
from shoal.planners._links import LinkCost
from shoal.planners._protocol import Problem

FILE = Path(__file__).with_name("experience.json")
WORST = 3.0
"""A planner that is slower than so many times the best one, or finds nothing, counts as that slow."""
SURE = 1.645
"""Standard deviations within which nine of ten lie."""
NEWEST = 300
"""So many cases of a user count: time grows with the cube of their number."""


class Kernel(BaseModel):
    """Variances: `signal` falls off with the distance in `lengths`, `chance` is a situation's own."""

    lengths: tuple[float, ...]
    signal: float
    chance: float

    def __call__(self, a: np.ndarray, b: np.ndarray) -> np.ndarray:
        far = np.sqrt(3.0 * (((a[:, None] - b[None]) / self.lengths) ** 2).sum(axis=-1))
        return self.signal * (1.0 + far) * np.exp(-far) + self.chance * (far == 0.0)


@dataclass(frozen=True, slots=True)
class Guess:
    """Seconds of a step, and between which it is in nine cases of ten."""

    step_s: float
    low_s: float
    high_s: float


class Experience(BaseModel):
    """Args:
    hard, own: of what all planners have in common, and of what each has beyond that.
    """

    hard: Kernel
    own: Kernel
    cases: tuple[Case, ...]

    def guess(self, at: Sequence[float], planners: Sequence[str], least_s: float = 1.0) -> dict[str, Guess]:
        """What each planner's step would take in this situation, in which computing alone takes `least_s`."""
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
    """Planner → what is learned of it."""
    worst = WORST * min(each for each in case.slower.values() if each is not None)
    return {name: math.log(min(each or worst, worst)) for name, each in case.slower.items()}


@cache
def simulated() -> Experience:
    """What Shoal comes with."""
    return Experience.model_validate_json(FILE.read_bytes())


def guesses(problem: Problem, planners: Sequence[str]) -> dict[str, Guess]:
    """What each planner's step would take, by `simulated` and the problem's own experience; the fastest first."""
    at, least_s = situation(problem)
    known = simulated().model_copy(update={"cases": (*simulated().cases, *problem.experience[-NEWEST:])})
    return dict(sorted(known.guess(at, planners, least_s).items(), key=lambda each: (each[1].step_s, each[0])))


def case_of(problem: Problem, steps: Mapping[str, float | None], *, measured: bool = False) -> Case:
    """Of planners whose steps took so many seconds; None: it found nothing."""
    at, least_s = situation(problem)
    slower = {name: step_s and float(f"{step_s / least_s:.4g}") for name, step_s in steps.items()}
    return Case(situation=at, slower=slower, measured=measured)


def situation(problem: Problem) -> tuple[tuple[float, ...], float]:
    """Logarithms of ratios that hang on no names, and the seconds of a step if all devices did nothing but compute."""
    estimator, devices = Estimator(problem), problem.cluster.devices
    chain, names, count = estimator.chain, problem.cluster.peers, len(devices)
    every = chain.over(range(chain.count))
    alone = [
        sum(d.seconds(*chain.work(every, d.name).cost(kind, 1, problem.recompute)) for kind in "FB") for d in devices
    ]
    speeds = [1.0 / max(seconds, 1e-12) for seconds in alone]
    least_s, kept = problem.batch / sum(speeds), chain.kept(range(chain.count))
    ways = around(estimator.wires, names) or [LinkCost(0.0, math.inf, ())]
    crossing = problem.batch * float(np.median(np.add(*chain.cut_bytes(1))))
    flops, trained = (np.diff(sums) / (sums[-1] or 1.0) for sums in (chain.flops, chain.trainable))
    memory, rows = sum(d.memory_bytes for d in devices), min((one.rows for one in problem.linear), default=1e3)
    ratios = (
        count,
        count / len({device.host for device in devices}),
        max(speeds) / min(speeds),
        problem.batch / problem.micro / count,
        count * flops.max(),  # the largest layer, of what a device is to do
        np.abs(flops - trained).sum(),  # parameters are not where the work is
        kept.state / min(device.memory_bytes for device in devices),
        (kept.state + count * problem.micro * kept.saved * (not problem.recompute)) / memory,
        per_byte_s(estimator.wires, names) * sum(chain.trained_bytes) / least_s,
        crossing / min(way.rate for way in ways) / least_s,
        crossing / max(way.rate for way in ways) / least_s,
        count * max(way.latency_s for way in ways) / least_s,
        problem.batch * rows / 1e3,  # factors are small
    )
    return tuple(round(math.log(0.03 + min(ratio, 1e3)), 3) for ratio in ratios), least_s
