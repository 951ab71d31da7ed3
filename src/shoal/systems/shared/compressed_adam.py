"""Shared by 1-bit Adam and 0/1 Adam: AdamW without bias correction, with moments kept by the algorithm itself.

Both average gradients and momenta over workers. A worker's gradient is the sum over its samples, divided by an equal
share of a full batch. Unequal shares are thus weighted correctly, and with masked targets a step counts in proportion
to its targets. A parameter that no worker used counts as having a zero gradient.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from pydantic import Field
from torch import Tensor

from shoal.compress import parse
from shoal.core.state import Block
from shoal.core.world import Tag, Work
from shoal.errors import UserError
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._encoding import CodecName, FeedbackOptions
from shoal.mixing._protocol import Context
from shoal.mixing._two_hops import CompressedSum

M = "adam.m"
V = "adam.v"
"""The state keys of the two moments. Under these names they carry over to another plan: see
`shoal.core.state.merge.OWN_MOMENTS`."""


class BuiltInAdamOptions(FeedbackOptions):
    codec: CodecName = Field(default="sign", description="Codec for the momenta: one of `shoal list compress`.")


class BuiltInAdam(BaseMixing):
    """Keeps Adam's moments in `mixing_state`, averages them over workers and applies the step.

    An element whose v is zero never had a gradient while v was updated, and is left unchanged. Otherwise a sign codec,
    which cannot represent zero, would move it by ``lr · scale / eps``.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        codec = parse(options_of(context, BuiltInAdamOptions).codec)
        self.mean_of = CompressedSum(self.world, codec, feedback=True, clean=self.clean)

    def moment(self, block: Block, name: str) -> Tensor:
        return block.mixing_state.setdefault(name, torch.zeros_like(block.g))

    def clean(self, block: Block, vector: Tensor) -> None:
        vector.masked_fill_(self.moment(block, V) == 0, 0.0)

    async def sum_exactly(self, block: Block, total: Tensor, t: int) -> None:
        """Replace `total` by its sum over workers."""
        peers = block.owners.peers
        if len(peers) > 1:
            nbytes = total.numel() * total.element_size()
            await self.world.collective("sum", total, peers, Tag("gradient", t, block.key), nbytes=nbytes)

    def update_variance(self, block: Block, g: Tensor) -> None:
        """``v <- b2 v + (1 - b2) g²``."""
        beta = _options(block)["betas"][1]
        self.moment(block, V).mul_(beta).addcmul_(g, g, value=1 - beta)

    def update_momentum(self, block: Block, g: Tensor) -> Tensor:
        """``m <- b1 m + (1 - b1) g``; returns m."""
        beta = _options(block)["betas"][0]
        return self.moment(block, M).mul_(beta).add_(g, alpha=1 - beta)

    def momentum(self, block: Block, scale: float) -> Tensor:
        """``b1 m + (1 - b1) scale g`` as a new tensor; a copy of m if the gradient is skipped."""
        beta = _options(block)["betas"][0]
        m = self.moment(block, M)
        if scale == 0.0:
            return m.clone()
        moved = m.mul(beta).add_(block.g, alpha=(1 - beta) * scale)
        self.clean(block, moved)
        return moved

    def step_by(self, block: Block, start: Tensor, m: Tensor, *, rate: float, decay: float) -> Tensor:
        """``(1 - decay · weight decay) start - rate · m / (sqrt(v) + eps)``, the last term only where v > 0."""
        options = _options(block)
        moved = start * (1 - decay * options["weight_decay"])
        change = m / self.moment(block, V).sqrt().add_(options["eps"])
        self.clean(block, change)
        return moved.sub_(change, alpha=rate)

    def work(self, block: Block, label: str = "update", *, vectors: int = 8) -> Work:
        """The cost of a computation that reads or writes `vectors` gradient-sized vectors."""
        return Work(label, touched_bytes=float(vectors * block.numel * block.g.element_size()), lane="update")


def _options(block: Block) -> Mapping[str, Any]:
    """The options of the optimizer that the algorithm replaces.

    Raises:
        UserError: that optimizer is not AdamW.
    """
    if not {"betas", "eps", "weight_decay"} <= block.optimizer_options.keys():
        raise UserError("this algorithm requires AdamW", key="optimizer.name", hint='write optimizer.name = "adamw"')
    return block.optimizer_options
