"""Keeps a CPU worker's heap within the memory that its plan promises.

A training step leaves holes in glibc's heap. Mapping every tensor separately avoids them, but page faults then slow a
step by a third. Instead, the holes are returned to the system whenever the process nears its budget.
"""

from __future__ import annotations

import gc
import math
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from shoal.devices import malloc
from shoal.devices.malloc import ARENA_MAX, MMAP_MAX, MMAP_THRESHOLD, TOP_PAD, TRIM_THRESHOLD
from shoal.utils import prctl, system

MARGIN_BYTES = 40e6
"""Trimming begins this far below the budget."""
GROWTH_BYTES = 12e6
"""Minimum growth between trims, so that a process whose tensors fill the budget does not trim constantly."""
RESERVED_BYTES = 220e6
"""Thread stacks and BLAS buffers, which count against ``ulimit -d`` although little of them is ever touched."""
GPU_BUILD_BYTES, GPU_BUILD_DATA_BYTES = 260e6, 630e6
"""What torch's build for CUDA 13 and Triton take beyond a CPU build, also without a GPU: private resident memory of a
launcher and its workers together, and each one's memory under ``ulimit -d``. That build is the default on Linux."""
MEMBER_BYTES = 110e6
"""Overhead of an elastic run's member beyond its planned memory: connections, downloads and the planner."""
TRIMMED_MEMBER_BYTES = 45e6
"""The resident part of that overhead when the heap is trimmed."""
STACK_BYTES = 2 << 20
KEPT_KERNELS = 32
POLL_S = 0.01
LONGEST_POLL_S = 0.2
"""The heap is taken to grow by at most `MARGIN_BYTES` in `POLL_S`. Far below the budget it is checked less often,
since each check interrupts the computation."""
TUNABLES = "GLIBC_TUNABLES"
NO_THREAD_CACHES = "glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0"
MERGING_GLIBC = (2, 39)
"""From this version on, the remainders of an aligned block bypass the caches."""
_STATM = Path("/proc/self/statm")
_HUGE_PAGES = Path("/sys/kernel/mm/transparent_hugepage")
_GPU_LIBRARIES = ("libtorch_cuda.so", "libtorch_hip.so", "libtorch_xpu.so")
_MAPPED_BYTES = 128 * 1024
_THREAD_HEAP_BYTES = 64 << 20
_RETAINING = {MMAP_MAX: 0, TOP_PAD: _THREAD_HEAP_BYTES}
"""Nothing that fits into a thread's heap is mapped separately, and no such heap is unmapped when it is empty."""
_USUAL = {MMAP_MAX: 65536, TOP_PAD: 128 * 1024, MMAP_THRESHOLD: 32 << 20, TRIM_THRESHOLD: 64 << 20}
"""glibc stops adapting its thresholds once any setting has changed, so they are left at the most that it would use."""


@contextmanager
def within(budget_bytes: float, *, tight: bool = True) -> Iterator[None]:
    """Trim the heap near the budget. A no-op without glibc, or if the budget is already exceeded (it then counts only
    tensors).

    Args:
        tight: the budget has no room for `retaining`.
    """
    libc = _glibc()
    if libc is None or budget_bytes <= private_bytes():
        yield
        return
    if usable_bytes() < math.inf:  # holes count against such a limit even when they are not resident
        libc.mallopt(MMAP_THRESHOLD, _MAPPED_BYTES)
    over = threading.Event()
    watch = (budget_bytes - MARGIN_BYTES, lambda: libc.malloc_trim(0), over)
    thread = threading.Thread(target=_trim_above, args=watch, name="heap", daemon=True)
    thread.start()
    try:
        with nullcontext() if tight else retaining():
            yield
    finally:
        over.set()
        thread.join()


@contextmanager
def retaining() -> Iterator[None]:
    """Keep freed tensors of up to 64 MB in the heap until it is trimmed. glibc would return large ones to the system at
    once, and every pass would page them in again. A no-op without glibc, under ``ulimit -d``, and if the user has
    tuned malloc."""
    libc = _glibc()
    is_tuned = "glibc.malloc" in os.environ.get(TUNABLES, "").replace(NO_THREAD_CACHES, "")
    if libc is None or is_tuned or usable_bytes() < math.inf:
        yield
        return
    for parameter, value in (_USUAL | _RETAINING).items():
        libc.mallopt(parameter, value)
    try:
        yield
    finally:
        for parameter, value in _USUAL.items():
            libc.mallopt(parameter, value)


