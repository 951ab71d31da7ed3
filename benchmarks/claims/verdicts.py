"""The claims, their stored results, and the rules that turn a result into a verdict."""

from __future__ import annotations

import json
import operator
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from shoal.job import recipes

HERE = Path(__file__).parent
RESULTS = HERE / "results"
TITLE_PAPERS = ("fusionllm", "promise-to-practice")
"""Recipes whose claims, one for each component, have a file, a module and a page of their own."""
COMPARISONS = {">=": operator.ge, "<=": operator.le}
TIMING_NOISE = 1.25
"""The factor by which runs of one job in the lab usually differ at most."""
CONTRADICTION = 1.5
"""The factor between a measurement and its prediction from which they contradict each other."""
Claim = Mapping[str, Any]
Attempt = Mapping[str, Any]


@dataclass(frozen=True)
class Figure:
    """What an experiment has found.

    Args:
        runs: the value for each seed.
        control: for a test of quality, the same for a side that is known to be worse.
        predicted: for a measurement, the simulator's value.
    """

    runs: Sequence[float]
    control: Sequence[float] = ()
    predicted: float | None = None

    @property
    def value(self) -> float:
        return median(self.runs)

    @property
    def contradicts_simulator(self) -> bool:
        if self.predicted is None:
            return False
        return max(self.value, self.predicted) > CONTRADICTION * min(self.value, self.predicted)


@dataclass(frozen=True)
class Verdict:
    label: str
    reason: str = ""


def load_claims() -> dict[str, Claim]:
    """All claims by name. Each lists the `recipes` that it judges."""
    claims = {}
    for paper in (*TITLE_PAPERS, None):
        path = HERE / f"{(paper or 'claims').replace('-', '_')}.toml"
        for name, claim in tomllib.loads(path.read_text(encoding="utf-8")).items():
            claims[name] = {"recipes": [paper or name], **claim}
    return claims


def load_attempts(name: str) -> list[Attempt]:
    """The stored results of a claim, the oldest first."""
    path = RESULTS / f"{name}.json"
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else []


def thresholds(claim: Claim) -> dict[str, str]:
    """Figure → a threshold such as ``">= 1.1"``, or "" for a figure that is only reported."""
    return {**claim.get("measured", {}), **claim.get("simulated", {})}


def recipe_settings(claim: Claim) -> dict[str, list[str]]:
    return {name: list(recipes.load(name).overrides) for name in claim["recipes"]}


def current_figures(claim: Claim, attempts: Sequence[Attempt]) -> dict[str, Figure]:
    """The figures of the last attempt; none if a threshold or a recipe has changed since."""
    if not attempts:
        return {}
    last = attempts[-1]
    if last["thresholds"] != thresholds(claim) or last.get("recipes") != recipe_settings(claim):
        return {}
    return {name: Figure(**fields) for name, fields in last["figures"].items()}


def holds(value: float, threshold: str) -> bool:
    sign, limit = threshold.split()
    return COMPARISONS[sign](value, float(limit))


def verdict(claim: Claim, figures: Mapping[str, Figure]) -> Verdict:
    if "inspired" in claim:
        return Verdict("inspired by", claim["inspired"])
    if "inconclusive" in claim:
        return Verdict("inconclusive", claim["inconclusive"])
    if not figures:
        return Verdict("inconclusive", "The experiment has not run with the current recipe and thresholds.")
    doubts = []
    for name, threshold in thresholds(claim).items():
        if not threshold:
            continue
        own = list(_doubts(claim, name, figures[name]))
        if not own and not holds(figures[name].value, threshold):
            return Verdict("not reproduced")
        doubts += own
    if doubts:
        return Verdict("inconclusive", " ".join(dict.fromkeys(doubts)))
    return Verdict("reproduced" if claim["deciding"] in claim.get("measured", {}) else "reproduced in simulation")


def _doubts(claim: Claim, name: str, figure: Figure) -> Iterator[str]:
    """The reasons for which a figure shows neither that its threshold holds nor that it fails."""
    threshold = thresholds(claim)[name]

    def disagree(*values: float) -> bool:
        return len({holds(value, threshold) for value in values}) > 1

    if disagree(*figure.runs):
        yield "The runs lie on both sides of a threshold."
    is_single_timing = len(figure.runs) == 1 and name == claim["deciding"] and name in claim.get("measured", {})
    if is_single_timing and disagree(figure.value / TIMING_NOISE, figure.value * TIMING_NOISE):
        yield "The only run is too near its threshold."
    if figure.predicted is not None and figure.contradicts_simulator and disagree(figure.value, figure.predicted):
        yield "The simulator contradicts the measurement."
    if name in claim.get("quality", ()) and holds(figure.value, threshold):
        if not figure.control:
            yield "The test of quality has no control."
        elif holds(median(figure.control), threshold):
            yield "The baseline passes this test with half of its steps too, so it shows little."
