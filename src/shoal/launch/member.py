"""The process of a worker that takes part in an open run: its key, its door and its links."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable

import torch

from shoal.errors import PeerLost, UserError
from shoal.launch import reach
from shoal.launch.bulletin import Doing, Home
from shoal.launch.luggage import shelf
from shoal.launch.network import Network
from shoal.launch.prepare import Prepared
from shoal.launch.session import logged, program, within_plan
from shoal.peering.door import Doorkeeper
from shoal.peering.endpoint import Endpoint
from shoal.peering.keys import machine_secret, public_key, secret_of
from shoal.worker import Outcome, Report
from shoal.worlds.open import run_open
from shoal.worlds.settings import WorldSettings

FIRST_S = 60.0
"""How long the other workers of a machine that begins a run wait for the first."""


def run_member(
    prepared: Prepared,
    peer: str,
    *,
    device: torch.device,
    tell: Callable[[Report], None],
    should_stop: Callable[[], bool],
) -> Outcome:
    """Be `peer` until the run ends or it is asked to stop, and leave its events and spans in the run's folder.

    Raises:
        ShoalError: what the worker or its world raised.
        UserError: the others want no more of this machine.
    """
    network = Network(prepared.folder.root)
    charter, doing = network.charter, Doing(prepared.job.run.steps)
    known = {contact.peer: contact.address for contact in network.contacts()} if prepared.joined else {}
    if not prepared.joined and peer != prepared.workers[0]:
        known = _first(network, prepared.workers[0])
    secret = secret_of(peer, machine_secret(), charter.run)
    things, catalogue = shelf(network.root)
    homes = list[Home]()

    def links() -> Home:
        came_with = network.came_with
        door = Doorkeeper(peer, public_key(secret), charter=charter, catalogue=catalogue, came_with=came_with)
        endpoint = Endpoint(peer, secret, door, note=_say, **reach.links(network.reach, prepared.workers.index(peer)))
        homes.append(Home(endpoint, door, things, network=network, doing=doing))
        return homes[0]

    def turned_away() -> str:
        return homes[0].turned_away if homes else ""

    with (
        logged(prepared, peer, secrets.token_hex(8), device, also=doing) as trace,
        within_plan(prepared.plan, peer, device),
    ):
        doing.trace = trace
        outcome = run_open(
            program(prepared, tell=tell, should_stop=lambda: should_stop() or bool(turned_away())),
            WorldSettings.of(prepared.job),
            links=links,
            known=known,
            device=device,
            trace=trace,
        )
    if why := turned_away():
        raise UserError(why, mend="ask a member; what this machine has trained is in its last checkpoint")
    return outcome


def _first(network: Network, first: str) -> dict[str, str]:
    """Where the first worker of this machine is, once it says so."""
    until = time.monotonic() + FIRST_S
    while time.monotonic() < until:
        for view in network.views():
            if view.me == first:
                return {first: view.address}
        time.sleep(0.05)
    raise PeerLost(first, 0, f"has not begun the run within {FIRST_S:g} s")


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
