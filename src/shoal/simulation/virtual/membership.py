"""An open run in virtual time: who comes and goes, and who is connected to whom."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from shoal.core.world import Members, Peer
from shoal.runtime.worlds.ballot import first_members
from shoal.runtime.worlds.roster import Roster
from shoal.simulation.virtual.delivery import Address
from shoal.simulation.virtual.faults import Arrive, Part

if TYPE_CHECKING:
    from shoal.simulation.virtual.simulation import _Run, _Worker

CONNECT_S = 0.05
"""Seconds until two who can reach each other are connected."""


class SimulatedMembership:
    """Args:
    run: whose workers they are.
    peers: who begin the run together.
    """

    def __init__(self, run: _Run[Any], peers: Iterable[Peer]) -> None:
        self._run, self._loop = run, run.loop
        self._first = first_members(peers)
        self._met: dict[tuple[Peer, Peer], Address] = {}  # whom each has met last of the other's name
        for fault in run.simulation.faults:
            if isinstance(fault, Arrive):
                self._loop.at(fault.at, run.arrive, fault.peer)
            elif isinstance(fault, Part):
                self._loop.at(fault.at, self._ask_to_leave, fault.peer)

    def welcome(self, worker: _Worker[Any]) -> None:
        """`worker` begins."""
        begins = self._loop.time() == 0.0 and worker.peer in self._first.peers
        world = worker.world
        world.roster = Roster(
            self._loop,
            worker.peer,
            self._first if begins else None,
            tell=world.note,
            on_broken=world.interrupt,
            patience=self._run.simulation.settings.wait_deadline,
            welcome=self._run.simulation.settings.start_deadline,
        )
        worker.address.take = world.receive
        if begins:
            world.members = self._first
            world.roster.here.update(self._first.peers)
            for other in self._run.running():
                self._met[worker.peer, other.peer], self._met[other.peer, worker.peer] = other.address, worker.address
        else:
            world.members = Members(0, (worker.peer,))
            self._later(worker)

    def reconnect(self, worker: _Worker[Any]) -> None:
        """`worker` finds the others again, as far as it can reach them."""
        for other in self._run.running():
            if other is not worker:
                self._connect((worker, other))

    def _connect(self, pair: tuple[_Worker[Any], _Worker[Any]]) -> None:
        now = self._loop.time()
        wakes = max(worker.sleep.awake(now) for worker in pair)
        if wakes > now:
            self._loop.at(wakes + CONNECT_S, self._connect, pair)
            return
        if not all(worker.running for worker in pair) or self._run.post.apart(*(worker.peer for worker in pair)):
            return
        sides = [(one, other, one.world.roster) for one, other in (pair, pair[::-1]) if one.world.roster is not None]
        knows = [o.peer in r.here and self._met[a.peer, o.peer] is o.address for a, o, r in sides]
        if all(knows):
            return
        for one, other, roster in sides:  # a connection of which only one side knows has ended, too
            if other.peer in roster.here:
                one.address.inbox.lose(other.peer, "its connection closed")
                roster.lost(other.peer, "its connection closed")
        for one, other, roster in sides:
            self._met[one.peer, other.peer] = other.address
            one.address.inbox.greet(other.peer)
            roster.met(other.peer)

    def _later(self, worker: _Worker[Any]) -> None:
        self._loop.at(self._loop.time() + CONNECT_S, self.reconnect, worker)

    def _ask_to_leave(self, peer: Peer) -> None:
        for worker in self._run.running():
            if worker.peer == peer:
                worker.world.depart()

    def united(self) -> None:
        """A partition is over: whoever can be reached again is found."""
        for worker in self._run.running():
            self._later(worker)
