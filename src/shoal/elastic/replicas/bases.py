"""Copies of earlier weights, from which streamed deltas can go on with members that lack the present ones.

Any weights that all members have can be their agreed weights. Such a *base* is an 8-bit snapshot that was sent to a
joiner, the agreed weights at which members last parted, which a member that returns still has, or the initial weights
of scripts with one seed. Taking it *sets* the agreed weights *back*, but no member that has trained loses anything:
what the base lacks is part of its difference from the agreed weights, and follows with its next deltas. Each period
repairs about half of what is left.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from shoal.compress import Packet, parse
from shoal.core.loading import digest_of
from shoal.core.state import Block
from shoal.core.state.packing import Packed, Spool, pack, unpack
from shoal.core.state.transfer import State
from shoal.core.world import Work, World
from shoal.elastic.contents import Content
from shoal.elastic.participant import Participant
from shoal.mixing.capabilities import rounds_of
from shoal.mixing.deltas.agreed import AGREED
from shoal.tensors.finite import finite

SNAPSHOT_CODEC = "int8"
SNAPSHOT_DTYPE = torch.float64
"""It is encoded in this type on the CPU, so that all members get the same bits, and none waits for a kernel to load."""
MOST_PERIODS = 8
"""A base that nobody is receiving is kept for this many periods. A snapshot is about as old when it has arrived."""
MOST_PARTINGS = 2
"""How many copies of the agreed weights a member keeps on its disk."""
INITIAL_STEPS = 2 * MOST_PERIODS
"""The initial weights are a base for so many steps. They then need at most one period more of repair than a snapshot
that has taken the shortest `MOST_PERIODS`."""
VALUES = "values"


def repair_steps(age: float, period: int) -> int:
    """The steps after which agreed weights that were set back by `age` steps lag by little more than usual."""
    return math.ceil(period * math.log2(1 + age / period))


@dataclass(frozen=True, slots=True, kw_only=True)
class SetBack:
    """At `step`, the agreed weights were replaced by a base that lacked `age` steps."""

    step: int = 0
    age: int = 0
    period: int = 1

    def lag(self, step: int) -> int:
        """About the steps that they still lack."""
        return int(self.age * 0.5 ** (max(0, step - self.step) / self.period))


@dataclass(frozen=True, slots=True, kw_only=True)
class Base:
    """Weights that contain `step` steps, and are kept until the step `expires`.

    Args:
        weights: returns those of the bucket with an index; called inside a computation.
        content: of a snapshot: each bucket's encoding, and then the model's buffers.
    """

    step: int
    expires: float
    weights: Callable[[int, Block], Tensor]
    content: Content | None = None

    def install(self, participant: Participant, *, is_promoted: bool) -> None:
        """Make it the agreed weights, and a promoted member's parameters. Call it inside a computation."""
        for k, block in enumerate(participant.blocks):
            agreed = self.weights(k, block).to(block.g.dtype).to(block.g.device)
            block.mixing_state[AGREED] = agreed
            if is_promoted:
                block.step(agreed, 0.0)
        if is_promoted and self.content is not None:
            participant.take_buffers(self.content.state(len(participant.blocks)))


