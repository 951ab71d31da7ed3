"""Speed of one device: large matrix products, and a large copy."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from statistics import median
from typing import Any

import torch

from shoal.analysis.probe.figures import PRECISIONS, Figure, Settings
from shoal.core.world import Work, World

TARGET_SECONDS = 0.03
"""Target duration of one run: far above the launch overhead, yet short."""
SMALLEST, LARGEST, STEP = 128, 16384, 64
COPY_BYTES = 256 * 1024**2
"""Larger than a processor's caches."""


async def measure_device(
    world: World, memory_bytes: float, settings: Settings, precisions: Sequence[str] = PRECISIONS
) -> dict[str, Any]:
    """FLOP/s by precision and memory bandwidth in bytes/s of this peer's device.

    Args:
        memory_bytes: the device's memory; the operands use at most a quarter.
        precisions: names of torch dtypes.
    """
    flops = {}
    for precision in precisions:
        figure = await _products(world, getattr(torch, precision), memory_bytes / 4, settings)
        if figure is not None:
            flops[precision] = asdict(figure)
    size = int(min(COPY_BYTES, max(1 << 20, memory_bytes / 16)))
    return {"flops": flops, "memory_bandwidth": asdict(await _copies(world, size, settings))}


async def _products(world: World, dtype: torch.dtype, room: float, settings: Settings) -> Figure | None:
    """FLOP/s of square matrix products in `dtype`; None if the device does not support it."""
    n, largest = SMALLEST, min(LARGEST, int((room / (3 * dtype.itemsize)) ** 0.5))
    try:
        while True:
            operands = Work("probe prepare", touched_bytes=3.0 * n * n * dtype.itemsize)
            run = await world.run(partial(_product, n, dtype, world.device), operands)
            work = Work("probe product", flops=2.0 * n**3)
            await timed(world, run, work)  # warms up
            seconds = await timed(world, run, work)
            if seconds >= TARGET_SECONDS / 2:  # repeat, in case it was interrupted
                seconds = min(seconds, await timed(world, run, work))
            grown = _larger(n, seconds, largest)
            if seconds >= TARGET_SECONDS / 2 or grown <= n:
                break
            n = grown
        return figure(work.flops, [seconds, *[await timed(world, run, work) for _ in range(settings.repeats - 1)]])
    except RuntimeError as error:
        if "not implemented" not in str(error):
            raise
        return None


async def _copies(world: World, size: int, settings: Settings) -> Figure:
    """Bytes/s of memory traffic (read and written) while copying `size` bytes."""
    run = await world.run(partial(_copy, size, world.device), Work("probe prepare", touched_bytes=2.0 * size))
    work = Work("probe copy", touched_bytes=2.0 * size)
    await timed(world, run, work)
    return figure(work.touched_bytes, [await timed(world, run, work) for _ in range(settings.repeats)])


async def timed(world: World, run: Callable[[], object] | None, work: Work) -> float:
    """Seconds that `run` takes. `run` is None in a timing-only simulation."""
    began = world.now()
    await world.run(run or (lambda: None), work)
    return world.now() - began


def figure(amount: float, seconds: list[float]) -> Figure:
    """`amount` divided by the median time, with half the relative interquartile range as its spread."""
    times = sorted(seconds)
    middle = median(times)
    if middle <= 0.0:
        return Figure(value=float("inf"))
    low, high = times[len(times) // 4], times[-1 - len(times) // 4]
    return Figure(value=amount / middle, spread=(high - low) / 2 / middle)


def _larger(n: int, seconds: float, largest: int) -> int:
    """The size that would take the target time, capped at 4·n because small products run below peak speed."""
    factor = min(4.0, (TARGET_SECONDS / seconds) ** (1 / 3)) if seconds > 0 else 4.0
    return min(largest, max(n, round(n * factor / STEP) * STEP))


def _product(n: int, dtype: torch.dtype, device: torch.device) -> Callable[[], object]:
    a, b = torch.ones(n, n, dtype=dtype, device=device), torch.ones(n, n, dtype=dtype, device=device)
    return partial(torch.mm, a, b, out=torch.empty_like(a))


def _copy(size: int, device: torch.device) -> Callable[[], object]:
    source = torch.ones(size, dtype=torch.uint8, device=device)
    return partial(torch.zeros_like(source).copy_, source)
