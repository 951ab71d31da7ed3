"""The rendezvous: the processes of a run find one another through a key-value store.

The store is torch's `TCPStore` at ``MASTER_ADDR:MASTER_PORT``, as set by torchrun, a script or Shoal's launcher, or as
derived from srun's variables. The launcher hosts it if there is one (``TORCHELASTIC_USE_AGENT_STORE``), else the first
peer. Anybody may reach it, so the peers seal what they write with a secret (`shoal.worlds.launch_secret`).

A peer advertises the source address of its route to the store, regardless of its host name. ``SHOAL_INTERFACE`` (an
interface name or a local address) overrides that, and ``SHOAL_PORT_RANGE`` (``40000-40050``) restricts its ports.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

from torch.distributed import DistError

from shoal.core.world import Peer
from shoal.errors import BadMessage, PeerLost, ShoalError, UserError
from shoal.transport import Hello, refusal
from shoal.transport.engines import HashStore, Store, TCPStore, brief
from shoal.transport.greeting import reason
from shoal.transport.lane import Lane
from shoal.utils import system
from shoal.worlds import launch_secret
from shoal.worlds import process_addresses as addresses
from shoal.worlds.sealed_store import KeyValues, SealedStore
from shoal.worlds.slurm import as_torchrun

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.25
_CONNECT_SECONDS = 3.0
_STORE = partial(TCPStore, wait_for_workers=False, use_libuv=not system.IS_WINDOWS)  # its builds lack libuv


@dataclass(frozen=True, slots=True, kw_only=True)
class Coordinator:
    """Where the store is.

    Args:
        host: a name or an address; IPv6 addresses without brackets.
        kept: a launcher hosts the store; otherwise the first peer does.
        attempt: distinguishes successive runs on one store. A launcher keeps it the same across restarts: see
            `shoal.worlds.rounds`.
        secret: known only to the processes of the run. A store on loopback needs none.
    """

    host: str
    port: int
    kept: bool = False
    attempt: str = ""
    secret: str = field(default="", repr=False)

    def environment(self) -> dict[str, str]:
        """The variables from which `from_environment` reads this; for child processes."""
        return {
            "MASTER_ADDR": self.host,
            "MASTER_PORT": str(self.port),
            "TORCHELASTIC_USE_AGENT_STORE": str(self.kept),
            "TORCHELASTIC_RUN_ID": self.attempt,
            launch_secret.VARIABLE: self.secret,
        }

    def __str__(self) -> str:
        return addresses.spoken(self.host, self.port)


def from_environment(env: Mapping[str, str] = os.environ) -> Coordinator:
    """The coordinator as torchrun, srun, a script or Shoal's launcher wrote it into the environment.

    Raises:
        UserError: ``MASTER_ADDR`` or ``MASTER_PORT`` is missing or cannot be used, or the secret is too short.
    """
    env = as_torchrun(env)
    host = env.get("MASTER_ADDR", "").strip()
    port = env.get("MASTER_PORT", "").strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if not host:
        raise UserError(
            "not set",
            key="MASTER_ADDR",
            hint="start workers with shoal train or torchrun, or set it to the first peer's address",
        )
    if not port.isdigit() or not 0 < int(port) < 65536:
        raise UserError("not a port", key="MASTER_PORT", value=port, hint="write a number from 1 to 65535")
    kept = env.get("TORCHELASTIC_USE_AGENT_STORE", "").lower() == "true"
    attempt = env.get("TORCHELASTIC_RUN_ID", "")
    return Coordinator(host=host, port=int(port), kept=kept, attempt=attempt, secret=launch_secret.typed_secret(env))


@contextmanager
def keep_store(host: str = "127.0.0.1", port: int = 0) -> Iterator[Coordinator]:
    """Host a store for the workers that this process starts. Port 0 picks a free one.

    Raises:
        UserError: the port is taken; names the process that holds it.
    """
    addresses.ask_again_soon()
    store = serve_store(host, port, 60.0)
    attempt = secrets.token_hex(4)
    try:
        yield Coordinator(host=host, port=store.port, kept=True, attempt=attempt, secret=launch_secret.new_secret())
    finally:
        del store


async def meet(
    coordinator: Coordinator | None, *, me: Peer, peers: Sequence[Peer], digest: str = "", deadline: float = 60.0
) -> Rendezvous:
    """Find the store and, through it, all other peers of the run.

    Args:
        coordinator: None in a run of one peer.
        digest: the digest of this peer's plan; peers with different digests refuse each other.
        deadline: seconds for the whole start.

    Raises:
        PeerLost: peers are missing at the deadline (names them), or the peer that keeps the store does not answer.
        BadMessage: a peer was handed another plan, or has another version of Shoal.
        UserError: a setting cannot be used, a port is taken, or another process already is this peer.
    """
    until = asyncio.get_running_loop().time() + deadline
    allowed = addresses.port_range(os.environ.get(addresses.PORT_RANGE))
    host = "127.0.0.1"
    where = "the store"
    if coordinator is None:
        store: KeyValues = HashStore() if HashStore else serve_store(host, 0, deadline)
    else:
        store, host = await _find(coordinator, me, min(peers), allowed, deadline)
        where = str(coordinator)
    rendezvous = Rendezvous(
        store, me=me, peers=peers, host=host, where=where, deadline=deadline, until=until, ports=allowed
    )
    del store  # only `rendezvous` may hold it, so that `close` releases it
    return await rendezvous.join(digest)


async def _find(
    coordinator: Coordinator, me: Peer, first: Peer, allowed: range | None, deadline: float
) -> tuple[KeyValues, str]:
    """The store, sealed for this run, and the address that this machine advertises."""
    addresses.ask_again_soon()
    lane = Lane("find the store")
    try:
        keeper = None if coordinator.kept else first
        store: TCPStore | None = None
        if keeper == me:
            if allowed is not None and coordinator.port not in allowed:
                hint = f"let {addresses.PORT_RANGE} include it, or choose another"
                raise UserError("outside the allowed ports", key="MASTER_PORT", value=coordinator.port, hint=hint)
            store = await lane.submit(partial(serve_store, coordinator.host, coordinator.port, deadline))
        route = await _reach(coordinator, keeper, lane, deadline)
        if not coordinator.secret and not addresses.is_loopback(route):
            raise UserError("not set", key=launch_secret.VARIABLE, hint=launch_secret.HINT)
        host = addresses.offered_host(route, os.environ.get(addresses.INTERFACE))
        known = store or await lane.submit(partial(connect_store, coordinator.host, coordinator.port, deadline))
        return SealedStore(known, coordinator.secret, f"rendezvous {coordinator.attempt}"), host
    finally:
        store = None  # the traceback of an error does not keep it alive
        lane.finish()
        lane.join(1.0)


class Rendezvous:
    """The peers of one run; a `shoal.transport.Meeting`. Made by `meet`, ended by `close`.

    Args:
        store: private to this run.
        host: the address that this machine advertises.
        where: the store's address, for errors.
        deadline: seconds for the whole start, which ends at `until` of the loop's clock.
        ports: the ports that may be listened on; None for all.
    """

    hello: Hello
    key: bytes

    def __init__(
        self,
        store: KeyValues,
        *,
        me: Peer,
        peers: Sequence[Peer],
        host: str,
        where: str = "the store",
        deadline: float = 60.0,
        until: float | None = None,
        ports: range | None = None,
    ) -> None:
        self.store = store
        self.peers = tuple(sorted(peers))
        self.host = host
        self.deadline = deadline
        self._me = me
        self._where = where
        self.ports = ports
        self._neighbours = 1
        self._until = asyncio.get_running_loop().time() + deadline if until is None else until
        self._lane = Lane("rendezvous")
        self._engine_store: TCPStore | None = None

    async def join(self, digest: str = "") -> Rendezvous:
        """Claim this peer's name and wait for all others. Raises as `meet` does, after closing itself."""
        with ExitStack() as undo:
            undo.callback(self.close)
            run = await self._set_default("run", secrets.token_hex(16))
            self.hello = Hello(run=run, peer=self._me, digest=digest)
            self.key = bytes.fromhex(await self._set_default("key", launch_secret.new_secret()))
            listed = json.loads(await self._set_default("peers", json.dumps(self.peers)))
            if tuple(listed) != self.peers:
                raise UserError(
                    f"the run at {self._where} is one of {', '.join(listed)}",
                    value=list(self.peers),
                    hint="start all peers from the same cluster file, or give this run another MASTER_PORT",
                )
            claim = f"process {os.getpid()} on {socket.gethostname()} ({secrets.token_hex(4)})"
            owner = await self._set_default(f"claim/{self._me}", claim)
            if owner != claim:
                raise UserError(
                    f"{owner.rpartition(' ')[0]} already is peer {self._me!r} of the run at {self._where}",
                    hint="start every peer once, or give this run another MASTER_PORT",
                )
            about = {"hello": asdict(self.hello), "host": self.host, "machine": addresses.machine_name()}
            published = await self.exchange("who", json.dumps(about))
            self._check({peer: json.loads(text) for peer, text in published.items()})
            undo.pop_all()
        return self

    async def exchange(self, topic: str, mine: str) -> dict[Peer, str]:
        """All-gather a string: publish `mine` under `topic` and return every peer's value.

        Raises:
            PeerLost: peers are missing at the deadline; names them.
        """
        await self._publish(topic, mine)
        return await self._collect(topic, self.peers)

    async def engine_store(self, group: Sequence[Peer], host: str) -> Store:
        """See `Meeting.engine_store`. Through the run's own store, a stranger could redirect the engine's traffic."""
        first = min(group)
        if self._me == first:
            store = await self._lane.submit(partial(serve_store, host, 0, self.deadline))
            self._engine_store = store  # the others need it even if this peer's engine closes
            await self._publish("engine", json.dumps([host, store.port]))
            return store
        published = await self._collect("engine", [first])
        return await self._lane.submit(partial(connect_store, *json.loads(published[first]), self.deadline))

    def listen(self) -> socket.socket:
        return addresses.listen(self.host, self.ports, needed=self._neighbours)

    def refuse_port_range(self, who: str) -> None:
        if self.ports is not None:
            raise UserError(
                f"{who} chooses its ports itself",
                key=addresses.PORT_RANGE,
                value=os.environ.get(addresses.PORT_RANGE),
                hint='use run.transport = "streams" and run.collective = "ring", or allow all ports',
            )

    def close(self) -> None:
        """Release the stores."""
        self._lane.finish()
        self._lane.join(1.0)
        vars(self).pop("store", None)
        self._engine_store = None

    def _check(self, published: Mapping[Peer, dict[str, Any]]) -> None:
        """Check that all peers have the same plan and version, and advertise mutually reachable addresses."""
        own = published[self._me]
        self._neighbours = sum(about["machine"] == own["machine"] for about in published.values())
        for peer, about in published.items():
            if why := refusal(self.hello, Hello(**about["hello"])):
                raise BadMessage(peer, 0, why)
            alone = all(other["machine"] == about["machine"] for other in published.values())
            if addresses.is_loopback(about["host"]) and not alone:
                raise UserError(
                    f"peer {peer!r} offers {about['host']}, which no other machine can reach",
                    hint=f"on its machine, set {addresses.INTERFACE} to the interface that the others can reach, "
                    "or set MASTER_ADDR on all machines to an address other than loopback",
                )
            if addresses.family(about["host"]) != addresses.family(self.host):
                raise UserError(
                    f"{peer!r} offers {about['host']}, {self._me!r} {self.host}: IPv4 and IPv6 do not reach each other",
                    hint=f"use one address family for MASTER_ADDR, or set {addresses.INTERFACE} to such an address",
                )

    async def _publish(self, topic: str, mine: str) -> None:
        await self._ask(partial(self.store.set, f"{topic}/{self._me}", mine))

    async def _collect(self, topic: str, peers: Sequence[Peer]) -> dict[Peer, str]:
        loop = asyncio.get_running_loop()
        keys = [f"{topic}/{peer}" for peer in peers]
        pause = _FIRST_PAUSE
        while not await self._ask(partial(self.store.check, keys)):
            if loop.time() > self._until:
                there = [await self._ask(partial(self.store.check, [key])) for key in keys]
                missing = [peer for peer, is_there in zip(peers, there, strict=True) if not is_there]
                also = f"; missing are {', '.join(missing)} of {', '.join(peers)}" if len(missing) > 1 else ""
                why = f"did not come to {self._where} within {self.deadline:g} s{also}"
                raise PeerLost((missing or peers[-1:])[0], 0, why)
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, _LONGEST_PAUSE)
        values = await self._ask(partial(self.store.multi_get, keys))
        return {peer: value.decode() for peer, value in zip(peers, values, strict=True)}

    async def _set_default(self, key: str, value: str) -> str:
        """Set `key` to `value` unless it is set already, and return what it holds."""
        return (await self._ask(partial(self.store.compare_set, key, "", value))).decode()

    async def _ask[T](self, question: Callable[[], T]) -> T:
        try:
            return await self._lane.submit(question)
        except DistError as error:
            raise ShoalError(f"the store at {self._where} does not answer any more: {brief(error)}") from None


