"""The data of a run's charts, in the form that ``page.js`` draws.

A point's place is the number of steps done, as in the terminal, so 0 is before training.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from shoal.analysis.report.page.content import Told
from shoal.analysis.report.task_metrics import metrics_in, sample_name
from shoal.core.tasks import described_task
from shoal.tasks._base import Metric

MOST_MARKS = 100
MOST_ABANDONED = 20
"""Of more abandoned stretches than this, the longest are drawn."""
Points = Mapping[int, float]
Curve = Sequence[float | None]

PARTS = 400
"""A long curve is thinned to the extremes of this many parts, which is more than a screen can resolve."""


def loss_chart(content: Told) -> dict[str, Any] | None:
    """Training and held-out loss as the terminal showed them, or before that each step's; None in timing mode."""
    training = content.reported.training or {step + 1: content.steps.loss(step) for step in content.steps.with_loss}
    task = described_task(content.prepared.job.model.task, content.prepared.job.base)
    sample = task.sample_name or sample_name(content.prepared.job.model.task, content.prepared.plan.tokens_per_sample)
    unit = f"{task.loss_unit} per {sample or 'token'}"
    abandoned = _abandoned(content, lambda fields: fields.get("loss"))
    return _chart(content, {"training": training, "held-out": content.held_out, **abandoned}, unit)


def accuracy_chart(content: Told) -> dict[str, Any] | None:
    """None if the run's task has no accuracy."""
    shares = {"training": content.reported.training_accuracy, "held-out": content.reported.held_out_accuracy}
    percentages = {name: {done: 100 * share for done, share in each.items()} for name, each in shares.items()}
    chart = _chart(content, percentages, "%")
    return chart and chart | {"range": [0, 100]}


def metric_chart(content: Told, metric: Metric) -> dict[str, Any] | None:
    """One of the task's own metrics."""
    task = content.prepared.job.model.task
    scale = 100 if metric.unit == "%" else 1
    curves = {}
    for name, kind in (("training", "step"), ("held-out", "eval")):
        reports = {done: metrics_in(fields, task) for done, fields in content.reported.fields[kind].items()}
        curves[name] = {done: scale * values[metric.name] for done, values in reports.items() if metric.name in values}
    curves |= _abandoned(content, lambda fields: metrics_in(fields, task).get(metric.name), scale)
    chart = _chart(content, curves, metric.unit or metric.name)
    return chart | {"range": [0, 100]} if chart and metric.unit == "%" else chart


def step_chart(content: Told) -> dict[str, Any] | None:
    """Step times of the median and the slowest worker, and the prediction."""
    taken = {step + 1: content.steps.taken(step) for step in content.steps.timed}
    curves = {"median worker": {done: median for done, (median, _) in taken.items()}}
    if len(content.measured.peers) > 1:
        curves["slowest worker"] = {done: most for done, (_, most) in taken.items()}
    if content.prediction is not None:
        curves["predicted"] = {done: content.prediction.step_s for done in taken if done > content.epochs.first_step}
    chart = _chart(content, curves, "seconds")
    return chart and chart | {"from_zero": True}


def _abandoned(
    content: Told, value_in: Callable[[Mapping[str, Any]], float | None], scale: float = 1
) -> dict[str, Points]:
    """A curve for each stretch of training that the run has gone back on."""
    curves: dict[str, Points] = {}
    for number, stretch in enumerate(sorted(content.reported.abandoned, key=len, reverse=True)[:MOST_ABANDONED], 1):
        values = {done: value_in(fields) for done, fields in stretch.items()}
        curves[f"abandoned {number}"] = {done: scale * value for done, value in values.items() if value is not None}
    return curves


def _seconds(content: Told, done: int) -> float | None:
    """The run's time, over all sessions, when `done` steps were done."""
    history = content.history
    if (reported_s := history.seconds.get(done)) is not None:
        return reported_s
    logged_s = content.steps.ended.get(done - 1)
    return None if logged_s is None else history.earlier.seconds + logged_s


def _chart(content: Told, points: Mapping[str, Points], unit: str) -> dict[str, Any] | None:
    steps = sorted({done for each in points.values() for done in each})
    if not steps:
        return None
    curves: dict[str, Curve] = {name: [each.get(done) for done in steps] for name, each in points.items() if each}
    places = kept(curves)
    return {
        "unit": unit,
        "steps": [steps[n] for n in places],
        "seconds": [_seconds(content, steps[n]) for n in places],
        "curves": [{"name": name, "values": [curve[n] for n in places]} for name, curve in curves.items()],
        "marks": [change.step for change in content.changes[-MOST_MARKS:]],
        "resumes": content.history.resumes[-MOST_MARKS:],
        "returns": [[event.fields.get("to"), event.fields["number"]] for event in content.returns[-MOST_MARKS:]],
    }


def kept(curves: Mapping[str, Curve], parts: int = PARTS) -> list[int]:
    """The indices to draw: all, or else the first, the last, and each curve's minimum and maximum in each part.

    There are between `parts` / 2 and `parts` parts. Their length is a power of two, so that a growing curve mostly
    keeps the points that were drawn before.
    """
    count = max(map(len, curves.values()), default=0)
    if count <= 2 * parts:
        return list(range(count))
    length = 1 << math.ceil(math.log2(count / parts))
    indices = {0, count - 1}
    for curve in curves.values():
        for begin in range(0, count, length):
            places = range(begin, min(begin + length, count))
            numbers = [(value, n) for n in places if (value := curve[n]) is not None and math.isfinite(value)]
            if numbers:
                indices |= {min(numbers)[1], max(numbers)[1]}
    return sorted(indices)
