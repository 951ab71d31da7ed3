"""Training state that a worker holds for all workers, outside the synchronised buckets: that of `experts`."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractAsyncContextManager, nullcontext

from shoal.core.state.transfer import State
from shoal.core.world import Peer


class HostedState:
    """What checkpoints and departures must know of that state. This class is for workers that have none."""

    def updates_paused(self) -> AbstractAsyncContextManager[object]:
        """A context in which `Trainer.blocks` do not change between steps."""
        return nullcontext()

    def backups(self) -> State:
        """Copies of other peers' state, which are included in this worker's checkpoints."""
        return {}

    def allocate(self, names: Collection[str]) -> None:
        """Allocate the parameters `names` before a checkpoint that contains them is restored."""

    def check_departure(self, peer: Peer, t: int) -> None:
        """Raise `PeerLost` if `peer`, which leaves a run of fixed membership before step `t`, has state of its own."""