def serve_store(host: str, port: int, deadline: float) -> TCPStore:
    """Host a store that listens only at `host`, or at all addresses if a router translates that to this machine.

    Raises:
        UserError: the port is taken; names the process that holds it.
    """
    serve = partial(_STORE, host, is_master=True, timeout=timedelta(seconds=deadline))
    try:
        if address := addresses.own_address(host):
            sock = socket.create_server((address, port), family=addresses.family(address), backlog=1024)
            return serve(port=sock.getsockname()[1], master_listen_fd=sock.detach())
        return serve(port=port)
    except (DistError, OSError) as error:
        if "EADDRINUSE" not in str(error) and getattr(error, "errno", None) != errno.EADDRINUSE:
            raise ShoalError(f"cannot host a store at {addresses.spoken(host, port)}: {brief(error)}") from None
        raise UserError(
            f"taken by {addresses.port_owner(port)}",
            key="MASTER_PORT",
            value=port,
            hint="is another run going on here? Choose another port, or end it",
        ) from None


def connect_store(host: str, port: int, deadline: float) -> TCPStore:
    try:
        return _STORE(host, port, is_master=False, timeout=timedelta(seconds=deadline))
    except DistError as error:
        raise ShoalError(f"the server at {addresses.spoken(host, port)} is not a store: {brief(error)}") from None


