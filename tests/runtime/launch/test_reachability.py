from __future__ import annotations

import socket
from pathlib import Path

import pytest

from shoal.errors import UserError
from shoal.runtime.launch.members.reachability import Reach, links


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
