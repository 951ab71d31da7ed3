"""How long a newcomer waits while it is connected to no member; see `shoal.worlds.membership.roster`."""

from __future__ import annotations

from dataclasses import dataclass, field

from shoal.core.world import Peer
from shoal.errors import FINISHED, PeerLost, ShoalError, UserError

ALONE_S = 5.0
"""How long a founder looks for members, and any newcomer does after the last member has finished."""
DIAL_S = 60.0
"""How long other newcomers wait for a member to answer."""


@dataclass(slots=True)
class NewcomerWait:
    """What a newcomer knows about the members that it has seen go.

    Args:
        alone_s: for how long it has been connected to no member.
        finished: the member that has most recently exited normally.
        unreached: members that it has lost, and that may still be running.
    """

    alone_s: float = 0.0
    finished: Peer | None = None
    unreached: set[Peer] = field(default_factory=set[Peer])

    def met(self, peer: Peer) -> None:
        self.finished = None
        self.unreached.discard(peer)

    @property
    def is_alone(self) -> bool:
        return self.alone_s >= ALONE_S

    def failure(self) -> ShoalError | None:
        """Why one that `is_alone` and is no founder gives up now, if it does."""
        if self.finished is not None and not self.unreached:
            return PeerLost(self.finished, 0, f"{FINISHED}, and nobody else is in the run")
        if self.alone_s >= DIAL_S:
            hint = "join again when one of them is running"
            return UserError(f"no member of the run has answered for {DIAL_S:g} s", hint=hint)
        return None
