"""Equal initial values on different processors.

One seed gives values that differ in their last bits between processors and builds of torch. A tensor's description
(`shoal.core.loading.describe`) includes a sketch that distinguishes such rounding from different weights, or from a
factory that ignores the seed. This module removes the rounding: every holder of a tensor copies the first holder's.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, World
from shoal.errors import BadMessage
from shoal.runtime.step.state_transfer import Move, only_tensor, transfer
from shoal.tensors import slices
from shoal.tensors.storage import once

HOLDS = "initial-holders"
VALUES = "initial-values"
GIVEN = "given"
FIXED = "fixed"
_NUMBER = r"-?\d+(?:\.\d+)?(?:e[-+]\d+)?"
_SKETCHED = re.compile(rf"(.*) ~({_NUMBER})±({_NUMBER}) \w+")


@dataclass(frozen=True, slots=True)
class LocalTensors:
    """A peer's part of the model, and the description of the whole model, which `align` keeps up to date."""

    model: nn.Module
    blocks: Sequence[Block]
    described: list[tuple[str, str]]


def kind_of(description: str) -> str:
    """`GIVEN`, `FIXED`, or empty for a tensor that is trained."""
    return next((word for word in description.split() if word in (GIVEN, FIXED)), "")


def alike(first: str, second: str) -> bool:
    """Whether two descriptions, or two summaries, are of values that differ at most by rounding."""
    if first == second:
        return True
    a = _SKETCHED.fullmatch(first)
    b = _SKETCHED.fullmatch(second)
    return bool(a and b and a[1] == b[1] and abs(float(a[2]) - float(b[2])) <= min(float(a[3]), float(b[3])))


def summary(described: Sequence[tuple[str, str]]) -> str:
    """One description for many tensors."""
    matched = [(name, text, _SKETCHED.fullmatch(text)) for name, text in described]
    exact = [(name, match[1] if match else text) for name, text, match in matched]
    sketches = [match for _, _, match in matched if match]
    projection = sum(float(match[2]) for match in sketches)
    tolerance = math.hypot(*(float(m[3]) for m in sketches))
    return f"{_digest(exact)} ~{projection:.9g}±{tolerance:.2g} {_digest(described)}"


def _digest(described: Sequence[tuple[str, str]]) -> str:
    return hashlib.sha256(repr(tuple(described)).encode()).hexdigest()[:16]


async def align(world: World, held: LocalTensors | None, *, first: Peer, trained: bool) -> None:
    """Copy each tensor that differs from its first holder's. All members must call this.

    Args:
        first: precedes the other holders, which are in member order.
        trained: include the trained tensors.

    Raises:
        BadMessage: a peer's data does not match this model.
    """
    assert held is not None, "only descriptions of tensors can differ by rounding"
    members = world.members
    described = dict(held.described)
    tensors = dict([*held.model.named_parameters(), *held.model.named_buffers()])
    sketched = {name: described.get(slices.whole(name), "") for name in tensors}
    sketched = {
        name: text for name, text in sketched.items() if _SKETCHED.fullmatch(text) and (trained or kind_of(text))
    }

    def decide(reports: list[dict[str, str]]) -> dict[str, Any]:
        return _copies(dict(sorted(zip(members.peers, reports, strict=True), key=lambda pair: pair[0] != first)))

    copies = await decide_at_leader(world, members.peers, Tag(HOLDS, members.since, (members.epoch,)), sketched, decide)
    moves = [
        Move(to=receiver, senders={sender: 1.0}, names=(name,))
        for name, (sender, _, receivers) in copies.items()
        for receiver in receivers
    ]
    for move in moves:
        if world.me in (move.to, *move.senders) and move.names[0] not in sketched:
            raise BadMessage(members.peers[0], members.since, f"{HOLDS}: {move.names[0]!r} is not held here")

    def source(move: Move) -> Packed:
        return pack({name: once(tensors[name]) for name in move.names})

    def install(move: Move, states: Mapping[Peer, State]) -> None:
        (name,) = move.names
        _write(held, tensors[name], only_tensor(states, name, like=once(tensors[name])))
        held.described[:] = [(each, copies[name][1] if each == name else text) for each, text in held.described]

    tag = Tag(VALUES, members.since, (members.epoch,))
    await transfer(world, moves, source, install, tag=tag, watchers=members.peers)
    if taken := sum(move.to == world.me for move in moves):
        world.event("initial-values", tensors=taken)


def _copies(reports: Mapping[Peer, Mapping[str, str]]) -> dict[str, tuple[Peer, str, list[Peer]]]:
    """Tensor name → its first holder, that holder's description, and the holders that differ."""
    copies: dict[str, tuple[Peer, str, list[Peer]]] = {}
    for peer, holds in reports.items():
        for name, text in holds.items():
            _, reference, receivers = copies.setdefault(name, (peer, text, []))
            if text != reference:
                receivers.append(peer)
    return {name: move for name, move in copies.items() if move[2]}


def _write(held: LocalTensors, tensor: Tensor, values: Tensor) -> None:
    once(tensor).copy_(values)
    for block in held.blocks:
        if any(p is tensor for p in block.params):
            block.fetch()