class Bases:
    """One member's bases, of which at most one is a snapshot.

    Args:
        folder: where they are kept; see `Spool`.
    """

    def __init__(self, world: World, folder: Path | None) -> None:
        self._world = world
        self._folder = folder
        self._partings: list[dict[str, Base]] = []
        self._snapshot: dict[str, Base] = {}
        self._initial: dict[str, Base] = {}

    def __getitem__(self, name: str) -> Base:
        return self._all()[name]

    @property
    def snapshot(self) -> str:
        """Its name; empty if there is none."""
        return next(iter(self._snapshot), "")

    def steps(self, done: int) -> dict[str, int]:
        """Name → `Base.step`, of those that have not expired after `done` steps."""
        return {name: base.step for name, base in self._all().items() if done <= base.expires}

    def drop_expired(self, done: int) -> None:
        """Also the oldest partings beyond `MOST_PARTINGS`."""
        kept = self.steps(done).keys()
        self._partings = [parting for parting in self._partings if parting.keys() & kept][-MOST_PARTINGS:]
        self._snapshot = {name: base for name, base in self._snapshot.items() if name in kept}

    def hold_snapshot(self) -> None:
        """Somebody is receiving it."""
        self._snapshot = {name: replace(base, expires=math.inf) for name, base in self._snapshot.items()}

    def release_snapshot(self, step: int) -> None:
        """Let it expire at `step`, or as it was to. A receiver may be absent only briefly."""
        self._snapshot = {name: replace(base, expires=min(base.expires, step)) for name, base in self._snapshot.items()}

    async def take_snapshot(self, participant: Participant, name: str, step: int) -> None:
        """Of the agreed weights, or else of the parameters. Either must be equal on all members."""
        codec = parse(SNAPSHOT_CODEC)
        sizes = [codec.nbytes(block.numel, SNAPSHOT_DTYPE.itemsize) for block in participant.blocks]
        self._snapshot = {}
        take = partial(_snapshot_of, participant, Spool(self._folder))
        content = await self._world.run(take, _copying(participant), timing=Content.sized(name, sizes))
        self._add_snapshot(name, step, content)

    async def accept_snapshot(self, participant: Participant, name: str, step: int, content: Content) -> None:
        """Keep one that has been received.

        Raises:
            ValueError: it is not of this model.
        """

        def check() -> None:
            if len(content.items) != len(participant.blocks) + 1:
                raise ValueError("not of this model")
            if not all(finite(_decoded(content, k, block)) for k, block in enumerate(participant.blocks)):
                raise ValueError("not finite")

        await self._world.run(check, _copying(participant))
        self._add_snapshot(name, step, content)

    async def keep_agreed(
        self, participant: Participant, names: Sequence[str], *, step: int, expires: int, is_needed: bool
    ) -> None:
        """Keep the agreed weights under the first of `names`, and those before each of the last rounds under the
        others. If the disk is full, they are kept only if that `is_needed`."""
        if names[0] in self._all():
            return
        spool = Spool(self._folder)
        copy = partial(_Parting, participant, len(names) - 1, spool.keep_anyway if is_needed else spool.keep)
        with suppress(OSError):
            parting = await self._world.run(copy, _copying(participant))
            self._partings.append(
                {
                    name: Base(step=step - rounds, expires=expires, weights=partial(_Parting.weights, parting, rounds))
                    for rounds, name in enumerate(names)
                }
            )

    async def keep_initial(self, participant: Participant) -> None:
        """Keep the untrained parameters under their digest, unless the disk is full."""

        def copy() -> dict[str, Base]:
            values = [block.x.detach() for block in participant.blocks]
            spool = Spool(self._folder)
            kept = [spool.keep(pack({VALUES: each})) for each in values]
            return {digest_of(values): Base(step=0, expires=INITIAL_STEPS, weights=lambda k, _: _values(kept[k]))}

        with suppress(OSError):
            self._initial = await self._world.run(copy, _copying(participant), timing={})

    def drop_initial(self) -> None:
        self._initial = {}

    def _add_snapshot(self, name: str, step: int, content: Content) -> None:
        self._snapshot = {name: Base(step=step, expires=math.inf, weights=partial(_decoded, content), content=content)}

    def _all(self) -> dict[str, Base]:
        groups = (self._initial, *self._partings, self._snapshot)
        return {name: base for group in groups for name, base in group.items()}


class _Parting:
    """A copy of the agreed weights, and of what their last `rounds` have replaced. Members that a failure has parted
    may differ by those rounds."""

    def __init__(self, participant: Participant, rounds: int, keep: Callable[[Packed], Packed]) -> None:
        self._agreed = [keep(pack({VALUES: block.mixing_state[AGREED]})) for block in participant.blocks]
        mixing = rounds_of(participant.mixing)
        replaced = () if mixing is None else mixing.replaced(rounds)
        self._replaced = [(age, block, cut, keep(pack({VALUES: before}))) for age, block, cut, before in replaced]

    def weights(self, rounds: int, k: int, block: Block) -> Tensor:
        values = _values(self._agreed[k])
        for age, changed, cut, before in self._replaced:
            if age < rounds and changed is block:
                values[cut] = _values(before)
        return values


def _values(packed: Packed) -> Tensor:
    return torch.as_tensor(unpack(packed.read())[VALUES])


def _snapshot_of(participant: Participant, spool: Spool) -> Content:
    states = [spool.keep_anyway(pack(_encoded(block))) for block in participant.blocks]
    states.append(spool.keep_anyway(pack(participant.buffers())))
    return Content.of(len(states), states.__getitem__)


def _encoded(block: Block) -> State:
    values = block.mixing_state.get(AGREED, block.x).detach().cpu().to(SNAPSHOT_DTYPE, copy=True)
    packet = parse(SNAPSHOT_CODEC).encode(block.layout.clear_padding(values))
    return {str(n): part for n, part in enumerate(packet.parts)}


def _decoded(snapshot: Content, k: int, block: Block) -> Tensor:
    packet = Packet(tuple(map(torch.as_tensor, snapshot.state(k).values())))
    return parse(SNAPSHOT_CODEC).decode(packet, torch.empty(block.numel, dtype=SNAPSHOT_DTYPE))


def _copying(participant: Participant) -> Work:
    touched = 2.0 * sum(block.nbytes for block in participant.blocks)
    return Work("copy", touched_bytes=touched, lane="update", slow=True)
