"""One node of the decentralised min-cost flow protocol. It knows only its neighbours.

Flows are built backwards. Each data node terminates as many flows as it can feed. A node with spare capacity requests
the cheapest open flow of the next stage (*Request Flow*) and offers it to the previous stage, with its own cost added,
until the data node takes it. Nodes of one stage improve existing flows: they swap two downstream paths (*Request
Change*), or one takes over a flow (*Request Redirect*). A change that costs Δ more is accepted with probability
exp(-Δ/T) at a falling T (simulated annealing). The objective is the larger of the two flows' costs, then their sum.

A change involves up to four nodes and uses a two-phase commit, so flows stay complete. If a node fails during a commit,
links may disagree: both ends of a link confirm it after every change, and drop it if the other end does not know it. A
broken flow is repaired, or released up to its data node.

Source: Blagoev et al., "Go With The Flow", arXiv 2509.21221. The messages and the commit protocol are Shoal's own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from shoal.core.world import Peer
from shoal.systems.gwtf.messages import (
    Do,
    Edit,
    Edits,
    End,
    Gone,
    LinkCost,
    Look,
    Note,
    Offers,
    Other,
    Place,
    Prepare,
    Seen,
    Take,
    Taken,
    Vote,
)

PATIENCE = 4
"""Rounds for which a flow without a downstream end is kept before it is released."""
SHOWN = 8
"""Flows that a reply to `Look` offers for a swap."""
LOOKS = 0.25
"""Fraction of its flows that a node tries to improve per round. With all of them, most transactions would conflict."""
CROWDED = 0.25
"""Relative extra cost of an edge for each other flow on it. With 0, a step over ten nodes takes a quarter longer."""
TINY = 1e-12


@dataclass(slots=True)
class Hop:
    """A flow at one node. `head` is its cost from the data node to here, `tail` from here back to the data node.

    `lock` is the node that alone may change it at the moment.
    """

    data: Peer
    up: End | None = None
    down: End | None = None
    head: float = 0.0
    tail: float = 0.0
    lock: Place | None = None
    turn: int = 0  # version of its ends; messages about an older link are ignored
    waited: int = 0
    news: bool = True  # the neighbours need an update

    def link(self, up: End | None, down: End | None) -> None:
        """Set new ends. The costs are updated when the neighbours report them."""
        self.head = self.head if up else 0.0
        self.up = up
        self.down = down
        self.turn += 1
        self.news = True


@dataclass(slots=True)
class _Deal:
    """A transaction that this node has proposed: its edits, and the nodes that have not voted yet."""

    edits: Mapping[Place, Sequence[Edit]]
    waiting: set[Place]
    good: bool = True


@dataclass(slots=True)
class Around:
    """A node's neighbours: the previous and the next stage with their edge costs, and its own stage (`beside`)."""

    before: dict[Place, float] = field(default_factory=dict)
    beside: set[Place] = field(default_factory=set)
    after: dict[Place, float] = field(default_factory=dict)


