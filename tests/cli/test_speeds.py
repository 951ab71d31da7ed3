"""``shoal probe --from-run``: a run's durations are those of the next prediction."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from cli.conftest import Ran

pytestmark = pytest.mark.system

CLUSTER = """
[defaults.within_island]
latency = "1 ms"
bandwidth = "1 Gbps"
[[device]]
name = "a"
count = 2
speed = "1 GFLOP/s"
memory = "1 GiB"
memory_bandwidth = "100 GB/s"
"""
SLOW = """
[[device]]
name = "a-0"
speed = "0.25 GFLOP/s"
memory = "1 GiB"
memory_bandwidth = "50 GB/s"
"""


def step_s(ran: Ran) -> float:
    assert ran.status == 0, ran.err
    return json.loads(ran.out)["prediction"]["step_s"]


@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_devices_that_were_slower_than_the_file_says_are_planned_as_slow(
    shoal: Callable[..., Ran], tiny_job: Path, planner: str
) -> None:
    """One device had a quarter of the speed that the run's cluster file says, and half of the memory bandwidth."""
    true = CLUSTER.replace("count = 2", "").replace('"a"', '"a-1"') + SLOW
    Path("true.toml").write_text(true)
    named = ("--set", f"plan.name={planner}")
    ran = shoal("simulate", tiny_job, "--timing", "--cluster", "true.toml", "--steps", "20", *named)
    assert ran.status == 0, ran.err
    (run,) = Path("runs").glob("*/1")
    (run / "cluster.toml").write_text(CLUSTER)
    told = shoal("probe", "--from-run", run, "--out", "attained.toml", "--json")
    assert told.status == 0, told.err
    found = json.loads(told.out)["devices"]
    assert found["a-1"] == pytest.approx({"flops": 1e9, "memory_bandwidth": 1e11}, rel=1e-3)
    assert found["a-0"] == pytest.approx({"flops": 0.25e9, "memory_bandwidth": 0.5e11}, rel=1e-3)
    predicted, real = (
        step_s(shoal("plan", tiny_job, "--cluster", f"{name}.toml", "--json", *named)) for name in ("attained", "true")
    )
    assert predicted == pytest.approx(real, rel=1e-3)
    refused = shoal("probe", "--from-run", run, "--out", "attained.toml")
    assert refused.status == 2 and "exists already" in refused.err
