"""Poseidon: all-reduce during the backward pass, with sufficient factors for the layers where they are fewer bytes.

The gradient of a linear layer's weight [M, N] is the product of two factors with one row for each of the R tokens or
samples of a step. Among n workers an all-reduce sends 2 (n - 1) M N values in total, and the factors take
(n - 1) R (M + N). The plan therefore uses factors where ``R (M + N) < 2 M N``, whatever n is: for wide layers and small
batches, and hardly ever for LoRA. `shoal plan` lists those weights. Each has its own bucket, which is sent as soon as
its gradient is complete (wait-free backpropagation).

The result is that of `all-reduce`, up to rounding. Each worker checks in every step that its factors multiply to its
gradient. If one worker's do not, because the loss also uses the weight elsewhere, all sum the gradient instead.

Source: Zhang et al., "Poseidon: A System Architecture for Efficient GPU-based Deep Learning on Multiple Machines",
arXiv 1512.06216 (here with an all-reduce instead of parameter servers, and without staleness).
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from shoal.core.state import Block
from shoal.mixing._factors import sum_by_factors
from shoal.mixing.all_reduce import AllReduce


class Poseidon(AllReduce):
    """`AllReduce` that asks data-parallel plans for factors, and verifies them."""

    traits = replace(AllReduce.traits, seeks_factors=True)

    async def reduce_factors(self, block: Block, t: int) -> None:
        await sum_by_factors(self.world, block, t, otherwise=partial(self.reduce, block, block.wire, t))


kind = "mixing"
strategy = Poseidon