class Router:
    """The owner calls `hear` for every message (in order per sender), `act` once per round, and `lose` and `meet`
    when neighbours leave and join. It sends the messages in `out`.

    Args:
        last: number of the last stage, where flows end.
        capacity: flows that may pass here at a time.
        uniform: draws from [0, 1).
    """

    def __init__(self, me: Place, *, last: int, capacity: int, around: Around, uniform: Callable[[], float]) -> None:
        self.me = me
        self._last = last
        self.capacity = capacity
        self.around = around
        self._uniform = uniform
        self.hops: dict[int, Hop] = {}
        self.out: list[tuple[Place, Note]] = []
        self._offers: dict[Place, dict[int, tuple[Peer, float]]] = {}
        self._advertised: tuple[tuple[int, Peer, float], ...] = ()
        self._deals: dict[int, _Deal] = {}
        self._promised: dict[tuple[Place, int], Sequence[Edit]] = {}
        self._deferred: list[tuple[Place, Note]] = []  # about flows that are locked
        self._count = 0
        self._temperature = 0.0
        if me[1] == last:
            self.hops = {self._number(): Hop(me[0]) for _ in range(capacity)}

    def act(self, temperature: float | None) -> None:
        """One round: repair, extend, improve and report flows. With None for `temperature`, propose no changes."""
        self._repair()
        self._extend()
        if temperature is not None and 0 < self.me[1] < self._last and self.around.beside:
            beside = sorted(self.around.beside)
            for number, hop in self.hops.items():
                if self._uniform() < LOOKS and hop.lock is None and hop.up is not None and hop.down is not None:
                    neighbour = beside[int(self._uniform() * len(beside))]
                    self.out.append((neighbour, Look(number, hop.data, hop.up, hop.down)))
        self._temperature = temperature or 0.0
        self._advertise()

    def meet(self, place: Place, cost: float) -> None:
        """Add a neighbour whose edge has this cost."""
        if place[1] == self.me[1]:
            self.around.beside.add(place)
        elif place[1] < self.me[1]:
            self.around.before[place] = cost
            self.out.append((place, Offers(self._advertised)))
        else:
            self.around.after[place] = cost

    def lose(self, place: Place) -> None:
        """Remove a failed neighbour."""
        self.around.before.pop(place, None)
        self.around.after.pop(place, None)
        self.around.beside.discard(place)
        self._offers.pop(place, None)
        for number, deal in list(self._deals.items()):
            deal.good &= place not in deal.edits
            self._count_vote(place, number, yes=False)
        for proposer, number in [key for key in self._promised if key[0] == place]:
            self._do(proposer, number, yes=False)
        for number, hop in list(self.hops.items()):
            if hop.lock == place:
                self._not_taken(number, hop)
            if place in (hop.up and hop.up[0], hop.down and hop.down[0]):
                hop.link(*(None if end is None or end[0] == place else end for end in (hop.up, hop.down)))
        self._handle_deferred()

    def hear(self, source: Place, note: Note) -> None:
        match note:
            case Offers():
                self._offers[source] = {number: (data, cost) for number, data, cost in note.open}
            case Take():
                self._give(source, note)
            case Taken():
                self._took(source, note)
            case LinkCost() | Gone():
                hop = self.hops.get(note.hop)
                if hop is not None and hop.lock is not None:
                    self._deferred.append((source, note))
                elif isinstance(note, LinkCost):
                    self._linked(source, note, hop)
                elif hop is not None:
                    self._parted(source, note, hop)
            case Look():
                self._show(source, note)
            case Seen():
                self._choose(source, note)
            case Prepare():
                self._vote(source, note)
            case Vote():
                self._count_vote(source, note.deal, yes=note.yes)
            case Do():
                self._do(source, note.deal, yes=note.yes)

    # ---------------------------------------------------------------------------------------------- Request Flow

    def _repair(self) -> None:
        """Reconnect flows without a downstream end, or drop them if they have no upstream or have waited too long."""
        if self.me[1] == self._last:
            return
        for number, hop in list(self.hops.items()):
            if hop.down is not None or hop.lock is not None:
                continue
            offer = self._cheapest(hop.data) if hop.up is not None or self.me[1] == 0 else None
            if offer is not None:
                self._request_flow(number, hop, *offer)
            elif hop.up is None or hop.waited >= PATIENCE:
                self._drop(number)
            else:
                hop.waited += 1

    def _extend(self) -> None:
        """Request the cheapest open flows of the next stage, up to this node's capacity."""
        if self.me[1] == self._last:
            return
        while len(self.hops) < self.capacity:
            offer = self._cheapest(self.me[0] if self.me[1] == 0 else None)
            if offer is None:
                return
            data = self._offers[offer[0]][offer[1]][0]
            number = self._number()
            hop = Hop(data)
            self.hops[number] = hop
            self._request_flow(number, hop, *offer)

    def _cheapest(self, data: Peer | None) -> tuple[Place, int] | None:
        """The node and number of the cheapest offer for the data node `data`; None means any data node."""
        best = math.inf
        offer = None
        for place, offers in self._offers.items():
            edge_cost = self.around.after.get(place, math.inf)
            for number, (data_node, cost) in offers.items():
                if edge_cost + cost < best and data in (None, data_node):
                    best = edge_cost + cost
                    offer = (place, number)
        return offer

    def _request_flow(self, number: int, hop: Hop, place: Place, offered_hop: int) -> None:
        del self._offers[place][offered_hop]
        hop.lock = place
        self.out.append((place, Take(number, offered_hop)))

    def _give(self, source: Place, note: Take) -> None:
        hop = self.hops.get(note.hop)
        good = hop is not None and hop.up is None and hop.lock is None and (hop.down or self.me[1] == self._last)
        if hop is not None and good:
            hop.link((source, note.requester_hop), hop.down)
            self.out.append((source, Taken(note.requester_hop, note.hop, hop.tail)))
        else:
            self.out.append((source, Taken(note.requester_hop, note.hop, None)))

    def _took(self, source: Place, note: Taken) -> None:
        hop = self.hops.get(note.requester_hop)
        if hop is None or hop.lock != source:
            return
        if note.cost is None:
            self._not_taken(note.requester_hop, hop)
        else:
            hop.link(hop.up, (source, note.hop))
            hop.lock = None
            hop.waited = 0
            hop.tail = self.around.after.get(source, 0.0) + note.cost
        self._handle_deferred()

    def _not_taken(self, number: int, hop: Hop) -> None:
        hop.lock = None
        if hop.up is None and hop.down is None:
            del self.hops[number]

    # ---------------------------------------------------------------------------------------------------- links

    def _advertise(self) -> None:
        """Report changed flows to both their ends, and open flows to the previous stage."""
        for number, hop in self.hops.items():
            if hop.news and hop.lock is None:
                hop.news = False
                for end, cost in ((hop.up, hop.tail), (hop.down, hop.head)):
                    if end is not None:
                        self.out.append((end[0], LinkCost(end[1], number, hop.turn, cost)))
        is_open = tuple(
            (number, hop.data, hop.tail)
            for number, hop in self.hops.items()
            if hop.up is None and hop.lock is None and (hop.down is not None or self.me[1] == self._last)
        )
        if self.me[1] > 0 and is_open != self._advertised:
            self._advertised = is_open
            self.out += [(place, Offers(is_open)) for place in sorted(self.around.before)]

    def _linked(self, source: Place, note: LinkCost, hop: Hop | None) -> None:
        if hop is not None and hop.down == (source, note.sender_hop):
            tail = self.around.after.get(source, 0.0) + note.cost
            hop.news |= abs(tail - hop.tail) > TINY
            hop.tail = tail
        elif hop is not None and hop.up == (source, note.sender_hop):
            head = self.around.before.get(source, 0.0) + note.cost
            hop.news |= abs(head - hop.head) > TINY
            hop.head = head
        else:
            self.out.append((source, Gone(note.sender_hop, note.hop, note.turn)))

    def _parted(self, source: Place, note: Gone, hop: Hop) -> None:
        if note.turn not in (None, hop.turn):
            return
        if hop.up == (source, note.sender_hop):
            hop.link(None, hop.down)
        elif hop.down == (source, note.sender_hop):
            hop.link(hop.up, None)

    def _drop(self, number: int) -> None:
        hop = self.hops.pop(number)
        for end in (hop.up, hop.down):
            if end is not None:
                self.out.append((end[0], Gone(end[1], number, None)))

    # ----------------------------------------------------------------------------- Request Change, Request Redirect

    def _show(self, source: Place, note: Look) -> None:
        """Reply to `Look` with the alternatives that this node can offer."""
        before, after = self._edge_costs(note.up, note.down)
        if math.isinf(before + after):
            return
        others = [
            Other(number, hop.data, hop.up, hop.down, hop.head, hop.tail, *self._edge_costs(hop.up, hop.down, number))
            for number, hop in self.hops.items()
            if hop.lock is None and hop.up is not None and hop.down is not None
        ]
        is_room = len(self.hops) < self.capacity or self._idle() is not None
        room = self._number() if is_room else None
        if is_room or others:
            self.out.append((source, Seen(note.hop, before, after, room, tuple(others[:SHOWN]))))

    def _edge_costs(self, up: End, down: End, number: int = 0) -> tuple[float, float]:
        """The costs of the edges from `up` and to `down`, raised for each flow other than `number` that uses them."""
        before = self.around.before.get(up[0], math.inf)
        after = self.around.after.get(down[0], math.inf)
        others = [hop for n, hop in self.hops.items() if n != number]
        crowds = (
            sum(hop.up is not None and hop.up[0] == up[0] for hop in others),
            sum(hop.down is not None and hop.down[0] == down[0] for hop in others),
        )
        return before * (1 + CROWDED * crowds[0]), after * (1 + CROWDED * crowds[1])

    def _idle(self) -> int | None:
        """A flow without an upstream end, which may be dropped to free capacity."""
        free = (number for number, hop in self.hops.items() if hop.up is None and hop.lock is None)
        return None if self.me[1] == self._last else next(free, None)

    def _choose(self, source: Place, note: Seen) -> None:
        """Propose the best alternative that `source` has offered, if annealing accepts it."""
        hop = self.hops.get(note.hop)
        if hop is None or hop.lock is not None or hop.up is None or hop.down is None:
            return
        up = hop.up
        down = hop.down
        before, after = self._edge_costs(up, down, note.hop)
        cost = hop.head + hop.tail
        options: list[tuple[float, Other | None, bool]] = []
        if note.room is not None:
            options.append((note.before + note.after - before - after, None, True))
        for other in note.others:
            old = cost, other.head + other.tail
            other_before, other_after = self._edge_costs(other.up, other.down)
            if other.data == hop.data and other.down[0] != down[0]:
                new = hop.head + other_after + other.tail - other.after, other.head + note.after + hop.tail - after
                options.append((_worse(old, new), other, False))
            if other.up[0] != up[0] or other.data != hop.data:
                new = (
                    cost - before - after + note.before + note.after,
                    old[1] - other.before - other.after + other_before + other_after,
                )
                options.append((_worse(old, new), other, True))
        if not options:
            return
        worse, other, whole = min(options, key=lambda option: option[0])
        if not (worse < -TINY or (worse > TINY and self._uniform() < math.exp(-worse / max(self._temperature, TINY)))):
            return
        me = (self.me, note.hop)
        edits = Edits()
        if other is None:
            assert note.room is not None
            edits.move(me, (source, note.room), hop.data, up, down)
        elif whole:
            edits.exchange(me, (source, other.hop), (hop.data, up, down), (other.data, other.up, other.down))
        else:
            edits.swap(me, (source, other.hop), hop.data, down, other.down)
        self._propose(edits.at)

    def _propose(self, edits: Mapping[Place, Sequence[Edit]]) -> None:
        number = self._number()
        others = set(edits) - {self.me}
        self._deals[number] = _Deal(edits, others)
        for edit in edits[self.me]:
            self.hops[edit.hop].lock = self.me
        self.out += [(place, Prepare(number, tuple(edits[place]))) for place in sorted(others)]

    def _vote(self, source: Place, note: Prepare) -> None:
        """Vote on a transaction, and lock its flows if the vote is yes."""
        good = all(self._can_apply(edit) for edit in note.edits)
        if good:
            self._promised[source, note.deal] = note.edits
            for edit in note.edits:
                self.hops.setdefault(edit.hop, Hop(edit.data)).lock = source
        self.out.append((source, Vote(note.deal, good)))

    def _can_apply(self, edit: Edit) -> bool:
        hop = self.hops.get(edit.hop)
        if edit.makes:
            idle = self._idle() if len(self.hops) >= self.capacity else None
            if idle is not None:
                self._drop(idle)
            return hop is None and len(self.hops) < self.capacity
        if hop is None or hop.lock is not None:
            return False
        return (edit.up is None or edit.up[0] == hop.up) and (edit.down is None or edit.down[0] == hop.down)

    def _count_vote(self, source: Place, number: int, *, yes: bool) -> None:
        deal = self._deals.get(number)
        if deal is None or source not in deal.waiting:
            return
        deal.waiting.discard(source)
        deal.good &= yes
        if deal.waiting:
            return
        del self._deals[number]
        self.out += [(place, Do(number, deal.good)) for place in sorted(deal.edits) if place != self.me]
        self._change(deal.edits[self.me], yes=deal.good)

    def _do(self, source: Place, number: int, *, yes: bool) -> None:
        self._change(self._promised.pop((source, number), ()), yes=yes)

    def _change(self, edits: Iterable[Edit], *, yes: bool) -> None:
        """Commit or abort the local edits of a transaction. The neighbours report the new costs later."""
        for edit in edits:
            hop = self.hops[edit.hop]
            hop.lock = None
            hop.news = True
            if (edit.makes and not yes) or (edit.drops and yes):
                del self.hops[edit.hop]
            elif yes:
                up = edit.up[1] if edit.up else hop.up
                down = edit.down[1] if edit.down else hop.down
                hop.data = edit.data
                hop.link(
                    up if up and up[0] in self.around.before else None,
                    down if down and down[0] in self.around.after else None,
                )
        self._handle_deferred()

    # ----------------------------------------------------------------------------------------------------- other

    def _handle_deferred(self) -> None:
        """Handle the messages that were deferred by a lock."""
        deferred = self._deferred
        self._deferred = []
        for source, note in deferred:
            self.hear(source, note)

    def _number(self) -> int:
        self._count += 1
        return self._count


def _worse(old: tuple[float, float], new: tuple[float, float]) -> float:
    """The increase in the larger of two flows' costs or, if that is unchanged, in their sum."""
    dearer = max(new) - max(old)
    return dearer if abs(dearer) > TINY else sum(new) - sum(old)
