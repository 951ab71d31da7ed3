from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path

import pytest

from shoal.club.reachability import Reach, links
from shoal.errors import Notice, UserError
from shoal.transport.peering import engine

PUBLIC = ("https://first.example/", "https://second.example/")


@pytest.fixture
def answering(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Those of `PUBLIC`, the mock public relays, that answer a probe."""
    urls = list(PUBLIC)

    async def nearest(relays: Sequence[str], within_s: float) -> str | None:
        return next((url for url in urls if url in relays), None)

    monkeypatch.setattr(engine, "public_relays", lambda: PUBLIC)
    monkeypatch.setattr(engine, "nearest_relay", nearest)
    return urls


def test_a_run_keeps_its_port_as_long_as_that_is_free(tmp_path: Path) -> None:
    path = tmp_path / "reach.json"
    assert links(path, 0) == {"listen": "0.0.0.0:0", "relays": (), "outside": ()}
    Reach(relays=("https://relay.example",)).note(path)
    usual = links(path, 0)
    assert usual["relays"] == ("https://relay.example",)
    Reach().note(path)
    assert links(path, 0) == usual and usual["listen"] != "0.0.0.0:0"  # invitations name both port and relay
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("", int(usual["listen"].partition(":")[2])))
        assert links(path, 0)["listen"] == "0.0.0.0:0"


def test_each_worker_has_its_own_port_and_public_endpoint(tmp_path: Path) -> None:
    path = tmp_path / "reach.json"
    Reach(port=4433, address="192.0.2.7").note(path)
    assert [links(path, n)["listen"] for n in (0, 1)] == ["0.0.0.0:4433", "0.0.0.0:4434"]
    assert [links(path, n)["outside"] for n in (0, 1)] == [("192.0.2.7:4433",), ("192.0.2.7:4434",)]
    Reach(port=4433, address="2001:db8::1").note(path)
    assert links(path, 0)["outside"] == ("[2001:db8::1]:4433",)
    Reach().note(path)  # a machine that returns keeps what it had chosen
    assert (links(path, 0)["listen"], links(path, 0)["outside"]) == ("0.0.0.0:4433", ("[2001:db8::1]:4433",))
    Reach(port=5000).note(path)
    assert (links(path, 0)["listen"], links(path, 0)["outside"]) == ("0.0.0.0:5000", ())


def test_an_address_needs_a_port_and_must_resolve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match=r"--address: which of its ports .* got 'me.example'; add --port N"):
        Reach(address="me.example")

    def unknown(*args: object, **kwargs: object) -> None:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(UserError, match=r"--address: it cannot be resolved .*, got 'me.example'; write the IP address"):
        Reach(port=1, address="me.example").note(tmp_path / "reach.json")


@pytest.mark.parametrize("option", [("public",), ()])
def test_a_resumed_run_probes_the_public_relays(tmp_path: Path, answering: list[str], option: tuple[str, ...]) -> None:
    path = tmp_path / "reach.json"
    Reach(relays=("public",)).note(path)
    assert links(path, 0)["relays"] == PUBLIC[:1]
    answering.remove(PUBLIC[0])
    assert Reach(relays=option).settled(path, probe=True).relays == PUBLIC[1:]
    answering.clear()
    with pytest.warns(Notice, match="no public relay has answered"):
        assert Reach(relays=option).settled(path, probe=True).relays == PUBLIC[:1]
    with pytest.raises(UserError, match="--relay: no public relay has answered"):
        Reach(relays=("public",)).settled()


@pytest.mark.parametrize("relays", [(), ("https://own.example/",)])
@pytest.mark.usefixtures("answering")
def test_only_a_run_with_a_public_relay_uses_the_others(relays: tuple[str, ...]) -> None:
    assert Reach(relays=relays).settled(probe=True).relays == relays
    assert engine.with_fallbacks(relays) == relays
    assert engine.with_fallbacks((*relays, PUBLIC[1])) == (*relays, PUBLIC[1], PUBLIC[0])