@contextmanager
def rare_collections() -> Iterator[None]:
    """Collect garbage rarely. A search keeps millions of small objects, and every full collection visits them all."""
    thresholds = gc.get_threshold()
    gc.set_threshold(20_000, 10, 1_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def release() -> None:
    """Collect garbage, and return the free heap to the system."""
    gc.collect()
    trim()


def trim() -> None:
    """Return the free heap to the system."""
    if (libc := _glibc()) is not None:
        libc.malloc_trim(0)


def private_bytes() -> int:
    """Resident memory of this process that no file backs."""
    return _private_bytes(_STATM.read_bytes())


def _private_bytes(statm: bytes) -> int:
    resident, shared = map(int, statm.split()[1:3])
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def _trim_above(limit: float, trim: Callable[[], object], over: threading.Event) -> None:
    lowest = 0
    wait_s = POLL_S
    with _STATM.open("rb", buffering=0) as statm:
        while not over.wait(wait_s):
            now = _private_bytes(os.pread(statm.fileno(), 256, 0))
            lowest = min(lowest, now)
            if now > max(limit, lowest + GROWTH_BYTES):
                trim()
                lowest = private_bytes()
            wait_s = min(LONGEST_POLL_S, POLL_S * max(1.0, (limit - now) / MARGIN_BYTES))


def _glibc() -> Any:
    return malloc.glibc() if _STATM.exists() else None


def restart_without_thread_caches() -> None:
    """Run this program again with glibc's caches of small blocks turned off, which is possible only at its start.

    The bytes around an aligned block go to those caches, so a freed tensor cannot merge with them, and is too small for
    the next tensor of its size. The holes then take about as much memory as the activations.
    """
    tunables = os.environ.get(TUNABLES, "")
    if NO_THREAD_CACHES in tunables:
        prctl.set_process_name("shoal")  # instead of the interpreter's
        return
    arguments = sys.argv[1:]
    is_own_process = "torch" not in sys.modules and sys.orig_argv[-len(arguments) :] == arguments
    if is_own_process and malloc.may_tune() and "glibc.malloc" not in tunables and _glibc_version() < MERGING_GLIBC:
        environment = {**os.environ, TUNABLES: ":".join(filter(None, (tunables, NO_THREAD_CACHES)))}
        with suppress(OSError):
            os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _glibc_version() -> tuple[float, ...]:
    """Infinite with another C library."""
    with suppress(AttributeError, OSError, ValueError):
        version = (os.confstr("CS_GNU_LIBC_VERSION") or "").removeprefix("glibc ")
        return tuple(map(int, version.split(".")[:2]))
    return (math.inf,)


def keep_few_kernels() -> None:
    """Bound oneDNN's caches, before its first product. It compiles a kernel of about 0.7 MB for each shape of a 16-bit
    product, and keeps 1,024 of them. Texts bring new shapes with every batch, and all layers share the same few."""
    for variable in ("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "LRU_CACHE_CAPACITY"):
        os.environ.setdefault(variable, str(KEPT_KERNELS))


def use_huge_pages() -> None:
    """Have torch put large tensors into huge pages, on Linux. Call it before the first tensor is allocated.

    A worker that offloads to disk maps every large tensor anew, and would spend much of its step on page faults. torch
    then aligns small tensors to pages too, and under ``ulimit -d`` the gaps would count.
    """
    if malloc.may_tune() and _HUGE_PAGES.exists() and usable_bytes() == math.inf:
        os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


def reserve_less() -> None:
    """Under ``ulimit -d``, which also counts memory that is never touched, shrink numpy's BLAS buffers (32 MB a thread;
    torch has a BLAS of its own) and thread stacks. Call it before numpy is imported."""
    if usable_bytes() < math.inf:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
        threading.stack_size(STACK_BYTES)
        if (libc := _glibc()) is not None:
            libc.mallopt(ARENA_MAX, 1)  # each thread's own arena would keep its largest extent


def usable_bytes() -> float:
    """The resident memory that a worker with a published model can have under ``ulimit -d``, if that is set."""
    return max(1.0, system.limit("DATA") - RESERVED_BYTES - build_data_bytes())


def build_bytes() -> float:
    """The memory that this machine's build of torch adds to a CPU worker's plan. Forked workers share it."""
    return GPU_BUILD_BYTES if _has_gpu_build() else 0.0


def build_data_bytes() -> float:
    """What this machine's build of torch takes of each process's ``ulimit -d``, beyond a CPU build."""
    return GPU_BUILD_DATA_BYTES if _has_gpu_build() else 0.0


@cache
def _has_gpu_build() -> bool:
    """Whether torch loads a GPU's libraries on Linux. It is not imported to find out."""
    origin = getattr(find_spec("torch"), "origin", None)
    return origin is not None and any(Path(origin).with_name("lib").joinpath(name).exists() for name in _GPU_LIBRARIES)
