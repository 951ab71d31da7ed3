"""Message delivery under partitions: which transfers stall, which are lost, and which resume."""

from __future__ import annotations

import math

import pytest

from shoal.core.world import Members, Message, Tag, only_bytes
from shoal.simulation.virtual.clock import VirtualLoop
from shoal.simulation.virtual.delivery import Address, Delivery, Transfer
from shoal.simulation.virtual.faults import Partition, Sleep
from shoal.utils.trace import Trace
from shoal.worlds.inbox import Inbox
from worlds.clusters import flat

CUT = Partition((("p0000", "p0001"),), at=1.0, seconds=10.0)
"""Two of four from the rest."""


class Office:
    """A post with its addresses and a list of what happened, on a clock that ends when nothing is to come."""

    def __init__(self, latency: float = 0.0) -> None:
        self.loop = VirtualLoop()
        cluster = flat(4, latency=latency)
        self.post = Delivery(self.loop, cluster)
        members = Members(0, cluster.peers)
        self.at = {
            peer: Address(peer, Inbox(self.loop, peer, members, deadline=60.0), Trace(), Sleep([]))
            for peer in cluster.peers
        }

    def send(self, a: int, b: int, megabytes: float, step: int = 0) -> Transfer:
        source = self.at[f"p{a:04d}"]
        target = self.at[f"p{b:04d}"]
        message = Message(source.peer, Tag("x", step), only_bytes(int(megabytes * 1e6)))
        transfer = Transfer(source, target, message, (), self.loop.create_future())
        self.post.send(transfer)
        return transfer

    def until(self, when: float) -> None:
        async def wait() -> None:
            done = self.loop.create_future()
            self.loop.at(when, done.set_result, None)
            await done

        self.loop.run_until_complete(wait())

    def steps(self, peer: int) -> list[int]:
        """Of what has arrived there."""
        return [message.tag.step for message in self.at[f"p{peer:04d}"].inbox.look("x")]


def test_a_transfer_pauses_during_a_partition_and_then_resumes() -> None:
    office = Office(latency=0.25)
    sent = office.send(0, 2, 3.0)  # three seconds, of which one has passed
    inside = office.send(0, 1, 5.0, 1)
    outside = office.send(2, 3, 5.0, 2)
    left = office.send(1, 3, 0.9, 3)  # has left, and has not arrived
    office.until(1.0)
    office.post.divide(CUT)
    empty = office.send(3, 1, 0.0, 4)
    office.until(5.5)
    assert inside.done.done()
    assert outside.done.done()
    assert left.done.done()
    assert office.steps(1) == [1]
    assert office.steps(3) == [3, 2]
    office.until(11.0)
    assert not sent.done.done()
    assert not empty.done.done()
    office.post.unite(CUT)
    office.until(12.999)
    assert office.steps(1) == [1, 4]
    assert not sent.done.done()
    office.until(13.3)
    assert sent.done.done()
    assert office.steps(2) == [0]


def test_messages_held_by_a_partition_are_lost_with_their_connection() -> None:
    office = Office()
    office.post.divide(CUT)
    there = office.send(0, 2, 1.0)
    back = office.send(2, 0, 1.0)
    other = office.send(1, 2, 1.0, 7)
    office.until(5.0)
    assert set(office.post.disconnect(office.at["p0000"], office.at["p0002"])) == {there, back}
    office.post.unite(CUT)
    office.send(0, 2, 1.0, 8)
    office.until(9.0)
    assert office.steps(0) == []
    assert office.steps(2) == [7, 8]
    assert other.done.done()


def test_partitions_may_overlap() -> None:
    office = Office()
    both = CUT, Partition((("p0000",), ("p0002",)), at=2.0, seconds=4.0)
    for partition in both:
        office.post.divide(partition)
    assert office.post.apart("p0000", "p0001")
    office.post.unite(CUT)
    assert office.post.apart("p0000", "p0001")
    assert office.post.apart("p0000", "p0002")
    assert not office.post.apart("p0001", "p0003")
    office.post.unite(both[1])
    assert not office.post.apart("p0000", "p0001")


@pytest.mark.parametrize("groups", [(), ((),), (("a", "b"), ("b",))])
def test_a_partition_names_each_peer_once(groups: tuple[tuple[str, ...], ...]) -> None:
    with pytest.raises(ValueError, match="no peer, or one peer twice"):
        Partition(groups, at=1.0, seconds=math.inf)
