"""Schedules partitions and link degradations, and the moments at which each side detects them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial

from shoal.errors import PeerLost
from shoal.simulation.virtual.clock import tell
from shoal.simulation.virtual.delivery import Address
from shoal.simulation.virtual.faults import Fault, Partition, Strain
from shoal.simulation.virtual.worker import Supervisor


class LinkFailures:
    """Applies the link faults among `faults`, and calls `on_healed` when a partition ends."""

    def __init__(self, run: Supervisor, faults: Iterable[Fault], *, on_healed: Callable[[], None]) -> None:
        self._run, self._post, self._on_healed = run, run.post, on_healed
        for fault in faults:
            if isinstance(fault, Partition):
                run.loop.at(fault.at, self._divide, fault)
            elif isinstance(fault, Strain):
                run.loop.at(fault.at, self._post.strain, fault)
                self._at_its_end(fault, self._post.ease)

    def _divide(self, partition: Partition) -> None:
        self._post.divide(partition)
        self._run.after_silence(partition.at, partition.seconds, partial(self._fall_silent, partition))
        self._at_its_end(partition, self._unite)

    def _at_its_end[FaultT: (Partition, Strain)](self, fault: FaultT, then: Callable[[FaultT], None]) -> None:
        if fault.seconds < math.inf:
            self._run.loop.at(fault.at + fault.seconds, then, fault)

    def _fall_silent(self, partition: Partition, why: str) -> None:
        """Both sides of the partition time out on each other."""
        workers = self._run.running()
        for one in workers:
            for other in workers:
                if one.peer < other.peer and partition.cuts(one.peer, other.peer):
                    self._disconnect(one.address, other.address, why)
                    self._run.lose([one], other, why)
                    self._run.lose([other], one, why)
        for one in workers:  # the receivers that are left have exited behind the partition
            for transfer in [*one.address.underway.values()]:
                if partition.cuts(one.peer, transfer.target.peer):
                    self._disconnect(one.address, transfer.target, why)

    def _disconnect(self, one: Address, other: Address, why: str) -> None:
        for transfer in self._post.disconnect(one, other):
            tell(transfer.done, error=PeerLost(transfer.target.peer, transfer.message.tag.step, why))

    def _unite(self, partition: Partition) -> None:
        self._post.unite(partition)
        self._on_healed()
