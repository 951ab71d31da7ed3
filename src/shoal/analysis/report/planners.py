"""The text output of a comparison of planners."""

from __future__ import annotations

from shoal.analysis.predict.forecast import Objective
from shoal.analysis.predict.planners import Candidate, Candidates
from shoal.analysis.report.predicting import fitted
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.utils import text

HEADS = ("planner", "step", "÷ fastest", "devices", "stages", "memory", "full", "sent", "$ a step", "learned")
DISPENSABLE = ("stages", "full", "÷ fastest", "learned", "devices", "sent")


def candidate_lines(found: Candidates, job: Job, objective: Objective, *, columns: int | None = None) -> list[str]:
    """The table of planners, best first, and the planners that found no plan, with their reasons.

    Args:
        columns: the terminal's width; None for no limit.
    """
    ranked = found.ranked(objective)
    best, least_s = ranked[0], min(each.prediction.step_s for each in ranked)
    lines = ["", "memory, full: the maximum over devices; learned: the step time from past runs, a 90 % interval"]
    for name, error in found.refused.items():
        about = f"{error.key}: " if error.key not in (None, "plan") else ""
        lines.append(f"left out: {name}: {about}{error.problem}" + (f" ({error.hint})" if about and error.hint else ""))
    if found.slow:
        lines.append(f"skipped as too slow for so many devices: {', '.join(found.slow)}; --planner runs them")
    if any(each.dollars is not None and each.prediction.source == "estimate" for each in ranked):
        lines.append("an estimate's price covers machines only; a simulation adds the price of traffic")
    steps, predicted = job.run.steps, best.prediction
    price = "" if best.dollars is None else f", {best.dollars * steps:.4g} $"
    took = f"{text.plural(steps, 'step')} in {text.clock(predicted.step_s * steps)}{price}"
    lines += ["", f'least {objective}: plan.name = "{best.planner}", {predicted.source_label}: {took}']
    return fitted(text.Table(HEADS, [_row(each, least_s) for each in ranked]), lines, columns, DISPENSABLE)


def _row(each: Candidate, least_s: float) -> tuple[str, ...]:
    step_s, guess = each.prediction.step_s, each.guess
    return (
        each.planner,
        text.clock(step_s),
        f"{step_s / least_s:.2f}",
        str(len(each.plan.peers)),
        _stages(each.plan),
        text.size(each.memory_bytes),
        f"{each.filled:.0%}",
        text.size(each.sent_bytes),
        "–" if each.dollars is None else f"{each.dollars:.3g}",
        "–" if guess is None else f"{text.clock(guess.low_s)} – {text.clock(guess.high_s)}",
    )


def _stages(plan: Plan) -> str:
    depths = [max(route.stages) + 1 for route in plan.routes]
    return "–".join(map(str, sorted({min(depths), max(depths)})))
