"""GradientFlow: fuses several buckets into one all-reduce, optionally of only the largest chunks of the gradient.

Lazy all-reduce: finished buckets wait until `theta` bytes have accumulated, or the backward pass ends, and are summed
as one vector. This saves latencies and changes no result.

Coarse-grained sparse communication (`keep` below 1): each worker accumulates its unsent gradients in a history, one
more vector of memory. In each step the L1 norms of the histories' chunks are summed over workers, at 4 bytes per chunk;
the largest chunks are all-reduced and then cleared. All other elements keep their value and optimizer state, so any
elementwise optimizer works. The paper ranks chunks by their gradients instead, so it may send one in consecutive steps,
and its share varies over the run. A timing-only simulation chooses chunks round-robin.

Source: Sun et al., "Optimizing Network Performance for Distributed DNN Training on GPU Clusters: ImageNet/AlexNet
Training in 1.5 Minutes", 2019.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Key, Peer, Tag, Task
from shoal.mixing._base import BaseMixing, options_of
from shoal.mixing._protocol import Context, Traits
from shoal.mixing._two_hops import ordered_sum
from shoal.utils import registry
from shoal.utils.units import ByteCount, Share

HISTORY = "gradient-flow.history"
Chosen = Mapping[Key, Sequence[int]]
"""Bucket → the ascending indices of its selected chunks."""


class Options(registry.Options):
    theta: ByteCount = Field(
        default=1024**2,
        ge=1,
        description="Minimum bytes per all-reduce. Raise it if latency dominates; lower it if sums start too late to"
        " overlap the backward pass.",
    )
    keep: Share = Field(
        default=1.0, gt=0, description="Share of the chunks that are sent per step. Lower it if links are slow."
    )
    chunk: int = Field(
        default=32768, ge=1, description="Elements per chunk. Lower it if large parameters hide small ones' gradients."
    )
    dense: int = Field(
        default=0, ge=0, description="Dense warm-up steps. Raise it if the first sparse steps hurt the loss."
    )

    @property
    def not_in_a_loop(self) -> dict[str, str]:
        """Option → why the wrapper cannot support its value."""
        return {"keep": "a loop's optimizer steps whole parameters, not chunks of them"} if self.keep < 1 else {}


@dataclass(slots=True)
class _FusionBuffer:
    """Collects the parts of one fused all-reduce, and then holds their sums."""

    parts: dict[Key, Tensor] = field(default_factory=dict)
    summed: asyncio.Event = field(default_factory=asyncio.Event)


class GradientFlow(BaseMixing):
    """Sums are in peer order, so a dense step is bit-identical for any `theta` and bucket size. Only buckets with the
    same owners are fused, or have their chunks compared.
    """

    traits = Traits(replicas_equal=True, gradients=True, lends=True, hides=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.options = options = options_of(context, Options)
        self._chunks = {block.key: -(-block.numel // options.chunk) for block in self.blocks}
        self._group = {block.key: group for group in groups_of(self.blocks, options.theta) for block in group}
        self._by_owners: dict[tuple[Peer, ...], list[Block]] = {}
        for block in self.blocks:
            self._by_owners.setdefault(block.owners.peers, []).append(block)
        self._buffers: dict[tuple[int, Key], _FusionBuffer] = {}
        self._choices: dict[tuple[Peer, ...], Task[Chosen]] = {}
        self._unsent: dict[Key, Tensor] = {}

    async def begin(self, t: int) -> int:
        sparse = self.options.keep < 1 and t >= self.options.dense
        self._choices = {
            peers: self.world.spawn(self._choose(blocks, t), "choose")
            for peers, blocks in self._by_owners.items()
            if sparse and len(peers) > 1
        }
        return t

    async def update(self, block: Block, t: int) -> None:
        choice = self._choices.get(block.owners.peers)
        chosen = None if choice is None else (await choice)[block.key]
        size = self._numel(block, chosen)
        placeholder = torch.empty(size, dtype=block.g.dtype, device="meta")  # in timing mode
        part = await self.compute(
            "flow", partial(self._pack, block, chosen), 3.0 * block.wire_nbytes, timing=placeholder
        )
        part = await self._sum(block, part, t)
        await self.compute("flow", partial(self._unpack, block, chosen, part), 2.0 * block.wire_nbytes)
        scale = await self.gate.scale(block, t)
        if chosen is None:
            await self.step(block, scale=scale)
            return
        await self.compute("update", partial(self._step, block, chosen, scale), block.update_bytes)

    # ---------------------------------------------------------------- lazy all-reduce

    async def _sum(self, block: Block, part: Tensor, t: int) -> Tensor:
        """The sum of `part` over workers, fused with the parts of the bucket's group.

        The group's last bucket runs the all-reduce, and the others wait for it.
        """
        group = self._group[block.key]
        where = (t, group[0].key)
        buffer = self._buffers.setdefault(where, _FusionBuffer())
        buffer.parts[block.key] = part
        if len(buffer.parts) < len(group):
            await buffer.summed.wait()
            return buffer.parts[block.key]
        del self._buffers[where]
        parts = [buffer.parts[each.key] for each in group]
        sizes = [each.numel() for each in parts]
        placeholder = torch.empty(sum(sizes), dtype=part.dtype, device="meta")
        touched = 2.0 * sum(sizes) * part.element_size()
        fused = await self.compute("fuse", partial(torch.cat, parts), touched, timing=placeholder)
        await ordered_sum(self.world, fused, block.owners.peers, Tag("reduce", t, group[0].key))
        buffer.parts = {each.key: piece for each, piece in zip(group, fused.split(sizes), strict=True)}
        buffer.summed.set()
        return buffer.parts[block.key]

    # ---------------------------------------------------------------- coarse-grained sparse communication

    async def _choose(self, blocks: Sequence[Block], t: int) -> Chosen:
        """The chunks whose histories are largest, summed over workers; the same on all of them."""
        total = sum(self._chunks[block.key] for block in blocks)
        placeholder = torch.empty(total, dtype=torch.float32, device="meta")
        touched = sum(block.nbytes for block in blocks)
        norms = await self.compute("norms", partial(self._norms, blocks), touched, timing=placeholder)
        await ordered_sum(self.world, norms, blocks[0].owners.peers, Tag("norms", t, blocks[0].key))
        in_turn = self._largest(blocks, torch.zeros(total), t)
        return await self.compute("choose", partial(self._largest, blocks, norms, t), 0.0, timing=in_turn)

    def _norms(self, blocks: Sequence[Block]) -> Tensor:
        """The L1 norm of each chunk of the local histories, in float32."""
        found = []
        for block in blocks:
            history = block.mixing_state.get(HISTORY)
            if history is None:
                found.append(block.g.new_zeros(self._chunks[block.key]))
            else:
                found.append(torch.stack([part.abs().sum() for part in history.split(self.options.chunk)]))
        return torch.cat([each.float() for each in found])

    def _largest(self, blocks: Sequence[Block], norms: Tensor, t: int) -> Chosen:
        """Select the chunks with the largest `norms`; ties rotate from step to step."""
        total = len(norms)
        sizes = norms.tolist()
        count = max(1, round(self.options.keep * total))
        order = sorted(range(total), key=lambda c: (-sizes[c], (c - t * count) % total))
        best = set(order[:count])
        first = 0
        chosen: dict[Key, Sequence[int]] = {}
        for block in blocks:
            number = self._chunks[block.key]
            chosen[block.key] = [c for c in range(number) if first + c in best]
            first += number
        return chosen

    def _numel(self, block: Block, chosen: Sequence[int] | None) -> int:
        tail = block.wire.numel() - block.numel
        return tail + (block.numel if chosen is None else sum(_length(place) for place in self._places(block, chosen)))

    def _places(self, block: Block, chosen: Sequence[int]) -> list[slice]:
        size = self.options.chunk
        return [slice(c * size, min((c + 1) * size, block.numel)) for c in chosen]

    def _pack(self, block: Block, chosen: Sequence[int] | None) -> Tensor:
        """The vector to send: the whole gradient, or the chosen chunks of gradient plus history; then the tail."""
        if chosen is None:
            return block.wire.clone()
        history = block.mixing_state.setdefault(HISTORY, torch.zeros_like(block.g))
        parts = [block.g[place] + history[place] for place in self._places(block, chosen)]
        if not block.own_gradient_finite():  # even outside the chosen chunks: all workers must skip the step
            parts = [torch.full_like(part, torch.nan) for part in parts]
        return torch.cat([*parts, block.wire[block.numel :]])

    def _unpack(self, block: Block, chosen: Sequence[int] | None, part: Tensor) -> None:
        """Write the sums into `block.wire`, with zeros elsewhere, and set the local gradient aside for the history."""
        if chosen is None:
            block.wire.copy_(part)
            return
        mine = block.g.clone()
        block.g.zero_()
        at = 0
        for place in self._places(block, chosen):
            block.g[place] = part[at : at + _length(place)]
            at += _length(place)
        block.wire[block.numel :] = part[at:]
        self._unsent[block.key] = mine

    def _step(self, block: Block, chosen: Sequence[int], scale: float) -> None:
        mine = self._unsent.pop(block.key)
        only = torch.zeros(block.numel, dtype=torch.bool, device=block.x.device)
        for place in self._places(block, chosen):
            only[place] = True
        if scale != 0.0:
            history = block.mixing_state[HISTORY]
            if block.own_gradient_finite():
                history.add_(mine)
            history.masked_fill_(only, 0.0)
        block.step(scale=scale, only=only)


def groups_of(blocks: Sequence[Block], theta: int) -> list[tuple[Block, ...]]:
    """Group buckets of the same dtype and owners, in the order in which they finish, until each has `theta` bytes."""
    groups: list[list[Block]] = []
    open_: dict[tuple[torch.dtype, tuple[Peer, ...]], list[Block]] = {}
    for block in blocks:
        kind = (block.g.dtype, block.owners.peers)
        if kind not in open_ or sum(each.wire_nbytes for each in open_[kind]) >= theta:
            open_[kind] = []
            groups.append(open_[kind])
        open_[kind].append(block)
    return [tuple(group) for group in groups]


def _length(place: slice) -> int:
    return place.stop - place.start


def rhythm(options: Options) -> tuple[int, int]:
    return options.dense, 1


kind = "mixing"
strategy = GradientFlow
