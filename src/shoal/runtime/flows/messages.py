"""What places say to each other about flows, and how it crosses the wire."""

from __future__ import annotations

from typing import Any, NamedTuple

from shoal.core.world import Peer

Place = tuple[Peer, int]
"""A peer in a stage. A data node has two: flows begin at its first and end at its last."""
End = tuple[Place, int]
"""One end of a link between two places: a place, and the number that it gives to the flow."""


class Offers(NamedTuple):
    """These flows lead from here to their data nodes, and nobody sends anything into them yet: (number, data node,
    cost from here on). To the stage before."""

    open: tuple[tuple[int, Peer, float], ...]


class Take(NamedTuple):
    """Request Flow: let my flow `mine` go on through your `hop`."""

    mine: int
    hop: int


class Taken(NamedTuple):
    """The answer. `cost` is from here on; None: no."""

    mine: int
    hop: int
    cost: float | None


class Tell(NamedTuple):
    """My flow `mine` is linked with your `hop`, and costs so much on my side of the link.

    `turn` counts how often its ends have changed.
    """

    hop: int
    mine: int
    turn: int
    cost: float


class Gone(NamedTuple):
    """My flow `mine` is not linked with your `hop`, as you told me at your `turn`; None: `mine` is over."""

    hop: int
    mine: int
    turn: int | None


class Look(NamedTuple):
    """Request Change or Redirect, to another place of the stage: have you anything better for my flow?

    Args:
        hop: its number here.
        data: its data node.
        up, down: where it comes from and goes to.
    """

    hop: int
    data: Peer
    up: End
    down: End


class Other(NamedTuple):
    """A flow that is shown for a change: its data node and ends, its costs before and behind this place, and those of
    the ways to and from its neighbours."""

    hop: int
    data: Peer
    up: End
    down: End
    head: float
    tail: float
    before: float
    after: float


class Seen(NamedTuple):
    """The answer to `Look`.

    Args:
        hop: as it was asked.
        before, after: what the ways of the flow would cost if it passed here.
        room: the number that it would get; None: there is no room.
        others: what it could change with.
    """

    hop: int
    before: float
    after: float
    room: int | None
    others: tuple[Other, ...]


Turn = tuple[End | None, End | None]
"""One end of a flow: what it was, and what it is to be."""


class Edit(NamedTuple):
    """What a deal changes at one place: the ends of the flow `hop`, which is then one of `data`. None: that end stays.

    A flow both of whose ends were nothing is new; one both of whose ends are to be nothing is dropped.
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


class Ask(NamedTuple):
    """Can this be changed? Then leave it as it is until I say `Do`."""

    deal: int
    edits: tuple[Edit, ...]


class Answer(NamedTuple):
    deal: int
    yes: bool


class Do(NamedTuple):
    """Change it now; or, if not `yes`, forget it."""

    deal: int
    yes: bool


Note = Offers | Take | Taken | Tell | Gone | Look | Seen | Ask | Answer | Do
KINDS: dict[str, type[Any]] = {
    kind.__name__: kind for kind in (Offers, Take, Taken, Tell, Gone, Look, Seen, Ask, Answer, Do)
}


def written(note: Note) -> list[Any]:
    """As JSON can hold it."""
    return [type(note).__name__, *note]


def read(raw: Any) -> Note:
    """What `written` was given.

    Raises:
        ValueError: it is none.
    """
    try:
        name, *fields = raw
        note = KINDS[name](*map(_tuples, fields))
        if isinstance(note, Ask):
            return Ask(note.deal, tuple(Edit(*edit) for edit in note.edits))
        if isinstance(note, Seen):
            return note._replace(others=tuple(Other(*other) for other in note.others))
        return note
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError("not a note about flows") from error


def _tuples(value: Any) -> Any:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
