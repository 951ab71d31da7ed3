"""A stand-in for iroh's relay server, to which the real iroh client connects. It runs only on a host of the lab.

    with iroh_relay.running(lab, "h-0") as url:
        argv = [*iroh_relay.shoal_command(url), "host", "job.toml", "--relay", "public"]

It speaks the relay protocol over a WebSocket without TLS, and does not verify the clients' signatures. A real relay
also tells a client its public endpoint, over QUIC with a certificate that no test can obtain. This one answers a plain
UDP packet instead, which the commands of `shoal_command` send. Other clients behind two routers stay on the relay.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from shoal.simulation.lab import Lab

PORT = 3340
KEY_BYTES = 32
CHALLENGE = b"\x00"
CONFIRMATION = b"\x02"
PING = b"\x09"
PONG = b"\x0a"
DELIVERIES = {b"\x04": b"\x06", b"\x05": b"\x07"}
"""The frame types of a datagram and of a batch: from their sender → to their receiver."""
DISCOVERY_ATTEMPTS = 20


@contextmanager
def running(lab: Lab, host: str) -> Iterator[str]:
    """Run a relay on `host`, which has no router, and yield its URL."""
    from simulation.lab.hosts import serving

    with serving(lab, host, "", module=Path(__file__)):
        yield url_of(lab, host)


def url_of(lab: Lab, host: str) -> str:
    return f"http://{lab.addresses[host][0]}:{PORT}/"


def shoal_command(*urls: str) -> list[str]:
    """Replaces ``python -m shoal``, with the relays at `urls` as the only public relays.

    Start it with `forks.Program`: workers that are not forked would take the relay for the user's own.
    """
    return [sys.executable, "-m", "iroh_relay", ",".join(urls)]


def make_public(*urls: str) -> None:
    """Let the relays at `urls` stand for the public ones, in this process and its forks."""
    from shoal.transport.peering import engine

    plain_bind = engine.bind

    async def bind(secret: bytes, listen: str, relays: Sequence[str]) -> Any:
        stand_ins = [url for url in urls if url in relays]
        if not stand_ins:
            return await plain_bind(secret, listen, relays)
        port, observed = _discover(stand_ins, int(listen.rpartition(":")[2]))
        endpoint = await plain_bind(secret, f"0.0.0.0:{port}", relays)
        await endpoint.add_external_addr(observed)
        return endpoint

    engine.bind = bind
    engine.public_relays = lambda: urls


def _discover(urls: Sequence[str], port: int) -> tuple[int, str]:
    """A local port, any for 0, and the endpoint from which its packets reach a relay."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("", port))
        probe.settimeout(1.0)
        for _ in range(DISCOVERY_ATTEMPTS):
            for url in urls:
                probe.sendto(b"?", (urlsplit(url).hostname, PORT))
            with suppress(TimeoutError):
                answer, source = probe.recvfrom(100)
                if source[1] == PORT:
                    return probe.getsockname()[1], answer.decode()
    raise TimeoutError(f"none of {urls} answers")


class _Reflector(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._transport.sendto(f"{addr[0]}:{addr[1]}".encode(), addr)


async def _serve() -> None:
    from aiohttp import web

    clients: dict[bytes, web.WebSocketResponse] = {}

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        if request.path != "/relay":  # a client measures its latency
            return web.Response()
        client = web.WebSocketResponse(protocols=["iroh-relay-v2"], compress=False)
        await client.prepare(request)
        await client.send_bytes(CHALLENGE + secrets.token_bytes(16))
        key = (await client.receive_bytes())[1 : 1 + KEY_BYTES]
        await client.send_bytes(CONFIRMATION)
        clients[key] = client
        async for message in client:
            if message.type != web.WSMsgType.BINARY:
                break
            kind = message.data[:1]
            body = message.data[1:]
            with suppress(ConnectionError):
                if kind == PING:
                    await client.send_bytes(PONG + body)
                elif kind in DELIVERIES and (receiver := clients.get(body[:KEY_BYTES])) is not None:
                    with suppress(TimeoutError):  # a receiver that has vanished must not block its sender
                        await asyncio.wait_for(receiver.send_bytes(DELIVERIES[kind] + key + body[KEY_BYTES:]), 1.0)
        return client

    loop = asyncio.get_running_loop()
    await loop.create_datagram_endpoint(_Reflector, local_addr=("0.0.0.0", PORT))
    server = await loop.create_server(web.Server(answer), "0.0.0.0", PORT)
    print("ready", flush=True)  # noqa: T201
    await server.serve_forever()


if __name__ == "__main__":
    if sys.argv[1:]:
        from shoal.cli.main import main

        make_public(*sys.argv.pop(1).split(","))
        main()
    else:
        asyncio.run(_serve())
