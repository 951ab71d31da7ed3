"""The network of a scenario: loopback, or a lab in which each machine has a host of its own."""

from __future__ import annotations

import os
from contextlib import ExitStack

import iroh_relay
from shoal.simulation import lab as labs
from shoal.simulation.lab import Change, namespaces
from simulation.lab.hosts import make

from .scripts import LINKS, Script

SERVER = "server"
"""The machine of the relay, which has no router."""
GUESTS = ("stranger", "reference", "bystander")
"""Machines that are not members of the run."""


class Network(ExitStack):
    """Exists while it is entered.

    Attributes:
        relay: the value of ``--relay``; empty without routers, or until `shoal relay` has printed it.
    """

    def __init__(self, script: Script) -> None:
        super().__init__()
        self._script = script
        self._hosts = {name: f"h-{number}" for number, name in enumerate([SERVER, *script.members, *GUESTS])}
        self._lab: labs.Lab | None = None
        self.relay = ""

    def __enter__(self) -> Network:
        script = self._script
        if script.network == "loopback":
            return self
        homes = [host for name, host in self._hosts.items() if name != SERVER and script.has_routers]
        settings = labs.Settings(routers=tuple((host, "home") for host in homes))
        cluster = make(len(self._hosts), latency="5 ms", bandwidth="50 Mbps")
        self._lab = self.enter_context(labs.up(cluster, settings, name=f"scenario-{os.getpid()}"))
        if script.network in ("iroh-relay", "public-relay"):
            self.relay = self.enter_context(iroh_relay.running(self._lab, self._hosts[SERVER]))
        if script.network == "public-relay":
            iroh_relay.make_public(self.relay)
            self.relay = "public"
        return self

    @property
    def relay_words(self) -> list[str]:
        return ["--relay", self.relay] if self.relay else []

    def enter(self, machine: str) -> None:
        """Move this process, which has one thread, to the host of `machine`."""
        if self._lab is not None:
            namespaces.enter(self._lab.nets[self._hosts[machine]])

    def readdress(self, machine: str) -> None:
        assert self._lab is not None
        self._lab.readdress(self._hosts[machine])

    def set_link(self, machine: str, quality: str) -> None:
        """Change all links of `machine` to one of `LINKS`."""
        assert self._lab is not None
        for other, host in self._hosts.items():
            if other != machine:
                self._lab.change(Change(do="set", from_=self._hosts[machine], to=host, **LINKS[quality]))
