"""Cut and strained links in virtual time: what they do to messages, and what each side notices, when."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from shoal.errors import PeerLost
from shoal.simulation.virtual.clock import tell
from shoal.simulation.virtual.faults import Partition, Strain

if TYPE_CHECKING:
    from shoal.simulation.virtual.simulation import _Run

FaultT = TypeVar("FaultT", Partition, Strain)


class LinkFailures:
    """Args:
    united: called when a partition is over.
    """

    def __init__(self, run: _Run[Any], united: Callable[[], None]) -> None:
        self._run, self._post, self._united = run, run.post, united
        self._deadline = run.simulation.settings.peer_deadline
        for fault in run.simulation.faults:
            if isinstance(fault, Partition):
                run.loop.at(fault.at, self._divide, fault)
            elif isinstance(fault, Strain):
                run.loop.at(fault.at, self._post.strain, fault)
                self._at_its_end(fault, self._post.ease)

    def _divide(self, partition: Partition) -> None:
        self._post.divide(partition)
        if partition.seconds >= self._deadline:
            self._run.loop.at(partition.at + self._deadline, self._fall_silent, partition)
        self._at_its_end(partition, self._unite)

    def _at_its_end(self, fault: FaultT, then: Callable[[FaultT], None]) -> None:
        if fault.seconds < math.inf:
            self._run.loop.at(fault.at + fault.seconds, then, fault)

    def _fall_silent(self, partition: Partition) -> None:
        """Each side finds the other silent."""
        workers, why = self._run.running(), f"silent for {self._deadline:g} s"
        for one in workers:
            for other in workers:
                if one.peer < other.peer and partition.cuts(one.peer, other.peer):
                    for transfer in self._post.disconnect(one.address, other.address):
                        lost = transfer.target.peer
                        tell(transfer.done, error=PeerLost(lost, transfer.message.tag.step, why))
                    self._run.lose([one], other, why)
                    self._run.lose([other], one, why)

    def _unite(self, partition: Partition) -> None:
        self._post.unite(partition)
        self._united()
