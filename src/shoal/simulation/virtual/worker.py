"""The state of one simulated worker, and the interface through which fault injection reaches all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from shoal.core.world import Peer
from shoal.simulation.virtual.clock import VirtualLoop
from shoal.simulation.virtual.computations import Lanes
from shoal.simulation.virtual.delivery import Address, Delivery
from shoal.simulation.virtual.faults import Sleep
from shoal.simulation.virtual.world import VirtualWorld
from shoal.worlds.task_group import TaskGroup


@dataclass(slots=True, eq=False)
class SimulatedWorker[T]:
    """One worker from start to exit. A peer that rejoins gets a new instance."""

    peer: Peer
    world: VirtualWorld
    address: Address
    lanes: Lanes
    tasks: TaskGroup
    sleep: Sleep
    outcome: T | Exception | None = None
    running: bool = True
    crashed: bool = False

    @property
    def done(self) -> bool:
        """Whether its program returned normally."""
        return not self.running and not self.crashed and not isinstance(self.outcome, Exception)

    @property
    def left(self) -> bool:
        """Whether it has learned that it is no longer a member."""
        return self.peer not in self.world.peers

    def waiting(self, collectives: list[str]) -> str:
        """Describe the worker's pending waits, for a deadlock report."""
        things = self.address.inbox.waiting() + collectives
        return f"{self.peer!r} waits for {'; '.join(things) or 'its tasks ' + ', '.join(self.tasks.names())}"


class Supervisor(Protocol):
    """Starts the workers of one simulated run and reports failures to them."""

    loop: VirtualLoop
    post: Delivery

    def running(self) -> Sequence[SimulatedWorker[Any]]:
        """The workers that have not exited."""
        ...

    def after_silence(self, since: float, seconds: float, then: Callable[[str], None]) -> None:
        """Call `then` with the reason when the members time out on a silence, unless its `seconds` end before."""
        ...

    def arrive(self, peer: Peer) -> None:
        """Start `peer` in an elastic run, unless it is running."""
        ...

    def lose(self, workers: Sequence[SimulatedWorker[Any]], gone: SimulatedWorker[Any], why: str) -> None:
        """Report the failure of `gone` to `workers`. A frozen one is notified after its pending messages."""
        ...
