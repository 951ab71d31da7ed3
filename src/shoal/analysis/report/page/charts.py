"""The data of a run's charts, in the form that ``page.js`` draws."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.analysis.report.page.content import Told
from shoal.analysis.report.page.thinning import Curve, kept
from shoal.analysis.report.progress import SAMPLE_NAMES


def loss_chart(told: Told) -> dict[str, Any] | None:
    """Training and held-out loss; None in timing mode."""
    steps = told.steps.with_loss
    held_out = {done - 1: loss for done, loss in told.held_out.items()}
    curves = {"training": [told.steps.loss(step) for step in steps], "held-out": [held_out.get(step) for step in steps]}
    unit = SAMPLE_NAMES.get(told.prepared.job.model.task, "token")
    return _chart(told, steps, curves, f"nats per {unit}") if steps else None


def step_chart(told: Told) -> dict[str, Any] | None:
    """Step times of the median and the slowest worker, and the prediction."""
    steps = told.steps.timed
    taken = [told.steps.taken(step) for step in steps]
    curves: dict[str, Curve] = {"median worker": [median for median, _ in taken]}
    if len(told.measured.peers) > 1:
        curves["slowest worker"] = [most for _, most in taken]
    if told.prediction is not None:
        first = told.epochs.first_step
        curves["predicted"] = [told.prediction.step_s if step >= first else None for step in steps]
    return _chart(told, steps, curves, "s") | {"from_zero": True} if steps else None


def _chart(told: Told, steps: Sequence[int], curves: dict[str, Curve], unit: str) -> dict[str, Any]:
    places = kept(curves)
    return {
        "unit": unit,
        "steps": [steps[n] for n in places],
        "seconds": [told.steps.ended[steps[n]] for n in places],
        "curves": [
            {"name": name, "values": [curve[n] for n in places]}
            for name, curve in curves.items()
            if any(value is not None for value in curve)
        ],
    }
