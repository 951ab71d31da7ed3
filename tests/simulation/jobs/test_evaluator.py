"""The planners' estimate, compared with the simulation."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.job import load
from shoal.planners import planning
from shoal.simulation.jobs import judge
from worlds.clusters import flat

pytestmark = pytest.mark.system

JOB = ("model.args={layers=8, width=64, heads=4}", "data.sequence=64", "batch={size=64, micro=2}",
       'mixing={name="all-reduce"}', 'plan={name="even"}', 'run.wait_deadline="24 h"')  # fmt: skip

QUICK = [(3, 1e7), (4, 1e6), (8, 3e5)]


@pytest.mark.parametrize(
    ("devices", "uplink"),
    [
        pytest.param(devices, uplink, marks=() if (devices, uplink) in QUICK else pytest.mark.slow)
        for devices in (3, 4, 8)
        for uplink in (1e7, 1e6, 3e5)
    ],
)
def test_forward_and_backward_share_the_uplinks_of_a_pipeline(tmp_path: Path, devices: int, uplink: float) -> None:
    """Links of 1 MB/s. Where a host's own line is no faster, values and gradients get half of it each."""
    (tmp_path / "job.toml").write_text('name = "pipeline"\n')
    job = load(tmp_path / "job.toml", JOB)
    cluster = flat(devices, latency=1e-3, bandwidth=1e6, flops=1e10, up=uplink, down=uplink)
    estimated = planning.plan(job, cluster)
    rehearsed = judge(job, cluster, estimated)
    assert estimated.prediction is not None and rehearsed.prediction is not None
    assert estimated.prediction.step_s == pytest.approx(rehearsed.prediction.step_s, rel=0.2)
