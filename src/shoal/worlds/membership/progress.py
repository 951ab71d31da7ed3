"""Where one peer's steps stand among the agreed memberships; see `shoal.worlds.membership.roster`."""

from __future__ import annotations

from collections.abc import Callable

from shoal.core.world import Members, Peer
from shoal.worlds.membership.ballot import Notifier
from shoal.worlds.membership.peer_view import PeerView

NOBODY = ""
"""Stands for the failed peer when an attempt was aborted although all members are connected."""


class Progress:
    """The steps that a peer has begun, their memberships, and the failures that abort them.

    Args:
        on_broken: called with the failed peer and the reason when the steps in progress cannot finish.
    """

    def __init__(self, me: Peer, changed: Notifier, on_broken: Callable[[Peer, str], None]) -> None:
        self._me = me
        self._changed = changed
        self._on_broken = on_broken

    def start(self, view: PeerView) -> None:
        self._view = view
        self.current = view.members  # the membership of the step in progress
        self.coming: list[Members] = []  # agreed memberships whose first step is still ahead
        self.torn: dict[Peer, str] = {}  # members that have failed since the newest decision → the reason
        self.torn_reminders = 0  # reminders since the first of these failures
        self.begun = 0  # the first step that this peer has not begun
        self.stopped = True  # no step is in progress or promised
        self.interrupted: tuple[Peer, str] | None = None  # set when the work begun under `current` cannot finish

    def resume(self, t: int) -> Members:
        """Begin step `t` after a stop, and return its members."""
        self.stopped = False
        self.interrupted = None
        if self.current is None or (self.coming and self.coming[0].mark != self.current.mark):
            self.current = self.coming.pop(0)
        return self.enter(t)

    def enter(self, t: int) -> Members:
        while self.coming and self.coming[0].since <= t:
            self.current = self.coming.pop(0)
        assert self.current is not None
        begins_with = max(t, self.current.since)  # a newcomer skips the steps before its membership
        self.begun = max(self.begun, begins_with + 1)
        return self.current

    @property
    def is_bypass_ahead(self) -> bool:
        """Whether the next epoch is that of a `bypass`, and nothing has failed since."""
        return bool(self.coming and self.coming[0].bypassed and not self.torn)

    def is_needed(self, peer: Peer) -> bool:
        """Whether `peer` is a member, or is leaving but still part of the step in progress."""
        return self._view.is_member(peer) or (self.current is not None and peer in self.current.peers)

    def tear(self, peer: Peer, why: str) -> None:
        """Record the failure of `peer`, if it is needed."""
        if (peer == NOBODY or self.is_needed(peer)) and peer != self._me and peer not in self.torn:
            self.torn[peer] = why
            self.interrupt(peer, why)
            self._changed.ring()

    def interrupt(self, peer: Peer, why: str) -> None:
        if self.interrupted is None and self.current is not None:
            self.interrupted = peer, why
            if not self.stopped:
                self._on_broken(peer, why)
            self._changed.ring()
