"""Maps each stage of each micro-batch to the device that computes it.

Usually a pipeline replica's devices compute all its micro-batches. Replicas with the same partition may share devices.
Their micro-batches are then numbered together (`shoal.schedule.in_turns`), and a device holds every stage that it has
in any of them.
"""

from __future__ import annotations

from collections.abc import Sequence

from shoal.core.plan import Edge, Plan
from shoal.core.world import Key, Peer
from shoal.schedule import Action, Schedule, Stages, in_turns, shared_orders


class Paths:
    """The mapping as seen from device `me`.

    Attributes:
        turns: for each micro-batch of a step, its replica and its index there; empty if replicas share no devices.
        partners: the sorted devices that work on this device's micro-batches, including itself.
    """

    def __init__(self, plan: Plan, me: Peer, micro: int) -> None:
        self._me, route = me, plan.route_of(me)
        self._routes = [Stages.of_route(each) for each in (plan.routes if plan.shared else [route])]
        self._part = route.part_of(me)
        self.turns = in_turns([-(-each.share // micro) for each in plan.routes]) if plan.shared else ()
        self.partners = tuple(sorted({each[k] for each in self._routes if me in each for k in self._part}))

    def at(self, stage: int, m: int) -> Peer:
        """The device that computes `stage` of micro-batch `m`."""
        return self._routes[self.turns[m][0] if self.turns else 0][stage]

    def order(self, schedule: Schedule, microbatches: int) -> Sequence[Action]:
        """This device's actions in a step."""
        if self.turns:
            return shared_orders(schedule, self._routes, self.turns)[self._me]
        return schedule(self._routes[0], microbatches)[self._me]

    def lot(self, stage: int) -> Key:
        """A key for the set of micro-batches that a device computes at `stage`."""
        return (stage,) if self.turns else ()

    def loss_devices(self, stage: int) -> list[Peer]:
        """The other devices that compute losses of this device's micro-batches at `stage`, sorted."""
        return sorted({each[self._part[-1]] for each in self._routes if each[stage] == self._me} - {self._me})

    def judged(self, microbatches: int) -> dict[tuple[Peer, Key], set[int]]:
        """(Other device, its `lot`) → the micro-batches in that set whose losses this device computes; sorted."""
        found: dict[tuple[Peer, Key], set[int]] = {}
        for m in range(microbatches):
            for stage in self._part if self.at(self._part[-1], m) == self._me else ():
                if (peer := self.at(stage, m)) != self._me:
                    found.setdefault((peer, self.lot(stage)), set()).add(m)
        return {key: found[key] for key in sorted(found)}

    def lender(self, edge: Edge, peer: Peer) -> Peer:
        """The device from which `peer` gets the tied parameter `edge`; `peer` itself if it holds it."""
        holders = [each[edge.source] for each in self._routes if peer in each]
        return peer if peer in holders else holders[0]

    def borrowers(self, edge: Edge, stage: int) -> list[Peer]:
        """The holders of `stage` that get the tied parameter `edge` from this device, sorted."""
        return sorted(peer for peer in {each[stage] for each in self._routes} if self.lender(edge, peer) == self._me)
