"""Worker processes themselves, where no other worker is needed to see how they behave."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import forks
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.plan import Costs, Plan
from shoal.devices.hardware import GpuInfo
from shoal.errors import UserError
from shoal.preparation import devices
from shoal.preparation.devices import torch_device
from shoal.preparation.prepare import Prepared
from shoal.processes.processes import launch, log_path
from shoal.runtime.worker import RunFolder

pytestmark = pytest.mark.system

MIXED = """
[[device]]
name = "slow"
speed = "10 GFLOP/s"
memory = "1 GiB"
[[device]]
name = "fast"
kind = "cuda"
speed = "10 TFLOP/s"
memory = "24 GiB"
count = 2
[defaults.within_island]
latency = "1 ms"
bandwidth = "1 Gbps"
"""


@pytest.fixture
def mixed(tmp_path: Path) -> Prepared:
    plan = Plan(
        routes=(), blocks=(), sync=(), island={}, costs=Costs(forward_flops=1, backward_flops=1), model_digest=""
    )
    return Prepared(job=jobs.Job(), cluster=clusters.parse(MIXED), plan=plan, folder=RunFolder(tmp_path))


def test_cpu_workers_compute_on_the_cpu(mixed: Prepared) -> None:
    assert torch_device(mixed.cluster, "slow") == torch.device("cpu")


def test_gpu_workers_get_one_gpu_each(mixed: Prepared, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "gpus", lambda: (GpuInfo("a", 8e9), GpuInfo("b", 8e9, index=1)))
    first = torch.device("cuda", 0)
    second = torch.device("cuda", 1)
    assert [torch_device(mixed.cluster, f"fast-{n}") for n in (0, 1)] == [first, second]
    assert torch_device(mixed.cluster, "fast-1", number=0) == first  # the first of another machine


def test_a_worker_takes_its_gpu_among_those_that_it_sees(mixed: Prepared, monkeypatch: pytest.MonkeyPatch) -> None:
    """With Slurm's --gpus-per-task, or CUDA_VISIBLE_DEVICES set for each process, the only one has number 0."""
    monkeypatch.setattr(devices, "gpus", lambda: (GpuInfo("a", 8e9),))
    assert torch_device(mixed.cluster, "fast-1", number=3) == torch.device("cuda", 0)
    assert torch_device(mixed.cluster, "fast-1", played=True) == torch.device("cpu")  # in a lab, which has more hosts


def test_a_missing_gpu_is_reported(mixed: Prepared, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "gpus", tuple)
    with pytest.raises(UserError, match="'fast-0' is of kind 'cuda', and this machine has 0"):
        torch_device(mixed.cluster, "fast-0")


def test_worker_process_reports_its_failure_and_logs_the_traceback(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path).make()
    ending = launch(folder, ("a",), server=forks.server())
    assert (ending.exit_status, [f.code for f in ending.failures]) == (2, ["user"])
    assert "it has no job.toml" in ending.failures[0].text
    assert "Traceback" in log_path(folder, "a").read_text()
