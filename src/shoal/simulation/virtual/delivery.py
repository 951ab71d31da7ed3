"""Messages on their way through the virtual network, from a sender's tensors to the other's inbox."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random

from torch import Tensor

from shoal.cluster import Cluster
from shoal.core.network import NETWORKS, Watcher
from shoal.core.network.jitter import jittered
from shoal.core.world import Message, Peer, Tag
from shoal.errors import Race
from shoal.runtime.worlds.inbox import Inbox
from shoal.runtime.worlds.seeds import derive
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.faults import Delay, FullDisk, Partition, Sleep, Strain
from shoal.utils.trace import Span, Trace


@dataclass(slots=True, eq=False)
class Address:
    """One peer as the post knows it."""

    peer: Peer
    inbox: Inbox
    trace: Trace
    sleep: Sleep
    sent_bytes: int = 0
    received_bytes: int = 0
    last_arrival: float = 0.0  # of what this peer has sent, as far as is known, at peers that are awake
    underway: dict[int, Transfer] = field(default_factory=dict)  # from this peer, last byte not yet gone
    gone: bool = False
    disk: Sequence[FullDisk] = ()  # when nothing can be saved
    take: Callable[[Message], None] = field(init=False)  # what arrives; the inbox, unless a world looks at it first

    def __post_init__(self) -> None:
        self.take = self.inbox.put


@dataclass(slots=True, eq=False)
class Transfer:
    """A message from its first byte's leaving until it is in the inbox. It carries snapshots of what was borrowed."""

    source: Address
    target: Address
    message: Message
    borrowed: tuple[Tensor, ...]
    done: asyncio.Future[None]
    versions: list[int] = field(init=False)  # of what is borrowed, when it was
    start: float = 0.0
    arrived: bool = False
    cut: bool = False
    waits: bool = False  # for an earlier one with the same tag, which must be in the inbox first
    follower: Transfer | None = None

    def __post_init__(self) -> None:
        self.versions = [version(tensor) for tensor in self.borrowed]


def version(tensor: Tensor) -> int:
    """Counts the writes to `tensor` and everything that shares its memory by being a view of one tensor.

    Tensors made in inference mode do not count.
    """
    return 0 if tensor.is_inference() else tensor._version


