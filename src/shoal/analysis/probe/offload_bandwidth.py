"""Bandwidth between a device and its offload tier: host memory for a GPU, a disk for a CPU."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from shoal.analysis.probe.device import figure, timed
from shoal.analysis.probe.figures import Figure, Settings
from shoal.core.world import Work, World
from shoal.devices.gpu import to_host
from shoal.memory import Move
from shoal.utils import system

SMALLEST, LARGEST, STEP = 1 << 24, 1 << 28, 4
"""Range and growth factor of the transfer size, in bytes."""
TARGET_SECONDS = 0.05
REPEATS = 3
"""Few, to limit disk writes."""


@dataclass(frozen=True, slots=True)
class OffloadLink:
    store: Callable[[], object]
    load: Callable[[], object]
    close: Callable[[], object] = lambda: None


async def measure_below(world: World, room: float, settings: Settings) -> Figure | None:
    """Bytes/s of the slower direction; None if the tier is unusable.

    Args:
        room: the tier's capacity in bytes; at most a sixteenth is used.
    """
    size = SMALLEST
    while size <= room / 16:
        try:
            link = await world.run(
                partial(_open_link, size, world.device), Work("probe prepare", touched_bytes=float(size))
            )
        except OSError:  # the folder is read-only, or the disk is full
            return None
        try:
            store = Work("probe store", moves=(Move("to_host", size, 0.0, 1.0),))
            load = Work("probe load", moves=(Move("to_device", size, 0.0, 1.0),))
            there, back = list[float](), list[float]()
            for _ in range(min(REPEATS, settings.repeats)):
                there.append(await timed(world, link and link.store, store))
                back.append(await timed(world, link and link.load, load))
                if size < LARGEST and max(there[0], back[0]) < TARGET_SECONDS:
                    break
            else:
                return min(figure(size, there), figure(size, back), key=lambda found: found.value)
        except OSError:
            return None
        finally:
            if link is not None:
                link.close()
        size *= STEP
    return None


def _open_link(size: int, device: torch.device) -> OffloadLink:
    if device.type == "cpu":
        return _disk(size, Path.cwd())
    here = torch.ones(size, dtype=torch.uint8, device=device)
    below = to_host(here)
    return OffloadLink(partial(below.copy_, here), partial(here.copy_, below))


def _disk(size: int, folder: Path) -> OffloadLink:
    """Transfers through an unlinked temporary file, bypassing the page cache."""
    with tempfile.TemporaryFile(prefix=".shoal-", dir=folder) as file:
        number = os.dup(file.fileno())
    piece = os.urandom(1 << 20)  # some disks write zeros faster
    places = range(0, size, len(piece))

    def store() -> None:
        for place in places:
            system.write_at(number, piece, place)
        os.fsync(number)
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(number, 0, 0, os.POSIX_FADV_DONTNEED)

    def load() -> None:
        for place in places:
            system.read_at(number, len(piece), place)

    return OffloadLink(store, load, partial(os.close, number))
