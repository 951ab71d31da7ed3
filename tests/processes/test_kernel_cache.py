"""A worker's memory does not grow with the number of distinct batch lengths."""

from __future__ import annotations

import subprocess
import sys

import pytest

from shoal.devices.hardware import cpu_has_bfloat16

PROGRAM = """
import torch
from shoal.devices import heap

heap.keep_few_kernels()
torch.set_num_threads(1)
weight = torch.ones(576, 576, dtype=torch.bfloat16)
for lengths in (range(20, 80), range(80, 320)):
    for length in lengths:
        torch.ones(length, 576, dtype=torch.bfloat16) @ weight
    heap.release()
    print(heap.private_bytes())
"""


@pytest.mark.system
@pytest.mark.skipif(not cpu_has_bfloat16(), reason="oneDNN compiles these kernels for CPUs with bfloat16")
def test_kernels_of_earlier_lengths_are_dropped() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=True)
    before, after = map(int, done.stdout.split())
    assert after - before < 30e6
