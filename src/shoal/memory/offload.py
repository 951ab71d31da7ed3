"""What passes keep for their way back waits one level below; it leaves and returns while others compute."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from pydantic import Field

from shoal.memory._keeper import Keeper, Offloader
from shoal.memory._moves import Streams
from shoal.memory._place import place_below
from shoal.memory._protocol import Beside, Cost, Part
from shoal.memory._saved import Offloading
from shoal.utils.registry import Options as Keys
from shoal.utils.units import ByteCount


class Options(Keys):
    room: ByteCount = Field(
        default=0,
        ge=0,
        description="Bytes of it that stay on the device, the newest. Raise it as far as the device's memory goes.",
    )
    folder: str | None = Field(
        default=None,
        min_length=1,
        examples=["/data/below"],
        description="For CPU devices: where the files are (default: the job's folder). /tmp may be in memory.",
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
        return Offloader(Offloading(place, beside, room=self.options.room))


strategy = Offload
