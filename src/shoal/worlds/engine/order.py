"""One order for all operations of an engine (Gloo or NCCL), on which its peers agree as they go.

An engine hangs or aborts the process if two peers issue their common operations in different orders or with different
sizes, and asynchronous tasks reach their operations in no fixed order. So the order is agreed first:

1. A peer that reaches an operation sends ``ready`` to the leader (the first peer), with the `Call`, dtype and size.
2. When all its callers are ready, the leader compares the announcements and sends ``go`` to the group.
3. Each peer issues operations in the order of the ``go`` frames, one at a time.

The leader's frames form one FIFO sequence over all groups. The earliest unfinished operation is therefore the next one
of all its participants, and none can deadlock. This needs no knowledge of the plan. Mismatched sizes or dtypes never
reach the engine: the leader names the odd peer.

Leaving is an operation too, so that no peer is left waiting for one that has finished. If the leader leaves, the next
peer takes over. This is a state machine without I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any, Literal, NamedTuple, cast

from shoal.core.world import Key, Peer, Tag
from shoal.errors import FINISHED, BadMessage, PeerError, PeerLost
from shoal.transport import Frame

Operation = Literal["all-reduce", "send", "broadcast", "reduce", "leave"]
Shape = tuple[str, int]
"""Dtype and number of elements."""


class Call(NamedTuple):
    """Identifies an operation.

    Args:
        kind, step, part: as in a `Tag`.
        group: the participants, in the order of their ranks.
        root: the peer that sends, broadcasts, receives the reduction, or leaves.
        mark: the `Members.mark` under which it was called.
    """

    operation: Operation
    kind: str
    step: int
    part: Key
    group: tuple[Peer, ...]
    root: Peer = ""
    mark: int = 0

    @property
    def callers(self) -> tuple[Peer, ...]:
        """The participants that announce it. The others only receive, and are always ready."""
        if self.operation == "all-reduce":
            return self.group
        if self.operation == "reduce":
            return tuple(peer for peer in self.group if peer != self.root)
        return (self.root,)


class SharedOrder:
    """One peer's state in the agreement.

    Args:
        peers: sorted.
        send: sends a frame to another peer, in FIFO order.
        on_go: called with each operation of this peer when it is next; with an error if it will never be issued.
    """

    def __init__(
        self,
        me: Peer,
        peers: Sequence[Peer],
        *,
        send: Callable[[Peer, Frame], None],
        on_go: Callable[[Call, PeerError | None], None],
    ) -> None:
        self._me = me
        self._send = send
        self._on_go = on_go
        self.peers = list(peers)
        """Those that have not left; the first one leads."""
        self._announced: list[tuple[Call, Shape]] = []  # by this peer, and not answered yet
        self._reached: dict[Call, dict[Peer, deque[Shape]]] = {}  # leader only: each peer's announcements, in order
        self._early: list[tuple[Peer, Frame]] = []  # for or from a leader whose predecessor has not left yet
        self._expired: Collection[int] = ()

    def announce(self, call: Call, shape: Shape) -> None:
        """This peer has reached `call`."""
        if (error := self.refusal(call)) is not None:
            self._on_go(call, error)
            return
        self._announced.append((call, shape))
        self._send_to(self.peers[:1], _frame("ready", call, *shape))

    def refusal(self, call: Call) -> PeerLost | None:
        """The error for an operation that needs a peer that has left."""
        left = next((peer for peer in call.group if peer not in self.peers), None)
        return None if left is None else PeerLost(left, call.step, FINISHED)

    def leave(self) -> None:
        self.announce(Call("leave", "leave", 0, (), (self._me,), self._me), ("", 0))

    def expire(self, marks: Collection[int]) -> None:
        """Give up the incomplete operations of these earlier memberships, whose remaining callers will never come."""
        self._expired = marks
        for call in [call for call in self._reached if call.mark in marks]:
            self._give_up(call)

    def take(self, source: Peer, frame: Frame) -> None:
        """Handle a ``ready`` or ``go`` frame."""
        if self._me not in self.peers or source not in self.peers:
            return
        if self.peers[0] != (self._me if frame.purpose == "ready" else source):
            self._early.append((source, frame))
            return
        fields, *details = cast(tuple[Any, ...], frame.tag.part)
        call = Call(*fields)
        if frame.purpose == "ready":
            self._note(call, source, (details[0], details[1]))
        else:
            self._go(call, *details)

    def _note(self, call: Call, source: Peer, shape: Shape) -> None:
        """At the leader: record that `source` has reached `call`, and send ``go`` once all its callers have."""
        if self.refusal(call) is not None:
            return  # `source` learns it from the ``go`` with which that peer left
        callers = call.callers
        reached = self._reached.setdefault(call, {peer: deque() for peer in callers})
        reached[source].append(shape)
        if not all(reached.values()):
            if call.mark in self._expired:
                self._give_up(call)
            return
        shapes = {peer: announced.popleft() for peer, announced in reached.items()}
        if not any(reached.values()):
            del self._reached[call]
        odd = next((peer for peer in callers if shapes[peer] != shapes[callers[0]]), "")
        sizes = [f"{peer!r} has {shapes[peer][1]} elements of {shapes[peer][0]}" for peer in (callers[0], odd) if odd]
        recipients = [*self.peers] if call.operation == "leave" else call.group
        self._send_to(recipients, _frame("go", call, odd, ", ".join(sizes)))

    def _give_up(self, call: Call) -> None:
        """At the leader: answer each announcement of an incomplete `call` with a caller that is missing."""
        reached = self._reached.pop(call)
        missing = next(peer for peer, shapes in reached.items() if not shapes)
        self._send_to([peer for peer, shapes in reached.items() for _ in shapes], _frame("go", call, missing, ""))

    def _go(self, call: Call, odd: Peer, sizes: str) -> None:
        if self._me in call.callers:
            del self._announced[[announced for announced, _ in self._announced].index(call)]
        if call.operation == "leave":
            self._remove(call)
        elif not odd:
            self._on_go(call, None)
        elif not sizes:
            self._on_go(call, PeerLost(odd, call.step, f"has given up {call.kind!r}"))
        else:
            culprit = call.callers[0] if odd == self._me else odd
            self._on_go(call, BadMessage(culprit, call.step, f"{call.kind}{call.part}: cannot be summed, {sizes}"))

    def _remove(self, leaving: Call) -> None:
        """Fail the operations that need the peer that leaves. If it led, announce the others to its successor."""
        led = leaving.root == self.peers[0]
        self.peers.remove(leaving.root)
        self._reached = {call: reached for call, reached in self._reached.items() if leaving.root not in call.group}
        before = self._announced
        self._announced = []
        self._on_go(leaving, None)
        for call, shape in before:
            if led or leaving.root in call.group:
                self.announce(call, shape)
            else:
                self._announced.append((call, shape))
        early = self._early
        self._early = []
        for source, frame in early:
            self.take(source, frame)

    def _send_to(self, to: Sequence[Peer], frame: Frame) -> None:
        for peer in to:
            if peer != self._me:
                self._send(peer, frame)
        for _ in range(to.count(self._me)):
            self.take(self._me, frame)


def _frame(purpose: Literal["ready", "go"], call: Call, *details: str | int) -> Frame:
    return Frame(Tag(call.kind, call.step, (tuple(call), *details)), purpose=purpose)
