"""How the experiments compare methods, so that every side gets the same treatment.

Quality: each side takes the best of the same learning rates on a seed of its own, and then runs with three other seeds.
Speed: the sides take turns in the lab, and each one's median counts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

from lab import measure
from rows import MOMENTUM, Result, Row, at_once, run

from shoal.errors import Diverged

FASHION = Path(__file__).with_name("fashion.toml")
PUBLISHED = FASHION.with_name("published.toml")
SEEDS = (0, 1, 2)
TUNING_SEED = 100
RATES = (0.01, 0.03, 0.1)
"""For SGD with momentum. A side whose best rate is at an end of the list also tries the next one beyond it."""
MOST_EXTENSIONS = 3
Figures = dict[str, float]

_known: dict[tuple[Row, int], Result | None] = {}


def fashion(mixing: str, *, optimizer: str = MOMENTUM, steps: int = 400, workers: int = 8) -> Row:
    """An MLP on Fashion-MNIST, with 256 images per step."""
    return Row(mixing=mixing, optimizer=optimizer, rate=0.03, steps=steps, workers=workers, job=FASHION)


def published(mixing: str, *, steps: int, workers: int) -> Row:
    """LoRA on distilgpt2, with 128 tokens per step."""
    row = Row(mixing=mixing, optimizer='name="adamw", clip=1.0', rate=2e-3, steps=steps, workers=workers, job=PUBLISHED)
    return replace(row, speed="50 GFLOP/s", memory="8 GiB")


def ring(workers: int) -> str:
    """The topology of most papers: both neighbours, with weights of a third."""
    return f'topology={{name="graph", edges={[[k, (k + 1) % workers] for k in range(workers)]}}}'


def _run(asked: tuple[Row, int]) -> Result | None:
    try:
        return run(asked[0], seed=asked[1])
    except Diverged:
        return None


def _simulated(asked: Sequence[tuple[Row, int]]) -> list[Result | None]:
    """None for a run that diverges. Experiments share the runs that they have in common."""
    new = [each for each in dict.fromkeys(asked) if each not in _known]
    _known.update(zip(new, at_once(_run, new), strict=True))
    return [_known[each] for each in asked]


def tuning_cost(row: Row) -> float:
    """The final loss on the tuning seed, or the negated `Row.accuracy`."""
    (result,) = _simulated([(row, TUNING_SEED)])
    if result is None or math.isnan(result.loss):
        return math.inf
    return result.loss if row.accuracy is None else -result.accuracy


def tuned(
    sides: Mapping[str, Row], rates: Sequence[float] = RATES, extensions: int = MOST_EXTENSIONS
) -> dict[str, Row]:
    """Each side with the learning rate that has the lowest `tuning_cost`."""
    tried = {name: list(rates) for name in sides}
    best: dict[str, float] = {}
    for _ in range(1 + extensions):
        _simulated([(replace(sides[name], rate=rate), TUNING_SEED) for name in sides for rate in tried[name]])
        for name, own in tried.items():
            best[name] = min(own, key=lambda rate, name=name: tuning_cost(replace(sides[name], rate=rate)))
            if best[name] == own[0]:
                own.insert(0, round(own[0] / 3, 6))
            elif best[name] == own[-1]:
                own.append(round(own[-1] * 3, 6))
    print(f"  learning rates: {best}", flush=True)
    return {name: replace(row, rate=best[name]) for name, row in sides.items()}


def seeded(sides: Mapping[str, Row]) -> dict[str, list[Result]]:
    """The simulated run of each side with each of `SEEDS`.

    Raises:
        Diverged: one of them has.
    """
    results = iter(_simulated([(row, seed) for row in sides.values() for seed in SEEDS]))
    found = {name: [result for _ in SEEDS if (result := next(results)) is not None] for name in sides}
    for name, own in found.items():
        if len(own) < len(SEEDS):
            raise Diverged(f"{name} diverges at its tuned learning rate")
        accuracies = "".join(f" {each.accuracy:.1%}" for each in own if not math.isnan(each.accuracy))
        print(f"  {name}: " + " ".join(f"{each.loss:.4f}" for each in own) + accuracies, flush=True)
    return found


def points_lost(results: Sequence[Result], baseline: Sequence[Result]) -> float:
    """Of held-out accuracy, in per cent, on average."""
    return 100 * (fmean(each.accuracy for each in baseline) - fmean(each.accuracy for each in results))


def mean_loss(results: Sequence[Result]) -> float:
    return fmean(each.loss for each in results)


def loss_ratio(results: Sequence[Result], baseline: Sequence[Result]) -> float:
    return mean_loss(results) / mean_loss(baseline)


def sooner(
    results: Sequence[Result], baseline: Sequence[Result], unit: Callable[[Result], float] = lambda result: 1.0
) -> float:
    """How many times sooner than the baseline a side has the lowest held-out loss that both reach; the median over the
    seeds. Time is counted in steps of the length `unit`."""
    ratios = []
    for own, other in zip(results, baseline, strict=True):
        target = max(min(loss for _, loss in each.losses) for each in (own, other))
        ratios.append(other.steps_to(target) * unit(other) / (own.steps_to(target) * unit(own)))
    return median(ratios)


def measured(sides: Mapping[str, Row], rounds: int = len(SEEDS)) -> dict[str, list[Result]]:
    """Runs of each side in the lab, with the seeds in turn. One round suffices where the link sets the time."""
    found: dict[str, list[Result]] = {name: [] for name in sides}
    for seed in SEEDS[:rounds]:
        for name, row in sides.items():
            found[name].append(measure(row, seed=seed))
    for name, own in found.items():
        print(f"  {name}: steps of " + ", ".join(f"{each.steady_s:.4f}" for each in own) + " s", flush=True)
    return found


def step_s(results: Sequence[Result]) -> float:
    return median(each.steady_s for each in results)


def speed_up(row: Row, baseline: Row, *, rounds: int = len(SEEDS)) -> float:
    """Of steps, in the lab."""
    found = measured({"baseline": baseline, "method": row}, rounds)
    return step_s(found["baseline"]) / step_s(found["method"])
