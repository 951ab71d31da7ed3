"""No offloading: parameters, optimizer state and activations stay on the device."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch

from shoal.memory._keeper import Keeper
from shoal.memory._moves import Streams
from shoal.memory._types import Beside, Cost, Part
from shoal.utils.registry import NoOptions

Options = NoOptions


class Resident:
    updates_below = False

    def __init__(self, options: NoOptions | None = None) -> None:
        pass

    def streams(self, parts: Sequence[Part]) -> Streams:
        return Streams(parts)

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        return Cost(device_bytes=sum(part.state + flying * part.saved for part in parts))

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        return Keeper()


strategy = Resident
