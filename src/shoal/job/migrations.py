"""Converts what an earlier release has stored, right after it is read. No other code knows of earlier releases."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal.job.model import NEXT_TOKEN
from shoal.utils.files import Source

REMOVED_KEYS = (
    ("data", "rendering"),
    ("grpo", "csv_numbers"),
    ("optimizer", "outer_step"),
    ("optimizer", "matrices"),
    ("compress", "compact_gradients"),
)


def stored_source(path: str | Path) -> Source:
    """The job file of a run, in today's keys.

    Raises:
        UserError: it cannot be read.
    """
    source = Source.read(path)
    return replace(source, raw=job_tables(source.raw))


def job_tables(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The tables of a stored job in today's keys."""
    tables = copy.deepcopy(dict(stored))
    model = tables.get("model", {})
    data = tables.get("data", {})
    model.setdefault("towers", True)
    model.setdefault("task", "causal-lm" if model.get("loss") in (None, NEXT_TOKEN) else "custom")
    model.get("adapt", {}).setdefault("routers", True)
    if data.get("source") == "files" and "pack" not in data:
        data.setdefault("encoding", "bytes")
    for table, key in REMOVED_KEYS:
        tables.get(table, {}).pop(key, None)
    for table, key in ((model, "kernels"), (model.get("adapt", {}), "experts")):
        if table.get(key) == "legacy":
            del table[key]
    _convert_mixing(tables.get("mixing"))
    return tables


def plan_fields(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of a stored plan in today's keys."""
    fields = {**stored, "sync": copy.deepcopy(stored["sync"])}
    for sync in fields["sync"]:
        _convert_mixing(sync["mixing"])
    return fields


def _convert_mixing(mixing: Any) -> None:
    """Remove the options that no longer exist from an algorithm's table, and from the tables within it."""
    if not isinstance(mixing, dict):
        return
    if mixing.get("name") == "zero-one-adam":
        mixing.pop("before_freeze", None)
    for inner in (mixing.get("between"), *mixing.get("group", ())):
        _convert_mixing(inner)
