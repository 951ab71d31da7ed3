"""`Links` over iroh: dials and accepts connections, all subject to admission control.

    links = Endpoint("oslo", secret, door)

Every peer forwards traffic between any two peers that it is connected to; a relay is a peer that does nothing else.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from shoal.core.world import Peer
from shoal.errors import PeerLost
from shoal.transport import LIMITS, Frame, Limits, OnFrame, OnLost
from shoal.transport.peering import echo, engine
from shoal.transport.peering._protocol import Door, OnMet, Traffic, Way
from shoal.transport.peering.accepting import Acceptor
from shoal.transport.peering.address import MOST_PLACES, Address, can_be_reached, is_name, is_public, split
from shoal.transport.peering.connection import Connection
from shoal.transport.peering.dialing import Dialer, Sought
from shoal.transport.peering.engine import BYE, FORGOTTEN, REPLACED
from shoal.transport.peering.forwarding import Forwarding, Tunnel
from shoal.transport.peering.handshake import Agreed, Calls
from shoal.transport.peering.upload_limit import UploadLimit

MOST_SEEN = 4
"""How many of this peer's externally observed endpoints are remembered."""
RECONCILE_S = 0.25
"""How often an upload limit learns what the connections have really sent."""
_NEVER = "is not connected"


class Endpoint:
    """See `Links`.

    Args:
        secret: 32 bytes from which the key pair is derived.
        listen: IPv4 ``IP:PORT``; port 0 picks a free one.
        relays: URLs of iroh relays. A public one stands for all public ones. No other relay is contacted.
        outside: ``HOST:PORT`` of port forwardings to `listen` that cannot be discovered.
        note: logs a line about each refused client.
        limits: bounds on the allocation for one received frame.
        upload_limit: on all that is sent, including what is forwarded for others.
        introductions_only: a dial fails unless its connection leaves the public relay.
    """

    def __init__(
        self,
        me: Peer,
        secret: bytes,
        door: Door,
        *,
        listen: str = "0.0.0.0:0",
        relays: Sequence[str] = (),
        outside: Sequence[str] = (),
        note: Callable[[str], None] = lambda line: None,
        limits: Limits = LIMITS,
        upload_limit: UploadLimit | None = None,
        introductions_only: bool = False,
    ) -> None:
        self.me = me
        self._secret, self._door, self._listen, self._relays = secret, door, listen, relays
        self._outside = outside
        self._introductions_only = introductions_only
        self._note = note
        self._limits = limits
        self._upload_limit = upload_limit
        self._traffic = Traffic()
        self._sought: dict[Peer, tuple[Sought, asyncio.Task[None]]] = {}
        self._connections: dict[Peer, Connection] = {}
        self._serving: dict[Peer, asyncio.Task[None]] = {}
        self._heard = Counter[Peer]()
        self._why: dict[Peer, str] = {}  # why the last connection to each peer ended
        self._seen: list[str] = []
        self._asking = set[bytes]()  # the forwarders whose echo is awaited
        self._closing = False
        self._answering: asyncio.Task[None] | None = None
        self._tasks = set[asyncio.Task[None]]()

    async def start(self, *, on_frame: OnFrame, on_lost: OnLost, on_met: OnMet) -> None:
        """See `Links.start`.

        Raises:
            UserError: iroh is not installed, or the port is taken.
        """
        self._on_frame, self._on_lost, self._on_met = on_frame, on_lost, on_met
        relays = engine.with_fallbacks(self._relays)
        self._engine = await engine.bind(self._secret, self._listen, relays)
        if len(relays) > 1:
            self._keep(engine.keep_relay(self._engine, relays), "keep a relay")
        self._key: bytes = self._engine.id().to_bytes()
        for place in self._outside:
            if not is_name(place):
                await self._engine.add_external_addr(place)
        at = next(at for at in self._engine.bound_sockets() if not at.startswith("["))
        self._forwarding = Forwarding(at, self._holder, self._tunnel_gone, self._upload_limit)
        if self._upload_limit is not None:
            self._keep(self._reconcile(self._upload_limit), "count the upload")
        calls = Calls(self._key)
        self._calling = Dialer(
            self._engine,
            self._door,
            calls,
            self._forwarding,
            connected=self._connections.get,
            others=self._nearest,
            agreed=self._stand,
            introductions_only=self._introductions_only,
        )
        answering = Acceptor(
            self._engine,
            self._door,
            calls,
            connected=self._connections.get,
            agreed=self._stand,
            holder=self._holder,
            refused=self._dial_back,
            note=self._note,
        )
        self._answering = self._keep(answering.run(), "answer")

    @property
    def address(self) -> str:
        """See `Links.address`. Known once this has started."""
        mine = self._engine.addr()
        found = (*reversed(self._seen), *mine.direct_addresses(), *self._engine.bound_sockets())
        places = dict.fromkeys((*self._outside, *found))
        reached = [place for place in places if is_name(place) or can_be_reached(split(place)[0])]
        reached.sort(key=lambda place: (place not in self._outside, not is_public(place)))  # invitations take the first
        relay = mine.relay_url() or next(iter(self._relays), None)  # iroh reports it only once connected
        return str(Address(self._key, tuple(reached[:MOST_PLACES]), relay))

    def observed(self) -> list[str]:
        """The endpoints in `address` that only peers have reported. A router need not admit anybody else there."""
        return list(self._seen)

    def seek(self, peer: Peer, address: str) -> None:
        """See `Links.seek`.

        Raises:
            ValueError: the address is not valid.
        """
        found = Address.read(address)
        if peer not in self._sought:
            sought = Sought(peer, found)
            task = asyncio.get_running_loop().create_task(self._calling.seek(sought), name=f"seek {peer}")
            self._sought[peer] = sought, task
        elif (sought := self._sought[peer][0]).address != found:
            sought.address = found
            sought.news.set()

    def trouble(self, peer: Peer) -> str | None:
        """Why the last attempt to dial `peer` failed; None if it succeeded or none was made."""
        return self._sought[peer][0].trouble if peer in self._sought else None

    def told(self, peer: Peer) -> str:
        """See `Links.told`."""
        return self._sought[peer][0].told if peer in self._sought else ""

    def forget(self, peer: Peer) -> None:
        if peer in self._sought:
            _, task = self._sought.pop(peer)
            self._keep_task(task)
            task.cancel()
        if (connection := self._connections.get(peer)) is not None:
            self._drop(connection, "was forgotten")
            connection.end("was forgotten", FORGOTTEN)

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        if (connection := self._connections.get(peer)) is None:
            raise PeerLost(peer, frame.tag.step, self._why.get(peer, _NEVER))
        await connection.send(frame, priority)

    def heard(self, peer: Peer) -> int:
        """See `Links.heard`. QUIC acknowledges heartbeats in a thread of its own, so packets keep arriving from a live
        peer whose event loop is busy, or whose own heartbeats are held up by a full link."""
        connection = self._connections.get(peer)
        return self._heard[peer] + (0 if connection is None else connection.received_packets)

    def way(self, peer: Peer) -> Way:
        if (connection := self._connections.get(peer)) is None:
            raise PeerLost(peer, 0, self._why.get(peer, _NEVER))
        now, path = connection.now(), engine.path(connection.engine)
        tunnel = self._forwarding.tunnels.get(path.remote_addr) if path else None
        relay = engine.relay_of(connection.engine)
        return Way(
            relay=relay,
            public_relay=engine.is_public_relay(relay),
            loss=connection.loss(),
            through=tunnel.through if tunnel else None,
            round_trip_s=path.rtt_ms / 1000 if path else None,
            sent_bytes_per_s=connection.sent.get(now),
            received_bytes_per_s=connection.received.get(now),
        )

    def traffic(self) -> Traffic:
        """Of all connections so far."""
        for connection in self._connections.values():
            self._add_traffic(connection)
        return self._traffic

    async def close(self, grace: float) -> None:
        """See `Links.close`. iroh's own threads sleep until the process ends."""
        if not hasattr(self, "_engine"):
            return
        for peer in list(self._sought):
            _, task = self._sought.pop(peer)
            self._keep_task(task)
            task.cancel()
        self._closing = True
        if self._answering is not None:  # peers redial as soon as their connection has closed
            self._answering.cancel()
        until = asyncio.get_running_loop().time() + grace
        forwarded = [peer for peer in self._connections if self.way(peer).through is not None]
        for peers in (forwarded, list(self._connections)):  # forwarded connections first: they need the direct ones
            closing = [self._connections.pop(peer) for peer in peers if peer in self._connections]
            left = max(until - asyncio.get_running_loop().time(), 0.0)
            await asyncio.gather(*(connection.close(left) for connection in closing))
        self._forwarding.close()
        await self._forwarding.closed()
        await engine.close(self._engine)
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    # --------------------------------------------------------------------------------------------------- connections

    def _stand(self, it: Agreed) -> None:
        """Start exchanging frames after both sides have admitted each other."""
        if self._closing:
            engine.hang_up(it.engine, BYE)
            return
        if (old := self._connections.get(it.peer)) is not None:
            old.end("has reconnected", REPLACED)
        self._learn(it.seen)
        connection = self._connections[it.peer] = Connection(
            it,
            limits=self._limits,
            on_frame=self._on_frame,
            on_end=self._ended,
            heard=partial(self._count, it.peer),
            dial_side=partial(self._dial_side, it.key),
            upload_limit=self._upload_limit,
        )
        self._serving[it.peer] = self._keep(self._forwarding.serve(connection), f"forward for {it.peer}")
        if (through := self.way(it.peer).through) is not None:
            self._check_own_address(through)
        self._on_met(it.peer)
        for sought, _ in self._sought.values():
            sought.news.set()  # the new peer may be able to forward

    async def _dial_side(self, key: bytes, place: str) -> Any:
        return await self._engine.connect(engine.target(Address(key), place), engine.SIDE_PROTOCOL)

    def _ended(self, connection: Connection, why: str) -> None:
        if self._connections.get(connection.peer) is connection:
            self._drop(connection, why)
            self._on_lost(connection.peer, why)

    def _drop(self, connection: Connection, why: str) -> None:
        self._why[connection.peer] = why
        self._count(connection.peer, connection.received_packets)
        self._add_traffic(connection)
        del self._connections[connection.peer]
        self._serving.pop(connection.peer).cancel()
        self._keep(connection.ended(), "end a connection")
        if connection.peer in self._sought:
            self._sought[connection.peer][0].news.set()

    def _add_traffic(self, connection: Connection) -> None:
        """The packets in a tunnel count for the connection to its forwarder."""
        traffic = connection.new_traffic()
        tunnels = self._forwarding.tunnels
        path = engine.path(connection.engine) if tunnels else None
        if path is None or path.remote_addr not in tunnels:
            self._traffic += traffic

    async def _reconcile(self, limit: UploadLimit) -> None:
        while True:
            await asyncio.sleep(RECONCILE_S)
            limit.reconcile(self.traffic().sent_bytes)

    def _check_own_address(self, through: Peer) -> None:
        """Ask a forwarder: the direct path may have failed because this peer's public address has changed."""
        forwarder = self._connections.get(through)
        if forwarder is not None and forwarder.key not in self._asking and (place := engine.seen(forwarder.engine)):
            self._asking.add(forwarder.key)
            self._keep(self._ask_for_echo(forwarder.key, place), "ask for the public endpoint")

    async def _ask_for_echo(self, key: bytes, place: str) -> None:
        try:
            self._learn(await echo.ask(self._engine, key, place))
        finally:
            self._asking.discard(key)

    def _tunnel_gone(self, tunnel: Tunnel) -> None:
        for connection in list(self._connections.values()):
            path = engine.path(connection.engine)
            if path is not None and path.remote_addr == tunnel.place:
                connection.end(f"its forwarding peer {tunnel.through} does not forward any more", BYE)

    def _dial_back(self, key: bytes, place: str) -> None:
        """A newcomer must greet first, so it refuses a member's call. That call has opened the member's router."""
        for sought, _ in self._sought.values():
            if place and sought.address.key == key and place not in sought.address.places:
                sought.address = replace(sought.address, places=(place, *sought.address.places)[:MOST_PLACES])
                sought.news.set()

    def _carriers(self) -> list[Connection]:
        """The connections that may carry tunnels. The ends of a tunnel could not see a public relay in it."""
        return [each for each in self._connections.values() if not engine.on_public_relay(each.engine)]

    def _holder(self, key: bytes) -> Connection | None:
        return next((connection for connection in self._carriers() if connection.key == key), None)

    def _nearest(self) -> list[Connection]:
        def far(connection: Connection) -> float:
            path = engine.path(connection.engine)
            return path.rtt_ms if path else 1e9

        return sorted(self._carriers(), key=far)

    def _count(self, peer: Peer, nbytes: int) -> None:
        self._heard[peer] += nbytes

    def _learn(self, place: str) -> None:
        """Record an endpoint at which another peer observes this one, after NAT."""
        try:
            useful = bool(place) and can_be_reached(split(place)[0])
        except ValueError:
            return
        if useful and place not in (*self._seen, *self._engine.addr().direct_addresses()):
            self._seen.append(place)
            for tunnel in self._forwarding.tunnels.values():
                tunnel.favour_direct_path()
            self._keep(self._tell_engine(place), "add an external address")

    async def _tell_engine(self, place: str) -> None:
        with suppress(engine.iroh().IrohError):
            await self._engine.add_external_addr(place)
            if len(self._seen) > MOST_SEEN:
                await self._engine.remove_external_addr(self._seen.pop(0))

    def _keep(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        return self._keep_task(asyncio.get_running_loop().create_task(work, name=name))

    def _keep_task(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
