"""Decisions among peers: everybody says something to the first of them, who decides, and everybody hears what.

    norm = await settle(world, route, Tag("norm", t), square, lambda squares: sum(squares))

What travels is a tensor or a small JSON object, never pickle. Who leads, and in what order contributions are looked at,
is said here alone. It takes two latencies; a ring would take one for every peer.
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
"""What a peer can say: a tensor, or an object that JSON can hold."""
SaidT = TypeVar("SaidT", bound=Said)
AnswerT = TypeVar("AnswerT", bound=Said)


async def settle(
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
    """What the first of `peers` (me included) decides, once all of them have called this with the same tag.

    In timing mode, where numbers do not travel, everybody takes the others to be like itself.

    Args:
        mine: what I contribute; a tensor has the same shape and dtype at all peers.
        ragged: its last dimension may differ from peer to peer.
        decide: from everybody's contributions, in the order of `peers`, to the answer. Called by the first alone.
        answer: a tensor like the answer, if that is a tensor unlike `mine`.
        patient: wait through any number of deadlines, for words that come when a run ends.
        counted: among the bytes that a peer has sent; not what the clock decides to say.

    Raises:
        PeerLost, Late: as `World.recv`.
        BadMessage: somebody sent what is neither.
    """
    found = await collect(world, peers, tag, mine, ragged=ragged, patient=patient, counted=counted)
    if found is not None:
        decided = decide(found)
        for peer in peers[1:]:
            await world.send(peer, tag, letter(decided, counted=counted))
        return decided
    told = await _hear(world, tag, peers[0], patient)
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
    """The half of `settle` before the decision: everybody's contributions at the first of `peers`, None at others."""
    leader, *others = peers
    if world.me != leader:
        await world.send(leader, tag, letter(mine, counted=counted))
        return None
    said = [await _hear(world, tag, peer, patient) for peer in others]
    return [mine, *(read(message, mine, ragged=ragged) if world.numeric else mine for message in said)]


async def _hear(world: World, tag: Tag, source: Peer, patient: bool) -> Message:
    if patient:
        return await patiently(lambda: world.recv(tag, source=source))
    return await world.recv(tag, source=source)


def letter(said: Said, *, counted: bool = True) -> Payload:
    """`said` on its way: a tensor as it is, an object as the bytes of its JSON."""
    if not isinstance(said, Tensor):
        said = torch.frombuffer(bytearray(json.dumps(said).encode()), dtype=torch.uint8)
    return dense(said) if counted else Payload((said,), 0)


def read(message: Message, like: SaidT, *, ragged: bool = False) -> SaidT:
    """What `letter` was given: a tensor of the shape and dtype of `like`, on its device, or an object if `like` is one.

    Args:
        ragged: the last dimension may be another.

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
