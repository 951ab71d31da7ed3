"""Offload storage for a CPU device, and the process memory that offloading frees."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from shoal.memory._place import Disk

pytestmark = pytest.mark.system


def private_mb() -> float:
    """This process's resident memory, excluding mapped files."""
    said = Path("/proc/self/status").read_text(encoding="utf-8")
    return int(said.partition("RssAnon:")[2].split()[0]) / 1e3


def returned_mb(folder: Path) -> float:
    """Of a hundred tensors of 1 MiB, with something smaller between any two."""
    Disk(folder)
    large, small = [], []
    for _ in range(100):
        large.append(torch.ones(1 << 18))
        small.append(torch.ones(1 << 15))
    full = private_mb()
    large.clear()
    return full - private_mb()


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="Linux says what a process has")
def test_memory_that_is_let_go_returns_to_the_system(tmp_path: Path) -> None:
    """In a new process, as a worker is one: here tensors would first fill the holes that other tests have left."""
    done = subprocess.run([sys.executable, __file__, tmp_path], capture_output=True, text=True, check=True, timeout=120)
    assert float(done.stdout) > 95


if __name__ == "__main__":
    torch.ones(1 << 22)  # after freeing this much, malloc would keep smaller allocations
    sys.stdout.write(str(returned_mb(Path(sys.argv[1]))))
