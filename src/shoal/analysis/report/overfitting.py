"""What the course of the held-out loss says about the length of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from shoal.core.state.best import Best

TOLERANCE = 0.01
LEAST_RISE = 0.001
"""A rise of less than this share of the lowest loss, or by less than this amount, is taken for noise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lowest:
    """The lowest held-out `loss` of a run, at a `step` before the last evaluation. Step 0 is the initial model."""

    step: int
    loss: float
    overfitted: bool
    keeps_best: bool
    """Whether the run has ``run.keep_best``."""


def earlier_lowest(losses: Mapping[int, float], best: Best | None) -> Lowest | None:
    """None if the last of the `losses`, which are by step, is the lowest.

    Args:
        best: the workers' choice, which a member that joined later has not seen among its `losses`. With private data
            they compare only the same members' losses.
    """
    if best is not None:
        losses = {**losses, best.step: best.loss}
    if not losses:
        return None
    last = max(losses)
    step = min(sorted(losses, reverse=True), key=losses.__getitem__)
    if best is not None and step:
        step = best.step
    if step == last and (best is None or best.evaluated <= step):
        return None
    rise = losses[last] - losses[step]
    overfitted = rise > max(LEAST_RISE, TOLERANCE * abs(losses[step]))
    return Lowest(step=step, loss=losses[step], overfitted=overfitted, keeps_best=best is not None)


def overfitting_lines(lowest: Lowest, best_checkpoint: str | None, objective: str = "") -> list[str]:
    """The finding, and what to do about it. The loss is the negative of an `objective`, if there is one."""
    when = f"at step {lowest.step:,}" if lowest.step else "before training"
    lines = [f"the held-out loss was lowest {when} ({lowest.loss:.4f})"]
    if objective:
        lines = [f"the held-out {objective} was highest {when} ({0.0 - lowest.loss:.3g})"]
    if best_checkpoint is not None:
        lines.append(f"chat, evaluate, serve and export use {best_checkpoint}")
    if lowest.overfitted:
        lines.append("try more data, fewer steps or a lower optimizer.lr")
    if lowest.overfitted and lowest.step and not lowest.keeps_best:
        lines.append("run.keep_best = true would have kept that checkpoint")
    return lines
