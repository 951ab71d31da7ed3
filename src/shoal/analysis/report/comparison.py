"""The output of ``shoal plan`` for a policy that has chosen the placement: its rivals, and why devices are unused."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from shoal.analysis.report.speed_up import range_text
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.mixing.pricing.explanation import description
from shoal.mixing.pricing.job_prices import steps_of
from shoal.mixing.pricing.loss_costs import worth_range
from shoal.planners.joint import Comparison
from shoal.utils import text
from shoal.utils.units import show_bandwidth

NOTICEABLE = 1.05
"""Predictions cannot resolve a smaller ratio."""
HEADS = ("plan", "devices", "replicas", "step", "steps to equal loss", "speed-up", "method")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Row:
    """`steps` make the progress of one exact step. `speed_up` is at equal loss, over the last row, and is likely
    to lie in `speed_up_range`."""

    name: str
    devices: int
    replicas: int
    step_s: float
    steps: float
    speed_up: float
    speed_up_range: tuple[float, float]
    method: str


def comparison_lines(comparison: Comparison, job: Job, cluster: Cluster, plan: Plan) -> list[str]:
    """For the `plan` that the `job` of `comparison` has got."""
    cells = [
        (
            row.name,
            str(row.devices),
            str(row.replicas),
            text.clock(row.step_s),
            f"{row.steps:.2f} x",
            range_text(row.speed_up_range),
            row.method,
        )
        for row in _rows(comparison, job, plan)
    ]
    unused = [f"not used: {text.names(names)}: {why}" for why, names in _unused(comparison, job, cluster, plan).items()]
    no_single = ["no single device can hold the model"] if comparison.alone is None else []
    return ["", *text.Table(HEADS, cells).lines(), *no_single, *unused]


def comparison_json(comparison: Comparison, job: Job, cluster: Cluster, plan: Plan) -> dict[str, Any]:
    """The content of `comparison_lines` as JSON data."""
    reasons = _unused(comparison, job, cluster, plan)
    return {
        "comparison": [asdict(row) for row in _rows(comparison, job, plan)],
        "why_unused": {name: why for why, names in reasons.items() for name in names},
    }


def _rows(comparison: Comparison, job: Job, plan: Plan) -> list[_Row]:
    rivals = {"best exact plan": comparison.exact, "best single device": comparison.alone}
    plans = {"chosen": (job, plan)} | {name: (each.job, each.plan) for name, each in rivals.items() if each is not None}
    *_, last = plans.values()
    rows = []
    for name, (its_job, its_plan) in plans.items():
        steps = steps_of(its_job, its_plan)
        relative_steps = steps / steps_of(*last)
        speed_up = _step_s(last[1]) / _step_s(its_plan) / relative_steps
        row = _Row(
            name=name,
            devices=len(its_plan.peers),
            replicas=len(its_plan.routes),
            step_s=_step_s(its_plan),
            steps=steps,
            speed_up=speed_up,
            speed_up_range=worth_range(speed_up, relative_steps),
            method=description(its_job, its_plan),
        )
        rows.append(row)
    return rows


def _step_s(plan: Plan) -> float:
    assert plan.prediction is not None
    return plan.prediction.step_s


def _unused(comparison: Comparison, job: Job, cluster: Cluster, plan: Plan) -> dict[str, list[str]]:
    """A reason → the devices to which it applies. Equal devices of one island have the same."""
    kinds: dict[object, list[str]] = {}
    for device in cluster.devices:
        if device.name not in plan.peers:
            kind = cluster.island_of(device.name), device.flops, device.memory_bytes
            kinds.setdefault(kind, []).append(device.name)
    reasons: dict[str, list[str]] = {}
    for names in kinds.values():
        why = _by_layouts(names, comparison, job, plan) or _by_hardware(names[0], cluster, plan)
        reasons.setdefault(why, []).extend(names)
    return reasons


def _by_layouts(names: Sequence[str], comparison: Comparison, job: Job, plan: Plan) -> str:
    """From the best equal replicas that have some of `names` beside the devices of `plan`; "" if none was priced."""
    larger = [each for each in comparison.layouts if {*plan.peers} < {*each.devices} and {*names} & {*each.devices}]
    if not larger:
        return ""
    best = min(larger, key=lambda each: each.rank)
    step = f"with {len(best.devices)} devices a step would take {text.clock(best.step_s)}"
    if best.step_s > NOTICEABLE * best.group.compute_s:
        return f"{step}, since it would wait for their links"
    if best.steps > NOTICEABLE * steps_of(job, plan):
        return f"{step}, but equal loss {best.steps:.2f} times the steps"
    return f"{step}, which is no gain"


def _by_hardware(name: str, cluster: Cluster, plan: Plan) -> str:
    device = cluster.device(name)
    used = [cluster.device(peer) for peer in plan.peers]
    widest = max(cluster.link(name, peer).bandwidth_bytes_per_s for peer in plan.peers)
    if any(widest < cluster.link(*pair).bandwidth_bytes_per_s for pair in pairwise(plan.peers)):
        return f"their links to the plan's devices carry only {show_bandwidth(widest)}"
    if device.flops < min(each.flops for each in used):
        return f"at {text.count(device.flops)}FLOP/s, they would save less time than their transfers take"
    if device.memory_bytes < min(each.memory_bytes for each in used):
        return f"with {text.size(device.memory_bytes)}, they would hold too little of the model"
    return f"on links of {show_bandwidth(widest)}, one more stage or replica would cost more time than it saves"
