"""The stored results of planners on one problem; see `shoal.planners.costs.experience`."""

from __future__ import annotations

from typing import Self

from pydantic import BaseModel, ConfigDict, Field, PositiveFloat, model_validator

RATIOS = 13


class Case(BaseModel):
    """Results on one problem.

    Args:
        situation: the problem's features.
        slower: planner → step time over compute-only time; None if it found no plan.
        measured: the times are from real runs, not simulations.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    situation: tuple[float, ...] = Field(min_length=RATIOS, max_length=RATIOS)
    slower: dict[str, PositiveFloat | None]
    measured: bool = False

    @model_validator(mode="after")
    def _has_a_time(self) -> Self:
        if not any(self.slower.values()):
            raise ValueError("no planner has a time")
        return self

    @property
    def key(self) -> tuple[object, ...]:
        return self.situation, self.measured, *sorted(self.slower)
