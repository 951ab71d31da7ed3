"""Holes in the heap return to the system when a worker nears its budget."""

from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from shoal import __main__ as entry_point
from shoal.devices import heap
from shoal.devices.hardware import torch_build
from shoal.processes import session

PROGRAM = """
import ctypes, sys, time
from shoal.devices import heap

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


REUSING = """
import ctypes, resource, sys
from concurrent.futures import ThreadPoolExecutor
from shoal.devices import heap

libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p

def page_faults_of_a_pass():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [libc.malloc(50_000_000) for _ in range(3)]
    for block in blocks:
        ctypes.memset(block, 1, 50_000_000)
    for block in reversed(blocks):
        libc.free(ctypes.c_void_p(block))
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

with heap.within(1e10, tight=sys.argv[1] == "True"), ThreadPoolExecutor(1) as lane:
    first, second = (lane.submit(page_faults_of_a_pass).result() for _ in range(2))
print(second / first)
"""


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
@pytest.mark.parametrize("tight", [False, True])
def test_large_tensors_are_paged_in_again_only_under_a_tight_budget(tight: bool) -> None:
    command = [sys.executable, "-c", REUSING, str(tight)]
    share = float(subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout)
    assert share > 0.5 if tight else share < 0.1


@pytest.mark.parametrize(("offer_bytes", "tight"), [(1.5e9, True), (2e9, False)])
def test_a_pool_s_heap_is_tight_unless_the_offer_could_hold_the_whole_plan(
    offer_bytes: float, tight: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heap, "within", lambda budget_bytes, tight: (budget_bytes, tight))
    plan = SimpleNamespace(peers=("a", "b"), planned_bytes=lambda peer: 1e9)
    budget_bytes = offer_bytes + heap.build_bytes()
    assert session.within_offer(plan, offer_bytes, torch.device("cpu")) == (budget_bytes, tight)


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
@pytest.mark.parametrize(("tunables", "retains"), [(heap.NO_THREAD_CACHES, True), ("glibc.malloc.top_pad=4096", False)])
def test_the_user_s_malloc_settings_take_precedence(tunables: str, retains: bool) -> None:
    command = [sys.executable, "-c", REUSING, "False"]
    environment = os.environ | {heap.TUNABLES: tunables}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=120)
    assert (float(done.stdout) < 0.1) == retains


RESTARTING = """
import os, sys
from shoal.devices import heap

heap._glibc_version = lambda: (2, int(sys.argv[1]))
print("started", flush=True)
heap.restart_without_thread_caches()
print(os.environ[heap.TUNABLES], sys.argv[2:], sys.stdin.read())
"""
OTHER_TUNABLE = "glibc.pthread.mutex_spin_count=10"


@pytest.mark.skipif(sys.platform != "linux", reason="glibc's heap")
@pytest.mark.parametrize(
    ("minor", "tunables", "starts", "expected"),
    [
        (36, "", 2, heap.NO_THREAD_CACHES),
        (36, OTHER_TUNABLE, 2, f"{OTHER_TUNABLE}:{heap.NO_THREAD_CACHES}"),
        (36, "glibc.malloc.tcache_count=3", 1, "glibc.malloc.tcache_count=3"),
        (39, "", 1, ""),
    ],
    ids=["old glibc", "other tunables stay", "the user's heap settings stay", "new glibc"],
)
def test_a_program_restarts_once_with_its_arguments_and_input(
    minor: int, tunables: str, starts: int, expected: str
) -> None:
    command = [sys.executable, "-c", RESTARTING, str(minor), "two words"]
    environment = os.environ | {heap.TUNABLES: tunables}
    done = subprocess.run(
        command, env=environment, input="text", capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout == "started\n" * starts + f"{expected} ['two words'] text\n"


USABLE_BYTES = 1e9 - heap.RESERVED_BYTES - heap.build_data_bytes()
LIMITED = """
import os, resource, sys, threading
from shoal.devices import heap

resource.setrlimit(resource.RLIMIT_DATA, (int(sys.argv[1]), resource.RLIM_INFINITY))
heap.reserve_less()
print(heap.usable_bytes(), os.environ.get("OPENBLAS_NUM_THREADS"), threading.stack_size())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="Linux's data limit")
@pytest.mark.parametrize(
    ("limit", "settings", "expected"),
    [
        (10**9, {}, f"{USABLE_BYTES} 1 {heap.STACK_BYTES}"),
        (10**9, {"OPENBLAS_NUM_THREADS": "3"}, f"{USABLE_BYTES} 3 {heap.STACK_BYTES}"),
        (-1, {}, "inf None 0"),
    ],
    ids=["limited", "the user's threads stay", "unlimited"],
)
def test_reservations_shrink_only_under_a_data_limit(limit: int, settings: dict[str, str], expected: str) -> None:
    environment = {key: value for key, value in os.environ.items() if key != "OPENBLAS_NUM_THREADS"} | settings
    command = [sys.executable, "-c", LIMITED, str(limit)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=120)
    assert done.stdout.strip() == expected


@pytest.mark.skipif(sys.platform != "linux", reason="measured on Linux")
def test_a_gpu_build_is_recognised() -> None:
    assert bool(heap.build_bytes()) == bool(heap.build_data_bytes()) == (torch_build() is not None)


@pytest.mark.parametrize(("command", "restarts"), [("train", 1), ("plan", 1), ("peers", 0)])
def test_passes_are_timed_with_the_workers_allocator(command, restarts, monkeypatch) -> None:
    calls = []
    monkeypatch.setattr(sys, "argv", ["shoal", command])
    monkeypatch.setattr(entry_point.system, "prepare_process", lambda: None)
    monkeypatch.setattr("shoal.cli.main.main", lambda: None)
    monkeypatch.setattr(heap, "restart_without_thread_caches", lambda: calls.append(command))
    entry_point.run()
    assert len(calls) == restarts
