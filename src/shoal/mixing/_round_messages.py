"""The format of the message in which a syncer of decoupled DiLoCo broadcasts a round's result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from shoal.core.world import Message, Payload, Peer
from shoal.errors import BadMessage

CONTRIBUTION = "learnt"
ROUND = "round"
"""Message kinds of a contribution and of a round's result."""
MERGED = "merged"
"""The codec name of a result that is sent merged, because the contributions together would be larger."""


def parse_round(message: Message) -> tuple[str, int, Sequence[int]]:
    """Parse a round's result: the bucket name, the requester's step count and the indices of the counted workers."""
    match message.tag.part:
        case (str(name), int(steps), tuple(contributors), *_) if all(isinstance(k, int) for k in contributors):
            return name, steps, cast(tuple[int, ...], contributors)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


def counted(message: Message) -> Sequence[int]:
    """Parse the step count of each counted worker from a round's result. Only elastic runs send these."""
    match message.tag.part:
        case (_, _, tuple(contributors), tuple(steps)) if len(contributors) == len(steps) and all(
            isinstance(t, int) for t in steps
        ):
            return cast(tuple[int, ...], steps)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


def join_contributions(contributions: Sequence[Message], codec: str) -> Payload:
    """The body of an unmerged result: the tensors of all contributions, in order."""
    tensors = tuple(tensor for message in contributions for tensor in message.body.tensors)
    return Payload(tensors, sum(message.body.nbytes for message in contributions), codec)


def split_contributions(message: Message, peers: Sequence[Peer]) -> list[Message]:
    """The contributions in an unmerged result, each attributed to its worker among `peers`."""
    body = message.body
    indices = parse_round(message)[2]
    size, rest = divmod(len(body.tensors), max(1, len(indices)))
    if rest or not indices or not all(0 <= k < len(peers) for k in indices):
        raise BadMessage(message.source, message.tag.step, f"{ROUND}: {len(body.tensors)} tensors of {len(indices)}")
    return [
        Message(peers[k], message.tag, Payload(body.tensors[n * size : (n + 1) * size], 0, body.codec))
        for n, k in enumerate(indices)
    ]
