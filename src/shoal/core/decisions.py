"""Gather, decide, broadcast: every peer sends a value to the first peer, which decides and sends the result to all.

    norm = await settle(world, route, Tag("norm", t), square, lambda squares: sum(squares))

Values are tensors or small JSON objects, never pickles. Only this module defines the leader and the order of the
contributions. A decision takes two latencies; a ring would take one per peer.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Tag, World, dense, patiently
from shoal.errors import BadMessage

Said = Tensor | Mapping[str, Any]
"""A contribution or a decision: a tensor, or a JSON object."""
SaidT = TypeVar("SaidT", bound=Said)
AnswerT = TypeVar("AnswerT", bound=Said)


async def decide_at_leader(
    world: World,
    peers: Sequence[Peer],
    tag: Tag,
    mine: SaidT,
    decide: Callable[[list[SaidT]], AnswerT],
    *,
    answer: AnswerT | None = None,
    ragged: bool = False,
    patient: bool = False,
    counted: bool = True,
) -> AnswerT:
    """The decision of the first of `peers`, once all of them, including the caller, have called this with `tag`.

    Timing-only simulations send no values, so each peer assumes that the others contributed the same as itself.

    Args:
        mine: this peer's contribution; a tensor has the same shape and dtype on all peers.
        ragged: its last dimension may differ between peers.
        decide: maps the contributions, in the order of `peers`, to the result. Only the leader calls it.
        answer: a template of the result, if that is a tensor of another shape or dtype than `mine`.
        patient: wait past any number of deadlines, for messages that come at the end of a run.
        counted: include the messages in the bytes sent; false for messages that the clock triggers.

    Raises:
        PeerLost, Late: as `World.recv`.
        BadMessage: a peer sent something else.
    """
    found = await collect(world, peers, tag, mine, ragged=ragged, patient=patient, counted=counted)
    if found is not None:
        decided = decide(found)
        if len(peers) > 1:
            body = to_payload(decided, counted=counted)
            for peer in peers[1:]:
                await world.send(peer, tag, body)
        return decided
    told = await _receive(world, tag, peers[0], patient)
    return (
        read(told, cast(AnswerT, mine) if answer is None else answer) if world.numeric else decide([mine] * len(peers))
    )


async def collect(
    world: World,
    peers: Sequence[Peer],
    tag: Tag,
    mine: SaidT,
    *,
    ragged: bool = False,
    patient: bool = False,
    counted: bool = True,
) -> list[SaidT] | None:
    """The gather half of `decide_at_leader`: all contributions on the first of `peers`, None on the others."""
    leader, *others = peers
    if world.me != leader:
        await world.send(leader, tag, to_payload(mine, counted=counted))
        return None
    said = [await _receive(world, tag, peer, patient) for peer in others]
    return [mine, *(read(message, mine, ragged=ragged) if world.numeric else mine for message in said)]


async def _receive(world: World, tag: Tag, source: Peer, patient: bool) -> Message:
    if patient:
        return await patiently(lambda: world.recv(tag, source=source))
    return await world.recv(tag, source=source)


def to_payload(said: Said, *, counted: bool = True) -> Payload:
    """The payload for `said`: a tensor unchanged, an object as JSON bytes."""
    if not isinstance(said, Tensor):
        said = torch.frombuffer(bytearray(json.dumps(said).encode()), dtype=torch.uint8)
    return dense(said) if counted else Payload((said,), 0)


def read(message: Message, like: SaidT, *, ragged: bool = False) -> SaidT:
    """The inverse of `to_payload`: a tensor with the shape, dtype and device of `like`, or an object if `like` is one.

    Args:
        ragged: the last dimension may differ.

    Raises:
        BadMessage: the message holds anything else.
    """
    if isinstance(like, Tensor):
        got = message.body.tensors
        expected = like.new_empty(*like.shape[:-1], *got[0].shape[-1:]) if ragged and got else like
        return cast(SaidT, message.one(expected, finite=False).to(like.device))
    try:
        (raw,) = message.body.tensors
        value = json.loads(raw.cpu().numpy().tobytes())
    except (ValueError, TypeError) as error:
        raise BadMessage(message.source, message.tag.step, f"{message.tag.kind}: not readable") from error
    if not isinstance(value, dict):
        raise BadMessage(message.source, message.tag.step, f"{message.tag.kind}: not an object")
    return cast(SaidT, value)