class Delivery:
    """Carries messages between addresses over the cluster's network, on the loop's clock.

    Messages of one sender with the same tag arrive in the order of sending; others may overtake each other.
    """

    def __init__(
        self,
        loop: VirtualLoop,
        cluster: Cluster,
        delays: Sequence[Delay] = (),
        *,
        network: str = "fluid",
        network_seed: int = 0,
    ) -> None:
        self.network = NETWORKS[network](cluster)
        self._loop, self._delays, self._seed = loop, delays, network_seed
        self._moods: dict[tuple[Peer, Peer], Random] = {}  # of links with jitter
        self._number = 0
        self._ended: dict[int, Callable[[int], None]] = {}  # what to do when a flow ends
        self._transfers: dict[int, Transfer] = {}
        self._latest: dict[tuple[Peer, Peer, Tag], Transfer] = {}  # not yet in the inbox
        self._random: dict[Peer, list[Random]] = {}
        self._partitions: list[Partition] = []  # that last
        self._strains: list[Strain] = []  # likewise; the newest counts
        loop.source = self

    def send(self, transfer: Transfer) -> None:
        """Start `transfer`; its `done` is set when the last byte has left, or fails with `Race` or `PeerLost`."""
        source, target, message = transfer.source, transfer.target, transfer.message
        key = source.peer, target.peer, message.tag
        earlier = self._latest.get(key)
        if earlier is not None:
            earlier.follower = transfer
            transfer.waits = True
        self._latest[key] = transfer
        transfer.start = self._loop.time()
        source.sent_bytes += message.body.nbytes
        number = self.flow(source.peer, target.peer, message.body.nbytes)
        self._transfers[number] = transfer
        source.underway[number] = transfer

    def flow(
        self,
        src: Peer,
        dst: Peer,
        nbytes: float,
        *,
        watcher: Watcher | None = None,
        ended: Callable[[int], None] | None = None,
    ) -> int:
        """Start a bare flow and return its number; `watcher` is told its rates, `ended` that it has ended."""
        self._number += 1
        if ended is not None:
            self._ended[self._number] = ended
        self.network.start(self._number, src, dst, nbytes, self._loop.time(), watcher)
        return self._number

    def break_off(self, flows: Iterable[int]) -> list[Transfer]:
        """End these flows without delivering anything; returns the transfers among them."""
        flows = list(flows)
        self.network.cancel(flows, self._loop.time())
        cut = []
        for number in flows:
            self._ended.pop(number, None)
            transfer = self._transfers.pop(number, None)
            if transfer is not None:
                del transfer.source.underway[number]
                transfer.cut = True
                cut.append(transfer)
                self._arrive(transfer)
        return cut

    def cut_off(self, address: Address) -> list[Transfer]:
        """`address` has died: what it is sending is lost, and what is being sent to it, which is returned."""
        address.gone = True
        self.break_off(address.underway)
        return self.break_off([number for number, transfer in self._transfers.items() if transfer.target is address])

    def divide(self, partition: Partition) -> None:
        """`partition` begins: whatever crosses it waits from now on. What had left before still arrives."""
        self._partitions.append(partition)
        self._limit()

    def unite(self, partition: Partition) -> None:
        """`partition` is over: what has waited goes on, unless its connection ended."""
        self._partitions.remove(partition)
        self._limit()

    def strain(self, strain: Strain) -> None:
        """Its links have other figures from now on."""
        self._strains.append(strain)
        self._limit()

    def ease(self, strain: Strain) -> None:
        """They no longer do."""
        self._strains.remove(strain)
        self._limit()

    def apart(self, one: Peer, other: Peer) -> bool:
        """Is there a partition between these two?"""
        return any(partition.cuts(one, other) for partition in self._partitions)

    def disconnect(self, one: Address, other: Address) -> list[Transfer]:
        """The connection between these two has ended: what they are sending each other is lost, and returned."""
        pairs = (one, other), (other, one)
        return self.break_off([n for a, b in pairs for n, transfer in a.underway.items() if transfer.target is b])

    def _limit(self) -> None:
        def most(src: Peer, dst: Peer) -> float:
            if self.apart(src, dst):
                return 0.0
            strain = self._strain_on(src, dst)
            return (
                math.inf if strain is None else strain.most(self._mean_latency(src, dst) + self._mean_latency(dst, src))
            )

        self.network.limit(most if self._partitions or self._strains else None, self._loop.time())

    def _strain_on(self, src: Peer, dst: Peer) -> Strain | None:
        return next((strain for strain in reversed(self._strains) if (src, dst) in strain.links), None)

    def _mean_latency(self, src: Peer, dst: Peer) -> float:
        strain = self._strain_on(src, dst)
        return self.network.latency(src, dst) if strain is None or strain.latency is None else strain.latency

    # What the loop asks of a source of events.

    def next_time(self) -> float:
        return self.network.next_completion(self._loop.due)

    def happen(self, now: float) -> None:
        for number in self.network.advance(now):
            transfer = self._transfers.pop(number, None)
            if transfer is not None:
                del transfer.source.underway[number]
                self._left(transfer, now)
            elif number in self._ended:
                self._ended.pop(number)(number)

    # ---------------------------------------------------------------------------------------------- transfers

    def _left(self, transfer: Transfer, now: float) -> None:
        """The last byte has left: the sender may write again, and the message arrives after the latency."""
        source, target, message = transfer.source, transfer.target, transfer.message
        tag, nbytes = message.tag, message.body.nbytes
        args = {"to": target.peer, "bytes": nbytes, **tag.told}
        source.trace.span(Span(source.peer, "send", tag.kind, transfer.start, now, args))
        if [version(tensor) for tensor in transfer.borrowed] != transfer.versions:
            tell(transfer.done, error=_race(transfer, now))
        transfer.borrowed = ()
        awake = source.sleep.awake(now)
        if awake > now:
            self._loop.at(awake, tell, transfer.done)
        else:
            tell(transfer.done)
        arrival = now + self._latency(source.peer, target.peer) + self._extra(source.peer)
        source.last_arrival = max(source.last_arrival, arrival)
        arrival = target.sleep.awake(arrival)
        if arrival > now:
            self._loop.at(arrival, self._arrive, transfer)
        else:
            self._arrive(transfer)

    def _latency(self, src: Peer, dst: Peer) -> float:
        """Of the next message on this way."""
        latency, jitter = self.network.latency(src, dst), self.network.jitter(src, dst)
        if self._strains and (strain := self._strain_on(src, dst)) is not None:
            latency = self._mean_latency(src, dst)
            jitter = jitter if strain.jitter is None else strain.jitter
        if not jitter:
            return latency
        if (src, dst) not in self._moods:
            self._moods[src, dst] = Random(derive(self._seed, "jitter of links", src, dst))
        return jittered(latency, jitter, self._moods[src, dst].gauss(0.0, 1.0))

    def _extra(self, peer: Peer) -> float:
        """Seconds by which the planned delays hold up the next message of `peer`."""
        if not self._delays:
            return 0.0
        if peer not in self._random:
            self._random[peer] = [Random(derive(delay.seed, "delay", peer)) for delay in self._delays]
        return sum(r.uniform(0.0, d.seconds) for r, d in zip(self._random[peer], self._delays, strict=True))

    def _arrive(self, transfer: Transfer) -> None:
        """Put `transfer`, and those that wait behind it, into the inbox, unless it must wait itself."""
        transfer.arrived = True
        following: Transfer | None = transfer
        while following is not None and following.arrived and not following.waits:
            source, target, message = following.source, following.target, following.message
            key = source.peer, target.peer, message.tag
            if self._latest[key] is following:
                del self._latest[key]
            if not following.cut and not target.gone and target.inbox.lost(source.peer) is None:
                target.received_bytes += message.body.nbytes
                target.take(message)
            following = following.follower
            if following is not None:
                following.waits = False


def _race(transfer: Transfer, now: float) -> Race:
    tag, source, target = transfer.message.tag, transfer.source.peer, transfer.target.peer
    what, when = f"{tag.kind!r} {tag.part} of step {tag.step}", f"from {transfer.start:.6f} s to {now:.6f} s"
    return Race(
        f"{source!r} wrote to a tensor while it was being sent to {target!r} as {what} ({when}): "
        "await the send before writing"
    )
