"""What is below a device that is too small: the fastest choice that fits, in plans, in predictions and in words."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.step import step_time
from shoal.analysis.report.planning import plan_lines
from shoal.cluster import Cluster, Device
from shoal.errors import UserError
from shoal.job import Job
from shoal.memory import Part
from shoal.planners import planning
from shoal.planners.memory.offloading import DeviceDemand, cheapest
from shoal.simulation.jobs import judge

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("shared_passes")]

SMALL = ("model.args={layers=4, width=128, heads=4}", "data.sequence=64", "batch={size=8, micro=4}",
         'mixing={name="all-reduce", bucket="300 kB"}')  # fmt: skip


def device(memory: float, **more: float) -> Device:
    return Device(
        name="gpu", host="gpu", kind="cuda", flops=1.0, memory_bytes=memory, memory_bandwidth_bytes_per_s=1e3, **more
    )


def hold(*, held: float) -> DeviceDemand:
    """Four layers of 4 bytes of parameters, 16 of state and 10 saved; a second there and two back."""
    part = Part(parameters=4.0, gradients=4.0, state=16.0, saved=10.0, forward_s=1.0, backward_s=2.0)
    return DeviceDemand(parts=((part,) * 4,), held=held, arriving=0.0, flying=1, updated=0.0)


@pytest.mark.quick_cases("110.0-4.0-resident")
@pytest.mark.parametrize(
    ("memory", "bus", "chosen"),
    [
        (110.0, 4.0, "resident"),  # 64 of state, 40 saved and 6 else
        (109.0, 100.0, {"name": "offload", "room": 8, "reserve": 40}),  # 64 + twice 10 in transit + 6, of 98
        (109.0, 1.0, {"name": "window", "room": 16}),  # a slow way, and room for all parameters
        (70.0, 100.0, {"name": "window", "room": 13}),  # 4 for a gradient, 40 saved and 6 else leave 13 of 63
        (49.0, 100.0, {"name": "window", "activations": 0, "room": 14, "reserve": 40}),  # 20 in transit
    ],
)
def test_the_fastest_choice_that_fits(memory: float, bus: float, chosen: Any) -> None:
    place = device(memory, below_bandwidth_bytes_per_s=bus, below_bytes=1e3)
    found = cheapest(place, memory, [hold(held=110.0)], 2)
    assert (found.memory, found.held <= memory) == (chosen, True)


def posed(folder: Path, memory: str, *settings: str, more: str = "", count: int = 1) -> tuple[Job, Cluster]:
    (folder / "job.toml").write_text('name = "fit"\n')
    return jobs.load(folder / "job.toml", [*SMALL, 'run.wait_deadline="24 h"', *settings]), clusters.parse(
        'defaults.within_island = { latency = "0.1 ms", bandwidth = "10 Gbps" }\n'
        f'device = [{{ name = "gpu", count = {count}, kind = "cuda", speed = "1 TFLOP/s", memory = "{memory}"{more} }}]'
    )


def test_less_memory_takes_longer_until_nothing_fits(tmp_path: Path) -> None:
    """The plan of a device that holds all says nothing of this; the others fit, and their formula is the rehearsal."""
    chosen, seconds = list[Any](), list[float]()
    for memory in ("30 MB", "20 MB", "14 MB", "5.5 MB"):
        job, on = posed(tmp_path, memory)
        plan = planning.plan(job, on)
        (segment,) = plan.routes[0].segments
        assert plan.costs.memory_bytes <= on.devices[0].memory_bytes
        prediction = step_time(job, on, plan, "formula")
        rehearsed = judge(job, on, plan).prediction
        assert rehearsed and prediction.step_s == pytest.approx(rehearsed.step_s, rel=0.02)
        chosen.append(segment.memory if isinstance(segment.memory, str) else segment.memory["name"])
        seconds.append(prediction.step_s)
        said = [line for line in plan_lines(replace(plan, prediction=prediction), on) if "time of computing" in line]
        assert len(said) == (memory != "30 MB")
        assert bool(segment.pages) == (segment.memory != "resident")
    assert chosen == ["resident", "offload", "window", "window"]
    assert seconds == sorted(seconds)
    with pytest.raises(UserError, match=r"'gpu' would hold .* and has 2 MB; take smaller micro-batches"):
        planning.plan(*posed(tmp_path, "2 MB"))


def test_what_a_person_writes_holds(tmp_path: Path) -> None:
    job, on = posed(tmp_path, "1 GB", 'memory={name="window", room="1 MB"}')
    assert planning.plan(job, on).routes[0].segments[0].memory == {"name": "window", "room": "1 MB"}
    with pytest.raises(UserError, match="would hold"):
        planning.plan(*posed(tmp_path, "20 MB", 'memory.name="resident"'))


def test_what_workers_refuse_is_not_planned(tmp_path: Path) -> None:
    """An engine sums on GPUs, so their blocks are there."""
    slow = ', below_bandwidth = "3 GB/s"'

    def strategy(memory: str, collective: str) -> Any:
        plan = planning.plan(*posed(tmp_path, memory, f'run.collective="{collective}"', more=slow))
        return plan.routes[0].segments[0].memory["name"]

    assert (strategy("15 MB", "ring"), strategy("17 MB", "engine")) == ("window", "offload")
    with pytest.raises(planning.DoesNotFit):
        strategy("15 MB", "engine")
    with pytest.raises(UserError, match=r'the collective engine reduces on GPUs.*write "ring"'):
        planning.plan(*posed(tmp_path, "1 GB", 'run.collective="engine"', 'memory.name="window"'))


def test_too_little_below(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"device 'gpu' would offload .* and has 1 MB to offload to; .*below"):
        planning.plan(*posed(tmp_path, "14 MB", more=', below = "1 MB"'))


def test_a_pipeline_of_devices_that_are_too_small(tmp_path: Path) -> None:
    """Two of them hold a half each only with something below; the estimate is near the rehearsal."""
    job, on = posed(tmp_path, "10 MB", 'plan.name="even"', count=2)
    plan = planning.plan(job, on)
    assert any(segment.pages for segment in plan.routes[0].segments)
    rehearsed = judge(job, on, plan).prediction
    assert plan.prediction and rehearsed
    assert plan.prediction.step_s == pytest.approx(rehearsed.step_s, rel=0.25)
