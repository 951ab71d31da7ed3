"""What each place has to change so that flows take other ways."""

from __future__ import annotations

from shoal.core.world import Peer
from shoal.runtime.flows.messages import Edit, End, Place, Turn


class Edits:
    """The parts of a deal, by place."""

    def __init__(self) -> None:
        self.at: dict[Place, list[Edit]] = {}

    def _add(self, end: End, data: Peer, *, up: Turn | None = None, down: Turn | None = None) -> None:
        self.at.setdefault(end[0], []).append(Edit(end[1], data, up, down))

    def swap(self, mine: End, theirs: End, data: Peer, down: End, other: End) -> None:
        """Two flows of one data node go on where the other did."""
        self._add(mine, data, down=(down, other))
        self._add(theirs, data, down=(other, down))
        self._add(down, data, up=(mine, theirs))
        self._add(other, data, up=(theirs, mine))

    def move(self, mine: End, theirs: End, data: Peer, up: End, down: End) -> None:
        """A flow passes there instead of here."""
        self._add(mine, data, up=(up, None), down=(down, None))
        self._add(theirs, data, up=(None, up), down=(None, down))
        self._add(up, data, down=(mine, theirs))
        self._add(down, data, up=(mine, theirs))

    def exchange(self, mine: End, theirs: End, a: tuple[Peer, End, End], b: tuple[Peer, End, End]) -> None:
        """Flow `a` passes there, and `b` here."""
        for here, there, (_, up, down), (data, other_up, other_down) in ((mine, theirs, a, b), (theirs, mine, b, a)):
            self._add(here, data, up=(up, other_up), down=(down, other_down))
            self._add(other_up, data, down=(there, here))
            self._add(other_down, data, up=(there, here))
