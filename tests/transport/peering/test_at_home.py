"""Peers behind NATs connect through a third peer, and switch to a direct path where the NATs allow it."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

import pytest

from forks import Program
from shoal import cluster as clusters
from shoal.simulation import lab as labs
from shoal.simulation.lab import Lab
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = pytest.mark.system

__all__ = ["own_labs"]

NAMES = ["open", "one", "other", "stubborn"]
ON_THE_WAY = """
defaults.within_island = { latency = "20 ms", bandwidth = "100 Mbps" }
device = [{ name = "h", count = 3, speed = "1 GFLOP/s", memory = "1 GiB" }]
link = [
  { from = "h-0", to = "h-1", latency = "0.1 ms", bandwidth = "100 Mbps" },
  { from = "h-0", to = "h-2", latency = "12 ms", bandwidth = "100 Mbps" },
]
"""


@pytest.fixture
def lab(own_labs: None) -> Iterator[Lab]:
    routers = (("h-1", "home"), ("h-2", "home"), ("h-3", "symmetric"))
    with labs.up(make(4, latency="10 ms"), labs.Settings(routers=routers)) as lab:
        yield lab


class Peer:
    def __init__(self, lab: Lab, host: str, name: str) -> None:
        self.program = Program(lab.command(host, [sys.executable, "-m", "transport.peering.at_home", name, *NAMES]))
        self.address = self.read()

    def read(self) -> str:
        return self.program.stdout.readline().strip()

    def ask(self, line: str) -> str:
        self.program.stdin.write(f"{line}\n")
        return self.read()

    def way(self, peer: str, wanted: str) -> str:
        """How it reaches `peer`; asked again for a while if that is not as `wanted`."""
        until = time.monotonic() + 20.0
        while (way := self.ask(f"way {peer}")) != wanted and time.monotonic() < until:
            time.sleep(0.05)
        return way


def test_a_forwarder_that_lies_on_the_way_is_left_for_the_direct_path(own_labs: None) -> None:
    """The forwarder is next to one of the two, and a round trip through it is even 16 ms shorter."""
    far = clusters.parse(ON_THE_WAY, file="far.toml")
    with labs.up(far, labs.Settings(routers=(("h-1", "home"), ("h-2", "home")))) as lab:
        middle, one, other = (Peer(lab, f"h-{n}", name) for n, name in enumerate(NAMES[:3]))
        for peer in (one, other):
            assert peer.ask(f"seek open {middle.address}") == "met open"
        assert one.ask(f"seek other {other.address}") == "met other"
        assert other.read() == "met one"
        assert (one.way("other", "way None"), other.way("one", "way None")) == ("way None", "way None")
        for peer in (middle, one, other):
            peer.program.communicate()


def test_two_homes_meet_through_a_third(lab: Lab) -> None:
    """Then directly; and through the third for good if a router changes ports."""
    peers = {name: Peer(lab, f"h-{n}", name) for n, name in enumerate(NAMES)}
    middle = peers["open"]
    for name in NAMES[1:]:
        assert peers[name].ask(f"seek open {middle.address}") == "met open"
        assert middle.read() == f"met {name}"
        assert "10.77.1." in peers[name].ask("address")
    one, other, stubborn = (peers[name] for name in NAMES[1:])

    assert one.ask(f"seek other {other.address}") == "met other"
    assert other.read() == "met one"
    assert one.way("other", "way None") == "way None"
    assert stubborn.ask(f"seek other {other.address}") == "met other"
    assert other.read() == "met stubborn"
    assert stubborn.way("other", "way open") == "way open"
    for peer, name in ((one, "one"), (stubborn, "stubborn")):
        peer.program.stdin.write("send other 100000\n")
        assert other.read() == f"got {name} 100000"

    assert middle.ask("close") == "closed"
    assert one.read() == "lost open: its connection closed"
    lost = sorted([stubborn.read(), stubborn.read()])
    assert lost == [
        "lost open: its connection closed",
        "lost other: its forwarding peer open does not forward any more",
    ]
    one.program.stdin.write("send other 5\n")
    assert "got one 5" in [other.read() for _ in range(3)]
    for peer in peers.values():
        peer.program.communicate()
        assert peer.program.returncode == 0


def test_the_direct_path_returns_after_an_address_change(lab: Lab) -> None:
    """The connection to the third peer survives the change, so no handshake tells the new address."""
    middle, one, other = (Peer(lab, f"h-{n}", name) for n, name in enumerate(NAMES[:3]))
    for peer in (one, other):
        assert peer.ask(f"seek open {middle.address}") == "met open"
    assert one.ask(f"seek other {other.address}") == "met other"
    assert other.read() == "met one"
    assert one.way("other", "way None") == "way None"

    new_address = lab.readdress("h-1")
    assert one.ask("forget other") == "forgot other"  # as members do whose heartbeats have stopped
    assert other.ask("forget one") == "forgot one"
    assert one.ask(f"seek other {other.address}") == "met other"
    assert other.read() == "met one"
    assert (one.way("other", "way None"), other.way("one", "way None")) == ("way None", "way None")
    assert new_address in one.ask("address")
    for peer in (middle, one, other):
        peer.program.communicate()


def test_a_forwarders_own_transfer_does_not_silence_those_that_it_forwards_for(own_labs: None) -> None:
    """Their heartbeats share its uplink with its own checkpoints, which take longer than the deadline."""
    routers = (("h-1", "home"), ("h-2", "symmetric"))
    with labs.up(make(3, latency="10 ms", bandwidth="10 Mbps"), labs.Settings(routers=routers)) as lab:
        middle, other, stubborn = (Peer(lab, f"h-{n}", name) for n, name in enumerate(["open", "other", "stubborn"]))
        for peer in (other, stubborn):
            assert peer.ask(f"seek open {middle.address}") == "met open"
        assert stubborn.ask(f"seek other {other.address}") == "met other"
        assert other.read() == "met stubborn"
        middle.program.stdin.write("send other 2000000\n")  # for six seconds
        for number in (1, 2):
            time.sleep(0.3)
            stubborn.program.stdin.write(f"send other {number}\n")
            assert other.read() == f"got stubborn {number}"
        assert other.read() == "got open 2000000"
        before = int(stubborn.ask("heard other"))
        stubborn.program.stdin.write("send other 100000\n")
        assert other.read() == "got stubborn 100000"
        assert int(stubborn.ask("heard other")) > before  # it has sent nothing but acknowledgements
        for peer in (stubborn, other, middle):
            peer.program.communicate()
