"""At which relays a peer is sought. iroh's endpoint is a mock, and the relays are sockets on this machine."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest

from shoal.transport.peering import dialing, engine
from shoal.transport.peering.address import Address
from transport.peering.ends import key, run


def test_a_peer_is_sought_at_each_public_relay_that_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    dialled = list[str | None]()

    async def connect(target: Any, protocol: bytes) -> str:
        dialled.append(target.relay_url())
        if target.relay_url() != present:
            await asyncio.Event().wait()
        return "a connection"

    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(3)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        for each in sockets[1:]:
            each.listen()
        down, named, present = (f"http://127.0.0.1:{each.getsockname()[1]}/" for each in sockets)
        monkeypatch.setattr(engine, "public_relays", lambda: (down, named, present))
        monkeypatch.setattr(dialing, "NAMED_RELAY_SECONDS", 0.0)
        monkeypatch.setattr(dialing, "REFUSAL_SECONDS", 30.0)
        dialer = mock.Mock(_endpoint=mock.Mock(connect=connect))
        assert run(dialing.Dialer._connect(dialer, Address(key("a"), (), named))) == "a connection"
        assert run(dialing._is_down(down))
    assert present in dialled and down not in dialled
