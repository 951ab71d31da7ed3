"""Gather, decide, broadcast: every peer sends a value to the first peer, which decides and sends the result to all.

    norm = await decide_at_leader(world, peers, Tag("norm", t), square, sum)
    reports = await all_gather(world, Tag("status", t), Status(done=t))

Values are tensors or small JSON objects, never pickles. Only this module defines the leader and the order of the
contributions. A decision takes two latencies; a ring would take one per peer. What all peers need undecided, as in
`all_gather`, they send to each other directly.

The other peers wait for the leader for as long as it may wait for them, so a late peer is blamed and not the leader.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, asdict, fields, is_dataclass
from functools import cache, lru_cache, partial
from typing import Any, cast

import torch
from pydantic import TypeAdapter, ValidationError
from torch import Tensor

from shoal.core.world import Message, Payload, Peer, Tag, World, dense, only_bytes, patiently
from shoal.errors import BadMessage, Late

Said = Tensor | Mapping[str, Any]
"""A contribution or a decision: a tensor, or a JSON object."""

LONG_WAIT_S = 6 * 3600.0
"""Deadline for a live member that is planning or downloading weights. A failed member is detected much earlier, by
``run.peer_deadline``."""
LARGEST_OBJECT_BYTES = 1 << 28

_adapter = cache(TypeAdapter[Any])


async def decide_at_leader[SaidT: Said, AnswerT: Said](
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
    told = await with_retries(partial(_receive, world, tag, peers[0], patient), len(peers) - 2)
    return (
        read(told, cast(AnswerT, mine) if answer is None else answer) if world.numeric else decide([mine] * len(peers))
    )


async def collect[SaidT: Said](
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


async def _receive(world: World, tag: Tag, source: Peer, patient: bool, within: float | None = None) -> Message:
    if patient:
        return await patiently(lambda: world.recv(tag, source=source))
    return await world.recv(tag, source=source, within=within)


async def with_retries[T](receive: Callable[[], Awaitable[T]], retries: int) -> T:
    """Await `receive` for that many further deadlines, because the sender may itself be waiting for a late peer."""
    for _ in range(retries):
        with suppress(Late):
            return await receive()
    return await receive()


async def all_gather[T](
    world: World, tag: Tag, report: T, *, kind: type[T] | None = None, within: float | None = None
) -> dict[Peer, T]:
    """Every member's report, a dataclass like `report`. Reports arrive in timing mode too.

    Args:
        kind: their type, if that is generic.
        within: seconds to wait for a report; by default ``run.wait_deadline``.

    Raises:
        Late: a member has not reported in time.
        BadMessage: a report is malformed.
    """
    kind = kind or type(report)
    own = Message(world.me, tag, pack_object(world, as_object(report)))
    messages = {world.me: own} | await all_to_all(world, world.peers, tag, own.body, within=within)
    if not world.numeric:
        return {peer: _shared_report(peer, tag, kind, messages[peer].body.codec) for peer in world.peers}
    return {peer: validated(peer, tag, kind, unpack_object(world, messages[peer])) for peer in world.peers}


@lru_cache(maxsize=256)
def _shared_report(peer: Peer, tag: Tag, kind: Any, text: str) -> Any:
    """In timing mode, all simulated members get the same object, so that n of them do not parse n² reports."""
    return validated(peer, tag, kind, json.loads(text))


async def all_to_all(
    world: World, peers: Sequence[Peer], tag: Tag, body: Payload, *, within: float | None = None, patient: bool = False
) -> dict[Peer, Message]:
    """Send `body` to the other `peers`, and return theirs. A leader that passed them on would upload n² messages.

    Args:
        patient: as for `decide_at_leader`, instead of waiting for `within` seconds.
    """
    others = [peer for peer in peers if peer != world.me]
    sends = [world.spawn(world.send(peer, tag, body), tag.kind) for peer in others]
    try:
        received = {peer: await _receive(world, tag, peer, patient, within) for peer in others}
        for send in sends:
            await send
        return received
    finally:
        for send in sends:
            send.cancel()


def as_object(record: Any) -> dict[str, Any]:
    """A dataclass as a JSON object, without the fields that `validated` fills in."""
    values = asdict(record)
    for field in fields(record):
        value = getattr(record, field.name)
        if value == (field.default if field.default_factory is MISSING else field.default_factory()):
            del values[field.name]
        elif is_dataclass(value):
            values[field.name] = as_object(value)
    return values


def pack_object(world: World, value: Mapping[str, Any], *, counted: bool = True) -> Payload:
    """A JSON object that arrives in timing mode too. It is compressed, since its link may have become very slow."""
    text = json.dumps(value, separators=(",", ":"))
    packed = zlib.compress(text.encode())
    nbytes = len(packed) if counted else 0
    if not world.numeric:  # a message has no tensors then
        return only_bytes(nbytes, text)
    return Payload((torch.frombuffer(bytearray(packed), dtype=torch.uint8),), nbytes)


def unpack_object(world: World, message: Message) -> dict[str, Any]:
    """The inverse of `pack_object`.

    Raises:
        BadMessage: the message holds anything else.
    """
    if not world.numeric:
        return json.loads(message.body.codec)
    return _object_in(message, lambda packed: zlib.decompressobj().decompress(packed, LARGEST_OBJECT_BYTES))


def _object_in(message: Message, decode: Callable[[bytes], bytes] = bytes) -> dict[str, Any]:
    """The JSON object in the only tensor of `message`."""
    try:
        (raw,) = message.body.tensors
        value = json.loads(decode(raw.cpu().numpy().tobytes()))
    except (ValueError, TypeError, zlib.error) as error:
        raise BadMessage(message.source, message.tag.step, f"{message.tag.kind}: not readable") from error
    if not isinstance(value, dict):
        raise BadMessage(message.source, message.tag.step, f"{message.tag.kind}: not an object")
    return value


def validated[T](peer: Peer, tag: Tag, kind: type[T], raw: object) -> T:
    """The JSON object `raw` from `peer`, as a `kind`."""
    return checked(peer, tag, lambda: _adapter(kind).validate_python(raw))


def checked[T](peer: Peer, tag: Tag, parse: Callable[[], T]) -> T:
    """Call `parse`, and blame `peer` if its message cannot be parsed."""
    try:
        return parse()
    except ValidationError as error:
        why = error.errors(include_input=False)[0]["msg"]
        raise BadMessage(peer, tag.step, f"{tag.kind}: not readable: {why}") from None
    except (LookupError, TypeError, ValueError) as error:
        raise BadMessage(peer, tag.step, f"{tag.kind}: not readable") from error


def to_payload(said: Said, *, counted: bool = True) -> Payload:
    """The payload for `said`: a tensor unchanged, an object as JSON bytes."""
    if not isinstance(said, Tensor):
        said = torch.frombuffer(bytearray(json.dumps(said).encode()), dtype=torch.uint8)
    return dense(said) if counted else Payload((said,), 0)


def read[SaidT: Said](message: Message, like: SaidT, *, ragged: bool = False) -> SaidT:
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
    return cast(SaidT, _object_in(message))
