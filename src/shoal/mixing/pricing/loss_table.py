"""The measured costs in loss, which `loss_costs.toml` holds.

A *cost* is a run's steps, divided by those in which one machine reaches the same held-out loss. Steps are always the
job's; a *stride* is the number of them that are taken at once, as one larger batch.
"""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from functools import cache
from importlib.resources import files


@dataclass(frozen=True, slots=True, kw_only=True)
class DeltaRun:
    """A run of equal members that stream deltas, with this outer `momentum`."""

    all_weights: bool
    members: float
    steps: float
    period: int
    momentum: float = 0.0
    stride: float = 1

    @property
    def rounds(self) -> float:
        return self.steps / self.stride / self.period


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRun:
    """A run with exact gradients and a larger batch."""

    all_weights: bool
    steps: float
    stride: float


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientRun:
    """A run that sums gradients in a `codec`, and may apply them one step `late`."""

    all_weights: bool
    codec: str
    late: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CutRun:
    """A pipeline whose activations have this `codec` at so many `cuts`. Gradients have the one that goes with it."""

    all_weights: bool
    codec: str
    cuts: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LossTable:
    """Runs, each with its cost."""

    deltas: list[tuple[DeltaRun, float]]
    batches: list[tuple[BatchRun, float]]
    gradients: list[tuple[GradientRun, float]]
    cuts: list[tuple[CutRun, float]]


@cache
def measured() -> LossTable:
    """The rows of all series."""
    document = tomllib.loads(files("shoal.mixing.pricing").joinpath("loss_costs.toml").read_text(encoding="utf-8"))
    kinds = {"deltas": DeltaRun, "batches": BatchRun, "gradients": GradientRun, "cuts": CutRun}
    table = LossTable(deltas=[], batches=[], gradients=[], cuts=[])
    for series in document["series"]:
        for name, kind in kinds.items():
            for row in series.get(name, ()):
                cost = row.pop("cost")
                getattr(table, name).append((kind(all_weights=series["all_weights"], **row), cost))
    return table
