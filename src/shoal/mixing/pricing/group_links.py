"""A group that takes steps together, and the time that its links need for each pattern of exchange."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from shoal.compress import parse
from shoal.core.network.measured import LinkTable, MeasuredLinks
from shoal.core.plan import BlockSpec
from shoal.core.state.layout import DTYPES, gradient_dtype
from shoal.core.world import Peer
from shoal.mixing.deltas.orthogonalisation import flops_per_element

ALIKE = 1.3
"""Links within this factor of the median count as equal, so that noise changes no chunk."""
LARGEST_CHUNK = 16
"""The relative size of the largest chunk, which sets how finely sizes are rounded."""


class Sizes:
    """The bytes of the buckets `blocks` under each codec."""

    def __init__(self, blocks: Sequence[BlockSpec]) -> None:
        self.blocks = blocks
        self.numel = sum(piece.numel for spec in blocks for piece in spec.slices)
        self.update_flops = sum(spec.update_flops for spec in blocks)
        self._known: dict[str, list[int]] = {}
        self._totals: dict[str, int] = {}

    def of_blocks(self, codec: str) -> list[int]:
        if codec not in self._known:
            encoded = parse(codec).nbytes
            self._known[codec] = [
                encoded(sum(piece.numel for piece in spec.slices), gradient_dtype(DTYPES[spec.dtype]).itemsize)
                for spec in self.blocks
            ]
        return self._known[codec]

    @cached_property
    def orthogonalisation_flops(self) -> float:
        """Of one outer step on all buckets, with the largest tiles."""
        return flops_per_element(self.blocks) * self.numel

    def total(self, codec: str) -> int:
        if codec not in self._totals:
            self._totals[codec] = sum(self.of_blocks(codec))
        return self._totals[codec]


@dataclass(frozen=True, kw_only=True)
class Network:
    """The members of a group, with what their traffic costs. It does not depend on the sizes of their shares.

    Args:
        machines: the workers of each machine. The first is its head, which exchanges messages with other machines.
        byte_s: worker → the computing time that it loses for each byte that it sends or receives.
        memory_byte_s, flop_s: the slowest worker's time for a byte of its memory, and for a FLOP; 0.0 if unknown.
    """

    links: MeasuredLinks
    table: LinkTable
    machines: Sequence[Sequence[Peer]]
    spares: Sequence[Peer]
    byte_s: Mapping[Peer, float]
    memory_byte_s: float = 0.0
    flop_s: float = 0.0

    @cached_property
    def workers(self) -> Hop:
        return Hop(self, [peer for devices in self.machines for peer in devices])

    @cached_property
    def heads(self) -> Hop:
        return Hop(self, [devices[0] for devices in self.machines])

    @cached_property
    def within_machines(self) -> list[Hop]:
        return [Hop(self, devices) for devices in self.machines if len(devices) > 1]


@dataclass(frozen=True, kw_only=True)
class Group:
    """The members that take a step together.

    Args:
        shares: the workers' samples in it.
        stride: the job's steps that these make up.
        compute_s: the passes and the update of the slowest worker.
        last_pass_s: the shortest of the workers' last passes, during which their sums begin.
        update_s, spares_update_s: the longest update of a worker, and of a spare.
    """

    sizes: Sizes
    network: Network
    shares: Sequence[int]
    stride: float
    compute_s: float
    last_pass_s: float
    update_s: float = 0.0
    spares_update_s: float = 0.0


class Hop:
    """The links of a `network` over which each of `peers` sends a message to each other."""

    def __init__(self, network: Network, peers: Sequence[Peer]) -> None:
        self._table = table = network.table
        self._peers = peers
        self._receivers = [*peers, *network.spares]
        self._chunked: dict[tuple[tuple[Peer, int], ...], float] = {}
        self.count = len(peers)
        self.latency_s = table.longest_latency_s(peers)
        self.byte_s = table.all_to_all_byte_s(peers, peers)
        """The busiest link's time for messages of one byte."""
        self.spares_byte_s = table.all_to_all_byte_s(peers, network.spares)
        self.all_byte_s = table.all_to_all_byte_s(peers, self._receivers) if network.spares else self.byte_s
        """The same if they are sent to the spares instead, and as well."""
        self.handling_byte_s = 2 * (len(peers) - 1) * max(network.byte_s.get(peer, 0.0) for peer in peers)
        """The computing time that such messages take from a peer."""

    def all_reduce_s(self, nbytes: float, hops: int = 2) -> float:
        """How long a sum of `nbytes` occupies the busiest link.

        In one hop, each peer sends all bytes to every other. In two, it sends each an equal chunk in both.
        """
        return nbytes * self.byte_s * (1 if hops == 1 else hops / self.count)

    @cached_property
    def owners(self) -> dict[Peer, int]:
        """The relative sizes of the chunks with which two hops end soonest; empty if they are equal.

        Of n peers, one that owns a fraction f of a vector sends and receives 1 + (n - 2) f vectors. The fractions make
        that take the same time for all owners. A peer whose links need longer for a single vector owns nothing.
        """
        count = self.count
        if count < 3:
            return {}
        among = self._table.byte_s(self._peers, self._peers)
        downlinks = np.sort(among, axis=0)[1]  # each is at least as fast as its fastest sender
        slowness = np.maximum(among.sum(1) / (count - 1), downlinks)
        if not (usual := float(np.median(slowness))):
            return {}
        speeds = usual / np.maximum(slowness, usual / LARGEST_CHUNK)
        speeds[(speeds < ALIKE) & (speeds > 1 / ALIKE)] = 1.0
        seconds = np.min((count - 2 + np.arange(1, count + 1)) / np.cumsum(np.sort(speeds)[::-1]))
        fractions = np.maximum(0.0, seconds * speeds - 1)
        sizes = np.rint(LARGEST_CHUNK * fractions / fractions.max())
        if sizes.min() == sizes.max():
            return {}
        return {peer: int(size) for peer, size in zip(self._peers, sizes, strict=True) if size}

    def chunked_byte_s(self, owners: Mapping[Peer, int]) -> float:
        """The busiest link's time for one byte of a vector that goes to these `owners`, and from them to all."""
        key = tuple(owners.items())
        if key not in self._chunked:
            sizes = np.array([owners.get(peer, 0) for peer in self._peers], dtype=np.float64)
            fractions = sizes / sizes.sum() if sizes.any() else np.full(self.count, 1 / self.count)
            nbytes = np.repeat(fractions[:, None], len(self._receivers), axis=1)
            nbytes[:, : self.count] += fractions
            self._chunked[key] = self._table.transfer_s(self._peers, self._receivers, nbytes)
        return self._chunked[key]
