"""The agreed order of an engine's operations, under random schedules and without processes."""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import combinations, permutations
from random import Random

import pytest

from shoal.errors import PeerError, PeerLost
from shoal.transport import Frame
from shoal.worlds.engine.order import Call, SharedOrder
from soak import some

PEERS = ("a", "b", "c", "d")
SHAPE = ("float32", 4)


class Network:
    """A `SharedOrder` for each peer, with FIFO connections that deliver in a random interleaving."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.queues = {pair: deque[Frame]() for pair in permutations(PEERS, 2)}
        self.issued: dict[str, list[Call]] = {peer: [] for peer in PEERS}
        self.refused: dict[str, dict[Call, PeerError]] = {peer: {} for peer in PEERS}
        self.orders = {
            peer: SharedOrder(peer, PEERS, send=partial(self._send, peer), on_go=partial(self._go, peer))
            for peer in PEERS
        }

    def _send(self, source: str, to: str, frame: Frame) -> None:
        self.queues[source, to].append(frame)

    def _go(self, peer: str, call: Call, error: PeerError | None) -> None:
        if error is None:
            self.issued[peer].append(call)
        else:
            self.refused[peer][call] = error

    def deliver(self, most: int = 10**6) -> None:
        for _ in range(most):
            if not (busy := [pair for pair, queue in self.queues.items() if queue]):
                return
            source, to = self.random.choice(busy)
            self.orders[to].take(source, self.queues[source, to].popleft())


@pytest.mark.parametrize("seed", some(range(1000), 20))
def test_all_participants_issue_an_operation_in_one_order_or_none_does(seed: int) -> None:
    """Peers leave, the leader among them, while the others are still announcing."""
    network = Network(seed)
    random = network.random
    calls = []
    for n in range(20):
        operation = random.choice(("all-reduce", "send", "broadcast", "reduce"))
        group = tuple(sorted(random.sample(PEERS, 2 if operation == "send" else random.randint(2, 4))))
        calls.append(Call(operation, "x", 0, (n,), group, random.choice(group)))
    leavers = random.sample(PEERS, random.randint(0, 3))
    events = [(peer, call) for call in calls for peer in call.callers] + [(peer, None) for peer in leavers]
    random.shuffle(events)
    for peer, call in events:
        network.orders[peer].leave() if call is None else network.orders[peer].announce(call, SHAPE)
        network.deliver(random.randrange(3))
    network.deliver()

    for call in calls:
        issuers = {peer for peer in PEERS if call in network.issued[peer]}
        if issuers or {*call.group}.isdisjoint(leavers):
            assert issuers == {*call.group}
        else:
            assert all(network.refused[peer][call].peer in leavers for peer in call.callers)
    for one, other in combinations(network.issued.values(), 2):
        assert [call for call in one if call in other] == [call for call in other if call in one]
    assert all(network.issued[peer][-1].operation == "leave" for peer in leavers)


def test_an_interrupted_reduction_does_not_match_its_repetition() -> None:
    network = Network(0)
    old, new = (Call("reduce", "x", 3, (), ("a", "b", "c"), "a", mark) for mark in (1, 2))
    network.orders["b"].announce(old, SHAPE)
    network.orders["c"].announce(new, SHAPE)
    network.deliver()
    network.orders["a"].expire({1})
    network.deliver()
    assert not any(network.issued.values()) and isinstance(network.refused["b"][old], PeerLost)

    network.orders["b"].announce(new, SHAPE)
    network.deliver()
    assert [network.issued[peer] for peer in PEERS] == [[new], [new], [new], []]
