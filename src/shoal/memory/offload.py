"""Activation offloading: saved activations leave the device until the backward pass needs them.

Use it to fit a larger micro-batch. Parameters and optimizer state stay on the device. A GPU offloads to host memory and
a CPU device to temporary files; transfers overlap computation, and results are bit-identical to `resident`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from pydantic import Field

from shoal.memory._keeper import Keeper, Offloader
from shoal.memory._moves import Streams
from shoal.memory._place import place_below
from shoal.memory._saved import Offloading
from shoal.memory._types import Beside, Cost, Part
from shoal.utils.registry import Options as Keys
from shoal.utils.units import ByteCount


class Options(Keys):
    room: ByteCount = Field(
        default=0,
        ge=0,
        description="Bytes of the newest activations that stay on the device. Set it as high as device memory allows.",
    )
    reserve: ByteCount = Field(
        default=0,
        ge=0,
        description="Bytes to allocate at the start for offloaded activations; more follow if a pass needs them."
        " The planner sets it for a GPU.",
    )
    folder: str | None = Field(
        default=None,
        min_length=1,
        examples=["/data/below"],
        description="Directory for a CPU device's offload files (default: the job's folder). /tmp may be in RAM.",
    )


class Offload:
    updates_below = False

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def streams(self, parts: Sequence[Part]) -> Streams:
        return Streams(parts, saved=self.options.room)

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        saved, left = [part.saved for part in parts][::-1], float(self.options.room)  # the last layer's first
        moved = []
        for nbytes in saved:
            left -= nbytes
            moved.append(0.0 if left >= 0 else nbytes)
        stays = sum(saved) - sum(moved)
        return Cost(
            device_bytes=sum(part.state for part in parts) + stays + sum(sorted(moved)[-2:]),
            below_bytes=flying * sum(moved),
        )

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        place = place_below(device, folder / (self.options.folder or ""))
        return Offloader(Offloading(place, beside, room=self.options.room, reserve=self.options.reserve))


strategy = Offload
