"""Lean state: each vector has the place and the type that it needs, and no more.

The planner chooses it for pretraining on a GPU. Passes read working copies of the weights, which stay on the device.
Under bfloat16, those of linear layers are cast once per step, and not in every pass.

| vector | bytes per parameter | place |
|---|---|---|
| working copy | 2 | device |
| gradient | 4 | device |
| exact weights | 4 | device, or offloaded |
| Muon's momentum, in bfloat16 | 2 | as the exact weights |
| AdamW's moments, for the parameters that it trains | 8 | as the exact weights |
| agreed weights of streamed deltas | 4 | offloaded |
| their velocity, the owner's state and the undo log | up to 6 | offloaded |

Offloaded weights are updated on the device, bucket by bucket, while the transfers of other buckets overlap. The
gradient stays in float32, because a step may add up a thousand micro-batches. Results differ from those of `resident`
only by the rounding of the momenta.

Limits: it needs `muon`, an uncut model, and either `all-reduce` or `adaptive`. Gradients are summed without a codec,
and not late. An elastic run with a lean member chooses between exact gradients and streamed deltas.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from pydantic import Field

from shoal.memory._keeper import Keeper
from shoal.memory._moves import Streams
from shoal.memory._place import place_below
from shoal.memory._types import Beside, Cost, Part
from shoal.memory._working import LeanKeeper
from shoal.utils.registry import Options as Keys


class Options(Keys):
    offload_weights: bool = Field(
        default=False, description="Offload the exact weights and the optimizer's state, and not only that of deltas."
    )


class Lean:
    updates_below = False

    def __init__(self, options: Options | None = None) -> None:
        self.options = options or Options()

    def streams(self, parts: Sequence[Part]) -> Streams:
        return Streams(parts)

    def cost(self, parts: Sequence[Part], *, flying: int) -> Cost:
        (part,) = parts
        sizes = part.lean
        assert sizes is not None
        lasting_bytes = part.gradients + sizes.cast_bytes + sizes.round_bytes
        updated_bytes = part.parameters + sizes.optimizer_bytes
        if self.options.offload_weights:
            passing_bytes = max(flying * part.saved, sizes.update_bytes + sizes.visit_bytes)
            device_bytes = lasting_bytes + sizes.uncast_bytes + passing_bytes
            return Cost(device_bytes=device_bytes, below_bytes=sizes.algorithm_bytes + updated_bytes)
        passing_bytes = max(flying * part.saved, sizes.update_bytes)
        return Cost(device_bytes=lasting_bytes + updated_bytes + passing_bytes, below_bytes=sizes.algorithm_bytes)

    def keeper(self, device: torch.device, folder: Path, beside: Beside) -> Keeper:
        return LeanKeeper(place_below(device, folder), beside, device, offloads_weights=self.options.offload_weights)


strategy = Lean
