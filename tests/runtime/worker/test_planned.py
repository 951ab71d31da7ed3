"""What planners say trains as one process does."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.job import load

pytestmark = pytest.mark.system


@pytest.mark.parametrize("name", [pytest.param("dlplacer", marks=pytest.mark.slow), "hexiscale"])
def test_plans_train_as_one_process(job_file: Path, name: str) -> None:
    """On three devices, each twice as fast as the one before."""
    where = clusters.local(3)
    devices = tuple(replace(device, flops=device.flops * 2**n) for n, device in enumerate(where.devices))
    job = load(job_file, (*BASE, "model.args={layers=2, width=16, heads=4}", f'plan={{name="{name}"}}'))
    assert check_exact(job, replace(where, devices=devices)).routes
