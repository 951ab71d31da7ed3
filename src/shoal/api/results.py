"""A run's losses, from the files in its folder. Does not import torch."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from shoal.processes.logs import objects
from shoal.runtime.loop.folder import RunFolder

HELD_OUT = "held_out_"

Row = dict[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Results:
    """The fields are the properties of `shoal.api.run.Run`."""

    history: list[Row]
    steps: int
    loss_before: float | None
    loss: float | None
    accuracy: float | None
    bits_per_byte: float | None


def read_summary(folder: RunFolder) -> dict[str, Any] | None:
    with suppress(OSError, ValueError):
        return json.loads(folder.summary.read_bytes())
    return None


def read_history(folder: RunFolder) -> list[Row]:
    """The rows of all sessions so far."""
    try:
        return history_of(objects(folder.metrics.read_bytes()))
    except OSError:
        return []


def history_of(reports: Iterable[Mapping[str, Any]]) -> list[Row]:
    """One row for each step that has a report, with its numbers. Those of an evaluation begin with `HELD_OUT`."""
    rows = dict[int, Row]()
    for report in reports:
        if report.get("kind") in ("step", "eval"):
            prefix = HELD_OUT if report["kind"] == "eval" else ""
            row = rows.setdefault(report["step"], {"step": report["step"]})
            for name, value in report.items():
                if name != "step" and isinstance(value, int | float):
                    row[prefix + name] = value
    return [rows[step] for step in sorted(rows)]


def results_of(history: list[Row], summary: Mapping[str, Any] | None) -> Results:
    """Without a `summary`, the run is active or was killed, and its latest evaluation counts."""
    evaluations = {int(row["step"]): row for row in history if f"{HELD_OUT}loss" in row}
    loss_before = evaluations.get(0, {}).get(f"{HELD_OUT}loss")
    if summary is None:
        steps = int(history[-1]["step"]) if history else 0
        used = evaluations.get(max(evaluations, default=0), {})
    else:
        steps = summary["step"]
        loss_before = summary.get("held_out_before") or loss_before
        best = summary.get("best_checkpoint")
        used = summary
        if best:  # a member that joined later has only the loss of that evaluation
            used = evaluations.get(int(best.rpartition("-")[2])) or {f"{HELD_OUT}loss": summary["lowest"]["loss"]}
    return Results(
        history=history,
        steps=steps,
        loss_before=loss_before,
        loss=used.get(f"{HELD_OUT}loss"),
        accuracy=used.get(f"{HELD_OUT}accuracy"),
        bits_per_byte=used.get(f"{HELD_OUT}bits_per_byte"),
    )
