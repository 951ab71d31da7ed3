"""The messages of the flow protocol, the edits that they carry, and their JSON encoding."""

from __future__ import annotations

from typing import Any, NamedTuple

from shoal.core.world import Peer

Place = tuple[Peer, int]
"""A node of the flow graph: a peer in a stage. A data node has two; flows begin at its first and end at its last."""
End = tuple[Place, int]
"""One end of a link between two nodes: a node, and its local number for the flow."""


class Offers(NamedTuple):
    """Advertises to the previous stage the flows that reach their data node but have no upstream yet: (number, data
    node, downstream cost)."""

    open: tuple[tuple[int, Peer, float], ...]


class Take(NamedTuple):
    """Request Flow: continue the sender's flow `requester_hop` through the receiver's `hop`."""

    requester_hop: int
    hop: int


class Taken(NamedTuple):
    """The reply to `Take`. `cost` is the downstream cost; None refuses."""

    requester_hop: int
    hop: int
    cost: float | None


class LinkCost(NamedTuple):
    """The flow `sender_hop` is linked with the receiver's `hop`, and has this `cost` on the sender's side.

    `turn` is the flow's version: how often its ends have changed.
    """

    hop: int
    sender_hop: int
    turn: int
    cost: float


class Gone(NamedTuple):
    """`sender_hop` is not linked with `hop`, as the receiver claimed at version `turn`. None: it was dropped."""

    hop: int
    sender_hop: int
    turn: int | None


class Look(NamedTuple):
    """Request Change or Redirect: asks another node of the stage for alternatives to a flow.

    Args:
        hop: the flow's number at the sender.
        data: its data node.
        up, down: its upstream and downstream ends.
    """

    hop: int
    data: Peer
    up: End
    down: End


class Other(NamedTuple):
    """A flow offered for an exchange: its data node and ends, its total upstream and downstream costs, and the costs
    of its incoming and outgoing edges."""

    hop: int
    data: Peer
    up: End
    down: End
    head: float
    tail: float
    before: float
    after: float


class Seen(NamedTuple):
    """The reply to `Look`.

    Args:
        hop: as in the request.
        before, after: the flow's incoming and outgoing edge costs if it passed through the sender.
        room: the number that it would get there; None if the sender is at capacity.
        others: flows that it could be exchanged with.
    """

    hop: int
    before: float
    after: float
    room: int | None
    others: tuple[Other, ...]


Turn = tuple[End | None, End | None]
"""One end of a flow: its old and its new value."""


class Edit(NamedTuple):
    """A transaction's change at one node: new ends for the flow `hop`, and its data node. None leaves an end as it is.

    If both old ends are None the flow is created; if both new ends are None it is dropped.
    """

    hop: int
    data: Peer
    up: Turn | None
    down: Turn | None

    @property
    def makes(self) -> bool:
        return self.up is not None and self.down is not None and (self.up[0], self.down[0]) == (None, None)

    @property
    def drops(self) -> bool:
        return self.up is not None and self.down is not None and (self.up[1], self.down[1]) == (None, None)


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


class Prepare(NamedTuple):
    """Prepare phase: if the edits are possible, lock their flows until `Do`."""

    deal: int
    edits: tuple[Edit, ...]


class Vote(NamedTuple):
    """The reply to `Prepare`."""

    deal: int
    yes: bool


class Do(NamedTuple):
    """Commit the transaction or, if not `yes`, abort it."""

    deal: int
    yes: bool


Note = Offers | Take | Taken | LinkCost | Gone | Look | Seen | Prepare | Vote | Do
KINDS: dict[str, type[Any]] = {
    "Offers": Offers,
    "Take": Take,
    "Taken": Taken,
    "Tell": LinkCost,
    "Gone": Gone,
    "Look": Look,
    "Seen": Seen,
    "Ask": Prepare,
    "Answer": Vote,
    "Do": Do,
}
"""Name on the wire → message type. The fields follow by position."""
_WIRE_NAMES = {kind: name for name, kind in KINDS.items()}


def written(note: Note) -> list[Any]:
    """Encode a message for JSON."""
    return [_WIRE_NAMES[type(note)], *note]


def read(raw: Any) -> Note:
    """Decode the output of `written`.

    Raises:
        ValueError: it is malformed.
    """
    try:
        name, *fields = raw
        note = KINDS[name](*map(_tuples, fields))
        if isinstance(note, Prepare):
            return Prepare(note.deal, tuple(Edit(*edit) for edit in note.edits))
        if isinstance(note, Seen):
            return note._replace(others=tuple(Other(*other) for other in note.others))
        return note
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError("not a note about flows") from error


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
