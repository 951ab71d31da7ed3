"""A model whose state is four times what a process may allocate trains there, and as it would anywhere."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

import forks
from shoal.devices.heap import build_data_bytes

JOB = """
name = "large"
model.args = { layers = 12, width = 1024, heads = 8 }
data = { source = "files", files = ["text.txt"], sequence = 4 }
batch = { size = 1, micro = 1 }
optimizer.clip = 1.0
run = { steps = 2, threads = 1, eval_batches = 1, checkpoint_interval = "0 s" }
"""
STATE = 16 * 12 * 12 * 1024**2
"""Bytes: parameters, gradients and the two moments of AdamW, in float32. A quarter of it leaves about 0.1 GB
to spare, which the number of threads and the timing of allocations need."""
REFERENCE = """
import torch
from pathlib import Path
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

torch.set_num_threads(1)
job, cluster = load(Path("job.toml"), ["memory.name=resident"]), clusters.local(1)
print(rehearse(job, cluster, planning.plan(job, cluster)).or_raise().outcomes["worker-0"].digest)
"""
"""Trains without a limit. A simulation writes no checkpoint, which would take as long as the training."""


def train(folder: Path, memory: str, limit: int) -> subprocess.CompletedProcess[str]:
    """``shoal train``, all of whose processes may allocate `limit` bytes, beside mapped files and a GPU's libraries."""
    limit += int(build_data_bytes())
    shoal = Path(sys.executable).parent / "shoal"
    command = [str(shoal), "train", "job.toml", "--workers", "1", "--set", f"memory.name={memory}"]
    return subprocess.run(
        command,
        cwd=folder,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (limit, limit)),
        capture_output=True,
        text=True,
        check=False,
        timeout=1200,
    )


def digest(folder: Path, number: int) -> str:
    """Of the trained parameters."""
    (log,) = (folder / "runs" / "large" / str(number) / "events").glob("*.jsonl")
    events = map(json.loads, log.read_text(encoding="utf-8").splitlines())
    return [event["digest"] for event in events if event["kind"] == "digest"][-1]


@pytest.mark.system
@pytest.mark.timeout(1800)
def test_four_times_the_memory(tmp_path: Path) -> None:
    (tmp_path / "job.toml").write_text(JOB, encoding="utf-8")
    (tmp_path / "text.txt").write_text("fish swim in a shoal\n" * 200, encoding="utf-8")
    environment = os.environ | {"THP_MEM_ALLOC_ENABLE": "1"}  # page faults take most of the time
    reference = forks.Program([sys.executable, "-c", REFERENCE], cwd=tmp_path, environment=environment, lean=True)
    expected, errors = reference.communicate(timeout=600)
    assert reference.returncode == 0, errors
    refused = train(tmp_path, "resident", limit=STATE // 4)
    assert refused.returncode != 0 and "memory" in refused.stdout + refused.stderr
    done = train(tmp_path, "window", limit=STATE // 4)
    assert done.returncode == 0, done.stdout + done.stderr
    assert digest(tmp_path, 2) == expected.strip()
