"""One round of `shoal.core.privacy.secagg` among peers, with a deadline for each exchange."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.core.decisions import read, to_payload
from shoal.core.privacy.secagg import Client, Keys, Server, Sum, TooFewClients
from shoal.core.world import Message, Payload, Peer, Tag, Work, World, dense
from shoal.errors import BadMessage, Late, PeerLost

Request = dict[str, Any]

EXCHANGES = ("keys", "shares", "vector", "reveal")
"""The last element of the `Tag.part` of each exchange's messages."""
LEVELS = 1 << 30
"""The integer that stands for the bound of `to_integers`. Half of the range is left for rounding errors."""
_PIECE = 1 << 20
"""The values that are in float64 at a time."""
_INVALID = (ValueError, TypeError, LookupError, AttributeError)


def to_integers(x: Tensor, bound: float, weight: float = 1.0) -> Tensor:
    """`weight` · `x` in fixed point, as int32, after clamping `x` to ±`bound`.

    Vectors whose weights add up to at most 1 can be summed without an overflow, with an error of `bound` / 2³¹ each.
    """
    integers = torch.empty(x.shape, dtype=torch.int32)
    for piece, target in zip(x.detach().split(_PIECE), integers.split(_PIECE), strict=True):
        target.copy_(piece.cpu().double().clamp(-bound, bound).mul_(weight * LEVELS / bound).round_())
    return integers


def from_integers(total: Tensor, bound: float, dtype: torch.dtype = torch.float64) -> Tensor:
    """The value of a sum of `to_integers`."""
    values = torch.empty(total.shape, dtype=dtype)
    for piece, target in zip(total.split(_PIECE), values.split(_PIECE), strict=True):
        target.copy_(piece.double() * (bound / LEVELS))
    return values


async def secure_sum(
    world: World,
    tag: Tag,
    vector: Tensor | None,
    *,
    numel: int,
    server: Peer,
    clients: Sequence[Peer],
    within: float,
    upload_s: float = 0.0,
    fewest: int = 2,
) -> tuple[Tensor, tuple[Peer, ...]] | None:
    """Sum the clients' vectors at `server`, which may be a client too. All of them call this with the same arguments.

    A client that fails, is late or sends an invalid message is left out, and the round goes on without it.

    Args:
        vector: this client's `numel` values, as int32; None at a server that is no client.
        within: seconds that the server waits in each exchange. The first includes the wait for slower clients.
        upload_s: further seconds that it waits for the vectors.
        fewest: no sum of fewer vectors is unmasked.

    Returns:
        At the server the sum, which wraps around as int32 does, and its contributors; elsewhere None.

    Raises:
        TooFewClients: at the server, if the round cannot be completed. Nothing has been unmasked.
        PeerLost, Late, BadMessage: at a client, about the server.
    """
    own = None if vector is None else _ClientSide(world, vector, fewest)
    with world.undisturbed():  # a failure would otherwise abort the round that is built to survive it
        if world.me == server:
            side = _ServerSide(world, tag, own, within)
            total = await side.sum(clients, Server(numel, fewest=fewest), numel, upload_s)
            return torch.from_numpy(total.vector.view(np.int32)), total.contributors
        assert own is not None, "a client needs a vector"
        await _take_part(world, tag, own, server, 3 * within + upload_s)
        return None


def _tag(tag: Tag, exchange: str) -> Tag:
    return Tag(tag.kind, tag.step, (*tag.part, exchange))


def _hex(values: Mapping[str, bytes]) -> dict[str, str]:
    return {name: value.hex() for name, value in values.items()}


def _bytes(values: Mapping[str, str]) -> dict[str, bytes]:
    return {name: bytes.fromhex(value) for name, value in values.items()}


def _keys(pair: Sequence[str]) -> Keys:
    first, second = map(bytes.fromhex, pair)
    if len(first) != 32 or len(second) != 32:
        raise ValueError("a public key has 32 bytes")
    return first, second


