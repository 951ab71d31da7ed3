"""The edits that each node must make to reroute flows."""

from __future__ import annotations

from shoal.core.world import Peer
from shoal.runtime.flows.messages import Edit, End, Place, Turn


class Edits:
    """The edits of one transaction, by node."""

    def __init__(self) -> None:
        self.at: dict[Place, list[Edit]] = {}

    def _add(self, end: End, data: Peer, *, up: Turn | None = None, down: Turn | None = None) -> None:
        self.at.setdefault(end[0], []).append(Edit(end[1], data, up, down))

    def swap(self, local: End, remote: End, data: Peer, down: End, other: End) -> None:
        """Swap the downstream paths of two flows of one data node."""
        self._add(local, data, down=(down, other))
        self._add(remote, data, down=(other, down))
        self._add(down, data, up=(local, remote))
        self._add(other, data, up=(remote, local))

    def move(self, local: End, remote: End, data: Peer, up: End, down: End) -> None:
        """Move a flow from this node to the other."""
        self._add(local, data, up=(up, None), down=(down, None))
        self._add(remote, data, up=(None, up), down=(None, down))
        self._add(up, data, down=(local, remote))
        self._add(down, data, up=(local, remote))

    def exchange(self, local: End, remote: End, a: tuple[Peer, End, End], b: tuple[Peer, End, End]) -> None:
        """Move flow `a` to the other node, and flow `b` to this one."""
        for at, other, (_, up, down), (data, other_up, other_down) in ((local, remote, a, b), (remote, local, b, a)):
            self._add(at, data, up=(up, other_up), down=(down, other_down))
            self._add(other_up, data, down=(other, at))
            self._add(other_down, data, up=(other, at))
