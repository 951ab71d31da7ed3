"""Message delivery over the simulated network, from the sender's tensors to the receiver's inbox."""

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
from shoal.devices.torch_private import tensor_version
from shoal.errors import Race
from shoal.simulation.virtual.clock import VirtualLoop, tell
from shoal.simulation.virtual.faults import Delay, FullDisk, Partition, Sleep, Strain
from shoal.utils.trace import Span, Trace
from shoal.worlds.inbox import Inbox
from shoal.worlds.seeds import derive


@dataclass(slots=True, eq=False)
class Address:
    """One peer's network endpoint and traffic counters."""

    peer: Peer
    inbox: Inbox
    trace: Trace
    sleep: Sleep
    sent_bytes: int = 0
    received_bytes: int = 0
    last_arrival: float = 0.0  # latest known arrival time of its messages, ignoring frozen receivers
    underway: dict[int, Transfer] = field(default_factory=dict)  # outgoing transfers whose last byte has not left
    gone: bool = False
    disk: Sequence[FullDisk] = ()  # periods in which saving fails
    take: Callable[[Message], None] = field(init=False)  # receives messages: the inbox, unless a world filters them

    def __post_init__(self) -> None:
        self.take = self.inbox.put


@dataclass(slots=True, eq=False)
class Transfer:
    """A message from its first byte until it is in the inbox. It carries snapshots of the `borrowed` tensors."""

    source: Address
    target: Address
    message: Message
    borrowed: tuple[Tensor, ...]
    done: asyncio.Future[None]
    versions: list[int] = field(init=False)  # of the borrowed tensors at the start
    wire_bytes: int | None = None  # if it takes more of its links than its message counts
    start: float = 0.0
    arrived: bool = False
    cut: bool = False
    waits: bool = False  # for an earlier one with the same tag, which must be in the inbox first
    follower: Transfer | None = None

    def __post_init__(self) -> None:
        self.versions = [version(tensor) for tensor in self.borrowed]


def version(tensor: Tensor) -> int:
    """The write counter of `tensor`, which all views of one tensor share.

    Tensors made in inference mode have no counter.
    """
    return 0 if tensor.is_inference() else tensor_version(tensor)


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
        self._jitter_rngs: dict[tuple[Peer, Peer], Random] = {}  # of links with jitter
        self._number = 0
        self._ended: dict[int, Callable[[int], None]] = {}  # what to do when a flow ends
        self._transfers: dict[int, Transfer] = {}
        self._latest: dict[tuple[Peer, Peer, Tag], Transfer] = {}  # not yet in the inbox
        self._random: dict[Peer, list[Random]] = {}
        self._partitions: list[Partition] = []  # active ones
        self._strains: list[Strain] = []  # active ones; the newest takes precedence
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
        number = self.flow(source.peer, target.peer, transfer.wire_bytes or message.body.nbytes)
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
        """Start a flow without a message and return its number. `watcher` gets its rates, `ended` its completion."""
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

    def withdraw(self, transfer: Transfer) -> None:
        """Drop `transfer` if a real connection would still have it in its queue, behind an earlier one."""
        numbers = [number for number, each in transfer.source.underway.items() if each.target is transfer.target]
        self.break_off(number for number in numbers[1:] if self._transfers[number] is transfer)

    def cut_off(self, address: Address) -> list[Transfer]:
        """Drop all transfers from and to the crashed `address`, and return the incoming ones."""
        address.gone = True
        self.break_off(address.underway)
        return self.break_off([number for number, transfer in self._transfers.items() if transfer.target is address])

    def divide(self, partition: Partition) -> None:
        """Start `partition`: transfers across it stall. Bytes that have already left still arrive."""
        self._partitions.append(partition)
        self._limit()

    def unite(self, partition: Partition) -> None:
        """End `partition`: stalled transfers resume, unless their connection has ended."""
        self._partitions.remove(partition)
        self._limit()

    def strain(self, strain: Strain) -> None:
        """Start a link degradation."""
        self._strains.append(strain)
        self._limit()

    def ease(self, strain: Strain) -> None:
        """End a link degradation."""
        self._strains.remove(strain)
        self._limit()

    def apart(self, one: Peer, other: Peer) -> bool:
        """Whether a partition separates the two peers."""
        return any(partition.cuts(one, other) for partition in self._partitions)

    def disconnect(self, one: Address, other: Address) -> list[Transfer]:
        """Drop the transfers between two peers whose connection has ended, and return them."""
        pairs = (one, other), (other, one)
        return self.break_off([n for a, b in pairs for n, transfer in a.underway.items() if transfer.target is b])

    def _limit(self) -> None:
        def most(src: Peer, dst: Peer) -> float:
            if self.apart(src, dst):
                return 0.0
            strain = self.strain_on(src, dst)
            return (
                math.inf if strain is None else strain.most(self._mean_latency(src, dst) + self._mean_latency(dst, src))
            )

        self.network.limit(most if self._partitions or self._strains else None, self._loop.time())

    def strain_on(self, src: Peer, dst: Peer) -> Strain | None:
        """The degradation that is in force on a link, if any."""
        return next((strain for strain in reversed(self._strains) if (src, dst) in strain.links), None)

    def _mean_latency(self, src: Peer, dst: Peer) -> float:
        strain = self.strain_on(src, dst)
        return self.network.latency(src, dst) if strain is None or strain.latency is None else strain.latency

    # The `Source` protocol of the loop.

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
        args = {"to": target.peer, "bytes": nbytes, **tag.span_arguments}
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
        """The latency of the next message on this link, with jitter."""
        latency, jitter = self.network.latency(src, dst), self.network.jitter(src, dst)
        if self._strains and (strain := self.strain_on(src, dst)) is not None:
            latency = self._mean_latency(src, dst)
            jitter = jitter if strain.jitter is None else strain.jitter
        if not jitter:
            return latency
        if (src, dst) not in self._jitter_rngs:
            self._jitter_rngs[src, dst] = Random(derive(self._seed, "jitter of links", src, dst))
        return jittered(latency, jitter, self._jitter_rngs[src, dst].gauss(0.0, 1.0))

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
