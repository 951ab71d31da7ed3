"""Which of a connection's paths is reported, also while iroh has selected none of them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from shoal.transport.peering import engine
from transport.peering.ends import ends, run

RELAY = "https://relay.example/"
FIRST = "192.0.2.1:4000"
SECOND = "[2001:db8::1]:4000"


def connection(addresses, selected):
    paths = [
        SimpleNamespace(remote_addr=each, is_selected=each == selected, is_relay=each == RELAY, is_ip=each != RELAY)
        for each in addresses
    ]
    return SimpleNamespace(paths=lambda: paths)


@pytest.mark.parametrize(
    ("addresses", "selected", "seen", "relay"),
    [
        ((RELAY, FIRST, SECOND), SECOND, SECOND, None),
        ((FIRST, RELAY), RELAY, "", RELAY),
        ((FIRST,), None, FIRST, None),
        ((FIRST, SECOND), None, FIRST, None),
        ((FIRST, RELAY), None, "", RELAY),
        ((), None, "", None),
    ],
)
def test_the_selected_path_counts_then_a_relay_then_the_first_path(addresses, selected, seen, relay):
    assert engine.seen(connection(addresses, selected)) == seen
    assert engine.relay_of(connection(addresses, selected)) == relay


@pytest.mark.system
def test_a_link_without_a_selected_path_is_still_measured(monkeypatch):
    listed = engine.iroh().Connection.paths

    def unselected(self):
        paths = listed(self)
        for path in paths:
            path.is_selected = False
        return paths

    monkeypatch.setattr(engine.iroh().Connection, "paths", unselected)

    async def test():
        async with ends("a", "b") as peers:
            await peers["a"].send("b", torch.arange(1000))
            await peers["b"].frames.get()
            assert peers["a"].links.way("b").round_trip_s is not None
            assert peers["a"].links._connections["b"].sides.statistics()[0].udp_tx_datagrams > 0

    run(test())