async def _reach(coordinator: Coordinator, keeper: Peer | None, lane: Lane, deadline: float) -> str:
    """The local address of a connection to the store. Retries all of the coordinator's addresses until one answers."""
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline
    pause = _FIRST_PAUSE
    while True:
        reasons: dict[str, str] = {}
        try:
            candidates = await lane.submit(
                partial(socket.getaddrinfo, coordinator.host, coordinator.port, type=socket.SOCK_STREAM)
            )
        except OSError as error:
            candidates = []
            reasons[coordinator.host] = error.strerror or str(error)
        for kind, *_, where in candidates:
            with socket.socket(kind, socket.SOCK_STREAM) as sock:
                sock.setblocking(False)
                try:
                    async with asyncio.timeout(_CONNECT_SECONDS):
                        await loop.sock_connect(sock, where)
                    return sock.getsockname()[0]
                except OSError as error:
                    reasons[str(where[0])] = reason(error)
        if loop.time() + pause > until:
            break
        await asyncio.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)
    details = ", ".join(f"{address}: {why}" for address, why in reasons.items())
    if keeper is None:
        raise UserError(
            f"nothing answered within {deadline:g} s ({details})",
            key="MASTER_ADDR, MASTER_PORT",
            value=str(coordinator),
            hint="is the launcher of this worker still running, and is the address reachable from here?",
        )
    why = f"keeps the store, but nothing answered at {coordinator} within {deadline:g} s ({details})"
    raise PeerLost(keeper, 0, why)
