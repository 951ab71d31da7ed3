"""A model whose state is four times what a process may allocate trains there, and as it would anywhere."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

JOB = """
name = "large"
model.args = { layers = 12, width = 1024, heads = 8 }
data = { source = "files", files = ["text.txt"], sequence = 4 }
batch = { size = 2, micro = 1 }
optimizer.clip = 1.0
run = { steps = 2, threads = 1, eval_batches = 1, checkpoint_interval = "0 s" }
"""
STATE = 16 * 12 * 12 * 1024**2
"""Bytes: parameters, gradients and the two moments of AdamW, in float32. A quarter of it leaves about 0.1 GB
to spare, which the number of threads and the timing of allocations need."""


def train(folder: Path, memory: str, limit: int | None = None) -> subprocess.CompletedProcess[str]:
    """``shoal train``, all of whose processes may allocate `limit` bytes; mapped files are not counted."""
    shoal = Path(sys.executable).parent / "shoal"
    command = [str(shoal), "train", "job.toml", "--workers", "1", "--set", f"memory.name={memory}"]
    allow = None if limit is None else lambda: resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    huge_pages = {"THP_MEM_ALLOC_ENABLE": "1"} if limit is None else {}  # page faults take most of the time
    return subprocess.run(
        command,
        cwd=folder,
        env=os.environ | huge_pages,
        preexec_fn=allow,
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
    assert train(tmp_path, "resident").returncode == 0
    refused = train(tmp_path, "resident", limit=STATE // 4)
    assert refused.returncode != 0 and "memory" in refused.stdout + refused.stderr
    done = train(tmp_path, "window", limit=STATE // 4)
    assert done.returncode == 0, done.stdout + done.stderr
    assert digest(tmp_path, 3) == digest(tmp_path, 1)
