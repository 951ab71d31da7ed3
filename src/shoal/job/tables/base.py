"""What the tables of a job file have in common."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict

from shoal.utils.registry import Chosen

AUTO = "auto"
"""Leaves a choice to planning: the synchronisation algorithm by predicted time, offloading by available memory."""

ATTRIBUTE = r"^[A-Za-z_][\w.]*:[A-Za-z_][\w.]*$"
"""``package.module:callable``."""


class Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


class StrategyTable(BaseModel):
    """A table that names a strategy. Keys that are not declared here are that strategy's options."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)
    name: str

    @property
    def extra(self) -> dict[str, Any]:
        """The strategy's options, not yet validated."""
        return dict(self.model_extra or {})

    @property
    def chosen(self) -> Chosen:
        """The strategy with its options."""
        return {"name": self.name, **self.extra}
