"""Decentralised SGD: workers average their parameters with a few neighbours, by default while they compute.

    adapt-while-combine   x_i(t+1) = sum_j W_ij(t) x_j(t) + d_i(x_i(t))
    adapt-then-combine    x_i(t+1) = sum_j W_ij(t) (x_j(t) + d_j(x_j(t)))
    combine-then-adapt    x_i(t+1) = y_i(t) + d_i(y_i(t)),  y_i(t) = sum_j W_ij(t) x_j(t)

Optimizer state stays local. The first order takes the gradient at the unmixed parameters, so a step lasts max(compute,
transfer). The other two wait for the network, and with plain SGD on the `complete` topology they equal all-reduce. The
workers' mean follows the mean of their steps exactly.

That also holds with a codec C, for which the mix is ``x_i + sum_j W_ij (C(x_j) - C(x_i))``. Messages hold the
parameters themselves, so sparse and sign codecs are refused; see `choco`. A group of more than two equally weighted
workers averages by ring all-reduce, or all-to-all with a codec. A worker with more samples takes longer steps.

Sources: Wang et al., "From Promise to Practice: Realizing High-performance Decentralized Training", ICLR 2025 (their
"communicate while adapt"); Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017
(D-PSGD, the same rule); Cattivelli and Sayed, "Diffusion LMS strategies for distributed estimation", IEEE TSP 2010 (the
other orders).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from shoal.compress import parse
from shoal.compress.none import is_dense
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag
from shoal.mixing._averaging import Averaging, MixingRow, without_missing
from shoal.mixing._base import options_of
from shoal.mixing._encoding import BucketCodec, CompressionOptions, refuse_coarse
from shoal.mixing._guard import GuardOptions
from shoal.mixing._protocol import Context, Traits

LEAST_CONTRACTION = 0.4
"""The smallest accepted `Codec.contraction`."""


class Options(GuardOptions, CompressionOptions):
    order: Literal["adapt-while-combine", "adapt-then-combine", "combine-then-adapt"] = Field(
        default="adapt-while-combine",
        description="When parameters are averaged: during a step's computation, after its update, or before its"
        " computation. Choose one of the last two if gradients at unmixed parameters hurt the loss; steps then wait"
        " for the network.",
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        if self.order != "combine-then-adapt":
            return {}
        return {"order": "it averages before the forward pass, which the wrapper cannot intercept"}

    @model_validator(mode="after")
    def _fits(self) -> Options:
        why = "gossip sends the parameters themselves, not what changed"
        refuse_coarse(
            self.codec, below=LEAST_CONTRACTION, why=why, hint='write "fp16" or "int8", or mixing.name = "choco"'
        )
        return self


class Gossip(Averaging):
    """In adapt-while-combine, a bucket's exchange for step t starts right after update t - 1 and is awaited by
    update t, so it has a full iteration to arrive. `begin` starts it at the start of a run and after a resume. The
    other orders have nothing in flight between steps.
    """

    traits = Traits(topology=True, lends=True, hides=True, reforms=True)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self.order = options.order
        self._coded = BucketCodec(self.world, parse(options.codec))
        self.traits = traits(options)
        self._launched = -1  # the step whose mixes are in flight

    async def begin(self, t: int) -> int:
        if self._flight and self._launched != t:
            raise ValueError(f"step {t} begins, but the mixes in flight are of step {self._launched}")
        if self.order == "adapt-then-combine":
            return t
        for block in self.blocks:
            if block.key not in self._flight:
                self._launch(block, t)
        if self.order == "combine-then-adapt":
            for block in self.blocks:
                if block.key in self._flight:
                    await self.place(block, await self._flight.pop(block.key))
        return t

    async def update(self, block: Block, t: int) -> None:
        if len(block.owners.peers) == 1 and block.key not in self._flight:
            await self.clip_and_step(block, t)
            return
        scale = await self.gate.scale(block, t)
        if self.order == "adapt-while-combine":
            mix = self._flight.pop(block.key, None)  # None: no neighbours in this step
            await self.step(block, scale=scale, base=None if mix is None else await mix)
            self._launch(block, t + 1)
            return
        await self.step(block, scale=scale)
        if self.order == "adapt-then-combine":
            row = self.row(block.owners, t)
            if not row.alone:
                await self.place(block, await self.mix(block, t, row))

    def merged(self, done: int, peer: Peer) -> int:
        """Unless a step ends with the exchange, neighbours receive its result during the next step."""
        exchanges = self.reached(done, peer)
        return exchanges if self.order == "adapt-then-combine" else max(0, exchanges - 1)

    def _launch(self, block: Block, t: int) -> None:
        row = self.row(block.owners, t)
        self._launched = t
        if not row.alone:
            self._flight[block.key] = self.world.spawn(self.mix(block, t, row), "mix")

    async def mix(self, block: Block, t: int, row: MixingRow, source: Tensor | None = None) -> Tensor:
        if source is None and not is_dense(self._coded.codec):
            return await self._mix_coded(block, row, Tag("mix", t, block.key))
        return await super().mix(block, t, row, source)

    async def _mix_coded(self, block: Block, row: MixingRow, tag: Tag) -> Tensor:
        """`mix` with a codec; groups exchange all-to-all."""
        pack = partial(self._coded.pack, block, block.x, tag.step)
        size = self._coded.size(block.numel, block.x.dtype)
        body = await self.compute("mix", pack, 2.0 * block.nbytes, timing=size)
        messages, sends = await self.swap(tag, row, body)
        differ = partial(self._mix_differences, block, tag.step, row.takes, messages, body)
        mixed = await self.compute("mix", differ, (len(messages) + 2) * block.nbytes, timing=block.x)
        for send in sends:
            await send
        return mixed

    def _read(self, message: Message, like: Tensor, dtype: torch.dtype) -> Tensor:
        return self._coded.unpack_from(message, like).to(dtype)

    def _mix_differences(
        self, block: Block, t: int, takes: Mapping[Peer, float], messages: Mapping[Peer, Message], body: Payload
    ) -> Tensor:
        """``x_i + sum_j w_ij (C(x_j) - C(x_i))``, in the order of peers."""
        like = block.x
        mixed = block.x.to(block.g.dtype, copy=True)
        own = self._coded.unpack(body, like).to(mixed.dtype)
        reads = {peer: partial(self._read, message, like, mixed.dtype) for peer, message in messages.items()}
        if self.guard.on:
            received = self.guard.near(t, own, reads)
            if self.guard.robust:
                row = self.guard.row(own, received, without_missing(takes, self.world.me, received))
                return block.layout.clear_padding(mixed.add_(row.sub_(own)))
            vectors = received.items()
        else:
            vectors = ((peer, read()) for peer, read in reads.items())
        for peer, theirs in vectors:
            mixed.add_(theirs.sub_(own), alpha=takes[peer])
        block.layout.clear_padding(mixed)
        return mixed


def traits(options: Options | None) -> Traits:
    """Only the default order lets the next pass begin before the exchange ends."""
    return replace(Gossip.traits, hides=options is None or options.order == "adapt-while-combine")


strategy = Gossip
