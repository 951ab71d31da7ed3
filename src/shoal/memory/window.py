"""Parameter and optimizer offloading: layers are streamed through the device as they are needed.

Use it when the model does not fit. Parameters, gradients and optimizer state live in host memory (for a GPU) or in
temporary files (for a CPU device), where synchronisation and the optimizer step also run. Results are bit-identical
to `resident`. The first pass records the order of use; later passes prefetch one piece (a bucket, or one larger
parameter) while the previous one computes. With compute time c(l) and load time w(l) of layer l, a pass takes
w(1) + Σ max(c(l), w(l+1)), so prefer larger micro-batches to more of them.

Limits: parameters must be read through torch's operators, not by address from a custom kernel; a model that writes its
parameters in the forward pass is refused; on GPUs it cannot be used with ``run.collective = "engine"``; distributed
experts stay on their devices.

Source: Hayakawa and Narihira, "Out-of-core Training for Extremely Large-Scale Neural Networks With Adaptive
Window-Based Scheduling", arXiv 2010.14109.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import torch
from pydantic import Field

from shoal.memory._keeper import Keeper, Streamer
from shoal.memory._moves import Streams
from shoal.memory._place import place_below
from shoal.memory._saved import Offloading
from shoal.memory._types import Beside, Cost, Part
from shoal.memory.offload import Offload
from shoal.memory.offload import Options as OfActivations
from shoal.utils.registry import Options as Keys
from shoal.utils.units import ByteCount


class Options(Keys):
    room: Annotated[ByteCount, Field(gt=0)] | None = Field(
        default=None,
        examples=["2 GiB"],
        description="Bytes of parameters on the device (default: twice the largest piece, the minimum for prefetching)."
        " Set it as high as device memory allows: cached parameters are not fetched again.",
    )
    activations: ByteCount | None = Field(
        default=None,
        ge=0,
        examples=["1 GiB"],
        description="Bytes of activations that stay on the device; the rest are offloaded as with `offload`"
        " (default: all stay).",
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


class Window:
    updates_below = True

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def streams(self, parts: Sequence[Part]) -> Streams:
        room = self.options.room or 2 * max(part.parameters for part in parts)
        return Streams(parts, room=room, saved=self.options.activations)

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        streams, state = self.streams(parts), sum(part.state for part in parts)
        streams.both(0.5)
        if self.options.activations is None:
            saved = Cost(device_bytes=flying * sum(part.saved for part in parts))
        else:
            offload = Offload(OfActivations(room=self.options.activations))
            saved = offload.cost([replace(part, state=0.0) for part in parts], flying=flying)
        evaluated = sum(part.gradients for part in parts) if state else 0.0  # the copy of the trained parameters
        return Cost(
            device_bytes=streams.most + max(part.gradients for part in parts) + saved.device_bytes,
            below_bytes=state + evaluated + saved.below_bytes,
        )

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        place, offloading = place_below(device, folder / (self.options.folder or "")), None
        if self.options.activations is not None:
            offloading = Offloading(place, beside, room=self.options.activations, reserve=self.options.reserve)
        return Streamer(place, beside, device, room=self.options.room, offloading=offloading)


strategy = Window
