"""Connections between two addresses, as between machines: only holders of the run's key can use them."""

from __future__ import annotations

import asyncio
import socket
import ssl
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import torch
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from shoal.transport.greeting import call
from shoal.transport.wire import Wire, open_wire
from shoal.utils import system
from shoal.utils.tls import Tls
from transport.suite import TransportSuite, connected, run
from transport.test_streams import caller, untouched

pytestmark = pytest.mark.skipif(sys.platform == "darwin", reason="its loopback has one address")

APART = "127.0.0.2"
"""Connections to this address come from 127.0.0.1."""
WORDS = b"the weights of a private model"


class TestEncryptedStreams(TransportSuite):
    name = "streams"
    host = APART


@pytest.mark.parametrize(
    ("name", "host", "is_readable"), [("streams", APART, False), ("streams", "127.0.0.1", True), ("tcp", APART, True)]
)
def test_payloads_are_plain_only_within_a_machine_or_on_request(
    name: str, host: str, is_readable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = bytearray()
    send_parts = system.send_parts

    def recording(sock, parts):
        sent.extend(b"".join(parts))
        return send_parts(sock, parts)

    async def test() -> None:
        async with connected(name, ["a", "b"], host=host) as ends:
            await ends["a"].send("b", torch.tensor(list(WORDS), dtype=torch.uint8))
            assert bytes((await ends["b"].take())[1].body.tensors[0].tolist()) == WORDS

    monkeypatch.setattr(system, "send_parts", recording)
    run(test())
    assert sent and (WORDS in sent) == is_readable


def test_a_caller_without_the_key_is_not_heard_even_with_a_peers_greeting() -> None:
    async def test() -> None:
        async with connected("streams", ["a", "b"], host=APART) as ends:
            async with caller(ends["a"]) as sock:
                with pytest.raises(OSError):
                    await call(Wire(sock), ends["b"].meeting.hello, to="a")
            async with caller(ends["a"]) as sock:
                with pytest.raises(OSError):
                    await open_wire(sock, bytes(32), is_server=False)
            await untouched(ends)

    run(test())


def test_bytes_that_a_stranger_inserts_end_the_connection_and_deliver_nothing() -> None:
    async def test() -> None:
        async with connected("streams", ["a", "b"], host=APART) as ends:
            sock: socket.socket = ends["b"].transport._connections["a"].wire.socket
            await asyncio.get_running_loop().sock_sendall(sock, b"\x17\x03\x03\x00\x40" + bytes(64))
            peer, why = await ends["a"].lost.get()
            assert peer == "b" and "its connection broke" in why and ends["a"].frames.empty()

    run(test())


def test_a_server_cannot_present_a_certificate_instead_of_the_key(tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=shoal")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "server.pem").write_bytes(private + builder.sign(key, None).public_bytes(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(incoming, outgoing, server_side=True)
    client = Tls(bytes(32), is_server=False)
    incoming.write(client.handshake()[0])
    with pytest.raises(ssl.SSLWantReadError):
        server.do_handshake()
    client.feed(outgoing.read())
    with pytest.raises(ssl.SSLCertVerificationError):
        client.handshake()
