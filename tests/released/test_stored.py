"""What the release has written opens and goes on: files, runs, checkpoints of loops."""

from __future__ import annotations

import json
import shutil
import warnings
from concurrent.futures import Executor
from pathlib import Path

import pytest

from released import runs, stored
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.errors import Notice
from wrapper.loops import Loops

WRITTEN = runs.HERE / "written"
WENT_ON = json.loads((runs.HERE / "went_on.json").read_text())
SAVES = ["run.checkpoint_interval=10 min", "run.keep=3"]
"""What a job that says nothing of checkpoints has, and had not in the release."""
SUMS = ["run.collective=auto"]
"""Likewise for sums. It is the ring on CPUs, and a stored run keeps the ring everywhere."""
FACTOR = ["compress.factor=4.0"]
"""Likewise for the factor of adaptive compression. A stored run keeps the 100 that it has written out."""

pytestmark = pytest.mark.xdist_group("released")


@pytest.mark.parametrize(("name", "left_open"), [("whole", FACTOR), ("cut", SAVES + SUMS)])
def test_a_job_with_every_key_means_the_same(name: str, left_open: list[str]) -> None:
    job = jobs.load(WRITTEN / f"{name}.toml")
    assert job == jobs.load(WRITTEN / f"{name}.complete.toml", left_open)  # as written out then, defaults included
    assert job.options


def test_a_cluster_with_every_key_means_the_same() -> None:
    assert clusters.load(WRITTEN / "cluster.toml") == clusters.load(WRITTEN / "cluster.complete.toml")


@pytest.mark.system
@pytest.mark.parametrize("name", stored.RUNS)
def test_a_run_is_replayed_and_goes_on(name: str, tmp_path: Path, steady: Executor) -> None:
    found = steady.submit(stored.go_on, name, tmp_path).result()
    said = found["said"]
    assert "model.safetensors" in said["export"]
    assert "differ" not in said["compare"] and "loss" in said["compare"]
    stored.assert_replayed(said["replay"])
    assert found["losses"] == stored.near(WENT_ON["runs"][name]["losses"]), said["resume"]


@pytest.mark.system
def test_a_loop_goes_on_from_its_checkpoint(tmp_path: Path) -> None:
    for file in stored.STORED.glob("*.pt"):
        shutil.copy(file, tmp_path)
    loops = Loops()
    try:
        found = loops.run(2, stored.loop, tmp_path, 3)
    finally:
        loops.close()
    assert found == [pytest.approx(losses, rel=1e-4) for losses in WENT_ON["loop"]]


def test_a_job_file_that_init_has_written_loads_and_says_if_it_asks_for_a_removed_mode(tmp_path: Path) -> None:
    file = tmp_path / "job.toml"
    keys = 'grpo.csv_numbers = true\noptimizer.matrices = "by-place"\noptimizer.outer_step = "flattened"\n'
    file.write_text(f"data.rendering = 3\ncompress.compact_gradients = false\n{keys}")
    with warnings.catch_warnings(action="error"):
        job = jobs.load(file)
    file.write_text(f"data.rendering = 2\n{keys}")
    with pytest.warns(Notice, match=r"job\.toml:1: data\.rendering: this setting is gone"):
        assert jobs.load(file) == job == jobs.Job(folder=str(tmp_path))
