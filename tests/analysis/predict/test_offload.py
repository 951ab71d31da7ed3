"""Steps of models that are partly below their devices: formula, rehearsal and a step that was worked out by hand."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from analysis.predict import made
from shoal import cluster as clusters
from shoal.analysis.predict.choices import Choice, plan_of
from shoal.analysis.predict.formula import formula
from shoal.analysis.predict.workload import Workload
from shoal.core.plan import Page, Plan, Segment
from shoal.simulation.jobs import rehearse
from soak import some

pytestmark = pytest.mark.system

WINDOW = "shoal.memory.window:Window"
ALONE = Choice(mixing="none", agrees=False)


def streamed(plan: Plan, sizes: list[int], memory: str | Mapping[str, Any] = WINDOW, saved: float = 0.0) -> Plan:
    """`plan` with parameters of these sizes, in elements, below every device."""
    total = sum(sizes)
    pages = tuple(Page(nbytes=4 * n, gradient_bytes=4 * n, saved_bytes=saved, share=n / total) for n in sizes)

    def moved(segment: Segment) -> Segment:
        return replace(segment, memory=memory, pages=pages)

    return replace(plan, routes=tuple(replace(r, segments=tuple(map(moved, r.segments))) for r in plan.routes))


def test_a_step_through_two_buffers(tmp_path: Path) -> None:
    """Four layers of 1 MB at 1 MB/s, 1.2 s of computing: forward 0.1 s a layer, and 0.2 s back.

    There: a second to load each layer, and 0.1 s for the last. Back: the last two are there, which takes 0.4 s; the
    second one's load begins when the last one is done. Then gradients leave, each after its layer, a second each.
    """
    on = clusters.parse(
        'device = [{ name = "w", speed = "1 GFLOP/s", memory = "3 MB", memory_bandwidth = "1000 GB/s", kind = "cpu",'
        ' below_bandwidth = "1 MB/s" }]'
    )
    plan = streamed(made.plan(on, [250_000] * 4, flops=1.2e9, batch=1), [250_000] * 4)
    run = made.job(tmp_path).model_copy(update={"run": made.job(tmp_path).run.model_copy(update={"steps": 1})})
    plan = plan_of(run, on, plan, ALONE)
    trace = rehearse(ALONE.job(run), on, plan, timing=True).or_raise().traces["w"]
    loads = [(s.start, s.stop) for s in trace.spans if s.name == "load"]
    stores = [(s.start, s.stop) for s in trace.spans if s.name == "store"]
    (passes,) = [s for s in trace.spans if s.name == "forward-backward"]
    there = 4.1
    assert [s for pair in loads for s in pair] == pytest.approx([0, 1, 1, 2, 2, 3, 3, 4, 4.3, 5.3, 5.3, 6.3])
    assert stores[0] == pytest.approx((there + 0.2, there + 1.2))
    assert stores[-1][1] == pytest.approx(passes.stop)


@pytest.mark.parametrize("seed", some(range(40), 6))
def test_the_formula_equals_the_simulation(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    on = made.cluster("regions", random.randint(1, 5), seed)
    sizes = [random.choice([20_000, 300_000, 1_000_000]) for _ in range(random.randint(2, 6))]
    plan = made.plan(on, sizes, flops=random.choice([1e7, 1e9]), batch=random.choice([8, 33]))
    room = random.choice([None, 8 * max(sizes), 3 * sum(sizes)])
    plan = streamed(plan, sizes, {"name": WINDOW} | ({"room": room} if room else {}), saved=random.choice([0.0, 1e5]))
    job = made.job(tmp_path)
    plan = plan_of(job, on, plan, ALONE)
    found = formula(Workload.of(job, on, plan), "none", steps=3, warmup=2)
    seconds, _ = made.simulated(job, on, plan, ALONE, steps=3, warmup=2)
    assert found.low_s == found.high_s == pytest.approx(seconds, rel=1e-9)
