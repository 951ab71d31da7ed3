"""Converts what an earlier release has stored, right after it is read. No other code knows of earlier releases."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal.job.model import NEXT_TOKEN
from shoal.utils.files import Source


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
    return tables