class _ClientSide:
    """Answers the server's requests."""

    def __init__(self, world: World, vector: Tensor, fewest: int) -> None:
        self._world, self._vector, self._client = world, vector, Client(world.me, fewest=fewest)

    async def answer(self, exchange: str, request: Request) -> Payload:
        """The answer; an empty object if the client refuses because too few others are left."""
        touched = 4.0 * self._vector.nbytes * (1 + len(request)) if exchange == "vector" else 0.0
        work = Work("secure sum", touched_bytes=touched, lane="update", slow=True)
        return await self._world.run(partial(self._answer, exchange, request), work)

    def _answer(self, exchange: str, request: Request) -> Payload:
        client = self._client
        with suppress(TooFewClients):
            if exchange == "keys":
                return to_payload({"keys": [key.hex() for key in client.public_keys()]})
            if exchange == "shares":
                return to_payload(_hex(client.share({name: _keys(pair) for name, pair in request.items()})))
            if exchange == "vector":
                masked = client.mask(self._vector.numpy().view(np.uint32), _bytes(request))
                return dense(torch.from_numpy(masked.view(np.int32)))
            return to_payload(_hex(client.reveal(request["survivors"])))
        return to_payload({})


async def _take_part(world: World, tag: Tag, own: _ClientSide, server: Peer, within: float) -> None:
    """A client's round. An empty request says that the round goes on without it, or not at all."""
    await world.send(server, _tag(tag, EXCHANGES[0]), await own.answer(EXCHANGES[0], {}))
    for exchange in EXCHANGES[1:]:
        request = read(await world.recv(_tag(tag, exchange), source=server, within=within), Request())
        if not request:
            return
        try:
            answer = await own.answer(exchange, request)
        except _INVALID as error:
            raise BadMessage(server, tag.step, f"secure sum, {exchange}: {error}") from error
        await world.send(server, _tag(tag, exchange), answer)


class _ServerSide:
    """Sends requests and collects the answers that arrive in time."""

    def __init__(self, world: World, tag: Tag, own: _ClientSide | None, within: float) -> None:
        self._world, self._tag, self._own, self._within = world, tag, own, within
        self._waiting = set[Peer]()
        """The clients that expect another request."""
        self._next = 0

    async def sum(self, clients: Sequence[Peer], server: Server, numel: int, upload_s: float) -> Sum:
        world, like = self._world, torch.empty(numel, dtype=torch.int32)
        work = Work("secure sum", touched_bytes=3.0 * like.nbytes, lane="update", slow=True)

        async def keys(message: Message) -> Keys:
            return _keys(read(message, Request())["keys"])

        async def secrets(message: Message) -> dict[str, bytes]:
            return _bytes(read(message, Request()))

        async def add(message: Message) -> None:
            await world.run(partial(server.add, message.source, message.one(like).numpy().view(np.uint32)), work)

        self._waiting = set(clients)
        try:
            graph = server.neighbours(await self._exchange({client: {} for client in clients}, keys))
            public = {
                c: {name: [key.hex() for key in pair] for name, pair in near.items()} for c, near in graph.items()
            }
            routed = server.route(await self._exchange(public, secrets))
            await self._exchange({client: _hex(shares) for client, shares in routed.items() if shares}, add, upload_s)
            survivors = server.survivors()
            revealed = await self._exchange({client: {"survivors": survivors} for client in survivors}, secrets)
        except TooFewClients:
            await self._request({})
            raise
        try:
            return await world.run(partial(server.unmask, revealed), work)
        except ValueError as error:
            raise TooFewClients(str(error)) from error

    async def _request(self, requests: Mapping[Peer, Request]) -> None:
        """Send the next exchange's `requests`, and an empty one to each other client that waits."""
        for client in sorted(self._waiting - {self._world.me}) if self._next else ():
            with suppress(PeerLost):
                await self._world.send(
                    client, _tag(self._tag, EXCHANGES[self._next]), to_payload(requests.get(client, {}))
                )
        self._waiting = set(requests)

    async def _exchange[T](
        self, requests: Mapping[Peer, Request], parse: Callable[[Message], Awaitable[T]], upload_s: float = 0.0
    ) -> dict[Peer, T]:
        world, exchange, answers = self._world, EXCHANGES[self._next], dict[Peer, T]()
        await self._request(requests)
        self._next += 1
        tag, deadline = _tag(self._tag, exchange), world.now() + self._within + upload_s
        for client in _own_first(requests, world.me):
            try:
                if client == world.me and self._own is not None:
                    message = Message(client, tag, await self._own.answer(exchange, requests[client]))
                else:
                    message = await world.recv(tag, source=client, within=max(deadline - world.now(), 1e-3))
                answers[client] = await parse(message)
            except (PeerLost, Late, BadMessage, *_INVALID) as error:
                world.event("dropout", step=tag.step, peer=client, exchange=exchange, why=str(error))
        return answers


def _own_first(clients: Iterable[Peer], me: Peer) -> list[Peer]:
    """The server computes its own answer while the others' are on their way."""
    return sorted(clients, key=lambda client: (client != me, client))
