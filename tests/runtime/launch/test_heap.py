"""Holes in the heap return to the system when a worker nears its budget."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, sys, time
from shoal.runtime.launch import heap

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
base = heap.private_bytes()
with heap.within(base + float(sys.argv[1])):
    blocks = [libc.malloc(100_000) for _ in range(2000)]
    for block in blocks[::2]:
        ctypes.memset(block, 1, 100_000)
        libc.free(ctypes.c_void_p(block))
    deadline = time.monotonic() + float(sys.argv[2])
    while heap.private_bytes() - base > 60e6 and time.monotonic() < deadline:
        time.sleep(0.01)
    print(heap.private_bytes() - base)
"""


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
@pytest.mark.parametrize(("budget", "seconds", "trimmed"), [(60e6, 60, True), (1e9, 0.1, False), (-1e6, 0.1, False)])
def test_holes_are_returned_only_near_a_budget(budget: float, seconds: float, trimmed: bool) -> None:
    command = [sys.executable, "-c", PROGRAM, str(budget), str(seconds)]
    grown = float(subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout)
    assert grown <= 60e6 if trimmed else grown > 90e6
