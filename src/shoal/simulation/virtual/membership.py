"""Membership of a simulated elastic run: joins, departures and connections between workers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from shoal.core.world import Members, Peer
from shoal.simulation.virtual.delivery import Address
from shoal.simulation.virtual.faults import Arrive, Fault, Part, Router
from shoal.simulation.virtual.worker import SimulatedWorker, Supervisor
from shoal.worlds.membership.ballot import first_members
from shoal.worlds.membership.roster import Roster
from shoal.worlds.settings import WorldSettings

CONNECT_S = 0.05
"""Seconds that two mutually reachable workers take to connect."""
INTRODUCTION_S = 0.5
"""Seconds that two workers take to connect through a third."""


class SimulatedMembership:
    """Gives each worker its `Roster` and connects the workers. `peers` are the initial members."""

    def __init__(
        self, run: Supervisor, peers: Iterable[Peer], faults: Iterable[Fault], settings: WorldSettings
    ) -> None:
        self._run, self._loop, self._settings = run, run.loop, settings
        self._first = first_members(peers)
        self._met: dict[tuple[Peer, Peer], Address] = {}  # (worker, peer) → the incarnation of the peer it last met
        self._redial_s: dict[Peer, float] = {}  # of the peers behind routers
        self._resuming = set[Peer]()
        for fault in faults:
            if isinstance(fault, Arrive):
                self._loop.at(fault.at, self._arrive, fault)
            elif isinstance(fault, Router):
                self._redial_s[fault.peer] = fault.redial_s
            elif isinstance(fault, Part):
                self._loop.at(fault.at, self._ask_to_leave, fault.peer)

    def _arrive(self, arrival: Arrive) -> None:
        (self._resuming.add if arrival.resumes else self._resuming.discard)(arrival.peer)
        self._run.arrive(arrival.peer)

    def welcome(self, worker: SimulatedWorker[Any], address: str) -> None:
        """Set up a worker that is starting. Its roster passes `address` on, but connections do not need it."""
        begins = self._loop.time() == 0.0 and worker.peer in self._first.peers
        resumes = worker.peer in self._resuming
        members = self._first if begins else None
        if resumes and all(other.peer in self._redial_s for other in self._run.running()):
            members = first_members([worker.peer], self._loop.time())
        world = worker.world
        world.roster = Roster(
            self._loop,
            worker.peer,
            members,
            send=world.note,
            on_broken=world.interrupt,
            patience=self._settings.wait_deadline,
            welcome=self._settings.start_deadline,
            address=lambda: address,
            founder=resumes,
        )
        worker.address.take = world.receive
        if begins:
            world.members = self._first
            world.roster.here.update(self._first.peers)
            for other in self._run.running():
                self._met[worker.peer, other.peer], self._met[other.peer, worker.peer] = other.address, worker.address
        else:
            world.members = members or Members(0, (worker.peer,))
            self._loop.at(self._loop.time() + CONNECT_S, self._call_members, worker)

    def _call_members(self, worker: SimulatedWorker[Any]) -> None:
        """Connect `worker`, which has just started. The first member that it meets introduces it to the others."""
        others = [other for other in self._run.running() if other is not worker]
        delays = [self._redial_s.get(other.peer, 0.0) for other in others]
        if not (first_s := min(delays, default=0.0)):
            self.reconnect(worker)
            return
        now = self._loop.time()
        self._loop.at(now + first_s, self._connect, (worker, others[delays.index(first_s)]))
        self._loop.at(now + first_s + INTRODUCTION_S, self.reconnect, worker)

    def reconnect(self, worker: SimulatedWorker[Any]) -> None:
        """Connect `worker` to every worker that it can reach."""
        for other in self._run.running():
            if other is not worker:
                self._connect((worker, other))

    def wake(self, worker: SimulatedWorker[Any]) -> None:
        """Reconnect `worker` after a sleep. Another that wakes at the same time may yet close their connection."""
        self.reconnect(worker)
        self._later(worker)

    def _connect(self, pair: tuple[SimulatedWorker[Any], SimulatedWorker[Any]]) -> None:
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
        for one, other, roster in sides:  # a half-open connection counts as closed
            if other.peer in roster.here:
                one.address.inbox.lose(other.peer, "its connection closed")
                roster.lost(other.peer, "its connection closed")
        for one, other, roster in sides:
            self._met[one.peer, other.peer] = other.address
            one.address.inbox.greet(other.peer)
            roster.met(other.peer)

    def _later(self, worker: SimulatedWorker[Any]) -> None:
        self._loop.at(self._loop.time() + CONNECT_S, self.reconnect, worker)

    def _ask_to_leave(self, peer: Peer) -> None:
        for worker in self._run.running():
            if worker.peer == peer:
                worker.world.depart()

    def healed(self) -> None:
        """Reconnect the workers after a partition has ended."""
        for worker in self._run.running():
            self._later(worker)
