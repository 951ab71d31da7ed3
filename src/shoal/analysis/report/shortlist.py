"""The text of a `Shortlist`: a table of the policies' choices and their rivals, at equal loss."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.analysis.predict.forecast import Objective
from shoal.analysis.predict.shortlist import OWN, Entry, Shortlist
from shoal.analysis.report.predicting import conditions, fitted
from shoal.job import Job
from shoal.utils import text

HEADS = ("mixing", "step", "steps to equal loss", "time to equal loss", "source", "exposed", "sent", "$ a step")
DISPENSABLE = ("sent", "exposed", "source", "$ a step")
"""Columns that are dropped in a narrow terminal, in this order."""
ALONE = "alone"
SWEEP = "--sweep also predicts the step times of the other algorithms, which can take minutes"


def shortlist_lines(found: Shortlist, job: Job, objective: Objective, *, columns: int | None = None) -> list[str]:
    """The table, the method of each row, and a recommendation.

    Args:
        columns: the terminal's width; None for no limit.
    """
    entries = [*found.entries]
    if found.alone:
        device, forecast = found.alone[objective]
        entries.append(Entry(name=ALONE, method=f"{device} computes the whole batch", forecast=forecast, steps=1.0))
    table = text.Table(HEADS, [_row(entry, job) for entry in entries])
    if all(entry.forecast.dollars is None for entry in entries):
        table = table.without("$ a step")
    lines = ["", *(f"{_label(entry.name)}: {entry.method}" for entry in entries)]
    lines += [f"left out: {_label(name)}: {why}" for name, why in found.refused.items()]
    lines += ["", *_recommendation(entries, job, objective)]
    return fitted(table, lines, columns, DISPENSABLE)


def _label(name: str) -> str:
    return {OWN: OWN, ALONE: "one machine alone"}.get(name, f'policy = "{name}"')


def _row(entry: Entry, job: Job) -> tuple[str, ...]:
    forecast = entry.forecast
    return (
        _label(entry.name),
        text.clock(forecast.step_s),
        "not known" if entry.steps is None else f"{entry.steps:.2f} x",
        "–" if entry.steps is None else text.clock(forecast.step_s * entry.steps * job.run.steps),
        forecast.prediction.source_label,
        text.clock(forecast.exposed_s),
        text.size(forecast.sent_bytes),
        "–" if forecast.dollars is None else f"{forecast.dollars:.3g}",
    )


def _recommendation(entries: Sequence[Entry], job: Job, objective: Objective) -> list[str]:
    """Of equal entries it names the job as written, and then the most exact."""
    priced = [(entry.steps, entry) for entry in reversed(entries) if entry.steps is not None]
    if not priced:
        return []
    steps, best = min(priced, key=lambda pair: pair[0] * pair[1].forecast.cost(objective))
    total = round(steps * job.run.steps)
    price = "" if best.forecast.dollars is None else f", {total * best.forecast.dollars:.4g} $"
    took = f"{text.plural(total, 'step')} in {text.clock(total * best.forecast.step_s)}{price}"
    return [f"least {objective} to equal loss: {_label(best.name)}: {took}", *conditions(best.forecast.step_s, job)]
