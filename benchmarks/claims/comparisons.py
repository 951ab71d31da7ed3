"""How the experiments compare methods, so that every side gets the same treatment.

Quality: each side takes the best of the same learning rates on a seed of its own, and then runs with three other seeds.
The control of a test of quality is the baseline with half of its steps.
Speed: the sides take turns in the lab, and the simulator predicts the same runs.
Sides are compared seed by seed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import median

from lab import measure
from rows import CORE, MOMENTUM, Result, Row, at_once, cluster_of, job_of, run
from verdicts import Figure

from shoal import cluster as clusters
from shoal.analysis.predict.planners import predicted
from shoal.errors import Diverged

FASHION = Path(__file__).with_name("fashion.toml")
PUBLISHED = FASHION.with_name("published.toml")
SEEDS = (11, 12, 13)
"""No experiment was designed or revised with these. One that is needs others for its next attempt."""
TUNING_SEED = 100
RATES = (0.01, 0.03, 0.1)
"""For SGD with momentum. A side whose best rate is at an end of the list also tries the next one beyond it."""
MOST_EXTENSIONS = 3
Figures = dict[str, Figure | float]
CONTROL = "half of the steps"

TUNED: dict[str, float] = {}
"""Side → the learning rate that `tuned` has last found for it. It is stored with a result."""
_known: dict[tuple[Row, int], Result | None] = {}
_measure = cache(measure)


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


def _audit(rows: Iterable[Row]) -> None:
    """Loads the jobs in this process, which stores how they differ from their recipes."""
    for row in rows:
        job_of(row)


def _run(asked: tuple[Row, int]) -> Result | None:
    row, seed = asked
    try:
        return (row.trainer or run)(row, seed=seed)
    except Diverged:
        return None


def _simulated(asked: Sequence[tuple[Row, int]]) -> list[Result | None]:
    """None for a run that diverges. Experiments share the runs that they have in common."""
    new = [each for each in dict.fromkeys(asked) if each not in _known]
    _audit(row for row, _ in new)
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
    TUNED.update(best)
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


def halved(row: Row) -> Row:
    return replace(row, steps=row.steps // 2)


def controlled(sides: Mapping[str, Row], baseline: str) -> dict[str, list[Result]]:
    """`seeded`, with the further side `CONTROL`."""
    return seeded({**sides, CONTROL: halved(sides[baseline])})


def paired(
    compare: Callable[[Result, Result], float],
    results: Sequence[Result],
    baseline: Sequence[Result],
    control: Sequence[Result] = (),
) -> Figure:
    """`compare` of each run and the baseline's run with the same seed."""
    return Figure(
        list(map(compare, results, baseline, strict=True)), list(map(compare, control, baseline, strict=True))
    )


def points_lost(results: Sequence[Result], baseline: Sequence[Result], control: Sequence[Result] = ()) -> Figure:
    """Of held-out accuracy, in per cent."""
    return paired(lambda own, other: 100 * (other.accuracy - own.accuracy), results, baseline, control)


def loss_ratio(results: Sequence[Result], baseline: Sequence[Result], control: Sequence[Result] = ()) -> Figure:
    return paired(lambda own, other: own.loss / other.loss, results, baseline, control)


def sooner(
    results: Sequence[Result], baseline: Sequence[Result], unit: Callable[[Result], float] = lambda result: 1.0
) -> Figure:
    """How many times sooner than the baseline a side has the lowest held-out loss that both reach. Time is counted in
    steps of the length `unit`."""

    def ratio(own: Result, other: Result) -> float:
        target = max(min(loss for _, loss in each.losses) for each in (own, other))
        return other.steps_to(target) * unit(other) / (own.steps_to(target) * unit(own))

    return paired(ratio, results, baseline)


def simulated_step_s(row: Row) -> float:
    """As `shoal plan` predicts it."""
    prediction = predicted(job_of(row), clusters.parse(cluster_of(row))).prediction
    assert prediction is not None
    return prediction.step_s


def simulated_steps(sides: Mapping[str, Row]) -> dict[str, float]:
    """`simulated_step_s` of each side."""
    _audit(sides.values())
    found = dict(zip(sides, at_once(simulated_step_s, sides.values()), strict=True))
    print(f"  steps: {found}", flush=True)
    return found


def measured(sides: Mapping[str, Row], rounds: int = len(SEEDS)) -> dict[str, list[Result]]:
    """Runs of each side in the lab, with the seeds in turn. One round suffices where the link sets the time."""
    found: dict[str, list[Result]] = {name: [] for name in sides}
    for seed in SEEDS[:rounds]:
        for name, row in sides.items():
            found[name].append(_measure(row, seed=seed))
    for name, own in found.items():
        print(f"  {name}: steps of " + ", ".join(f"{each.steady_s:.4f}" for each in own) + " s", flush=True)
    return found


def step_s(results: Sequence[Result]) -> float:
    return median(each.steady_s for each in results)


def late_sample_s(result: Result) -> float:
    """For a method that begins after a warm-up: seconds per target in the last half of the run."""
    return 1 / result.samples_per_s


def speed_up(
    row: Row,
    *baselines: Row,
    rounds: int = len(SEEDS),
    seconds: Callable[[Result], float] = lambda result: result.steady_s,
    timing: bool = True,
) -> Figure:
    """Over the fastest baseline, in the lab and as the simulator predicts it.

    Args:
        timing: whether the prediction can do without computing, as `Row.timing`.
    """

    def ratio(results: Sequence[Result]) -> float:
        return min(map(seconds, results[:-1])) / seconds(results[-1])

    sides = {f"baseline {number}": each for number, each in enumerate(baselines, 1)} | {"method": row}
    prediction = ratio(list(at_once(run, [replace(each, speed=CORE, timing=timing) for each in sides.values()])))
    found = measured(sides, rounds)
    return Figure([ratio(results) for results in zip(*found.values(), strict=True)], predicted=prediction)
