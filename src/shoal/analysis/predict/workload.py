"""Each worker's work per step under a data-parallel plan, in seconds and bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.cluster import Cluster, Device
from shoal.core.pass_times import micro_batch_seconds, micro_batch_sizes
from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.streaming import offloading_devices
from shoal.core.world import Owners, Peer
from shoal.job import Job


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """A bucket's sizes: as an all-reduced gradient with its weights (`wire_*`), as parameters (`x_bytes`), as their
    sum (`sum_bytes`), and as touched by an update.

    `ready` is the fraction of the last micro-batch after which its gradient is complete.
    """

    ready: float
    numel: int
    wire_numel: int
    wire_bytes: int
    x_bytes: int
    sum_bytes: int
    update_bytes: float
    update_flops: float = 0.0

    @classmethod
    def of(cls, block: Block) -> Part:
        return cls(
            ready=block.spec.ready,
            numel=block.numel,
            wire_numel=block.wire.numel(),
            wire_bytes=block.wire_nbytes,
            x_bytes=block.nbytes,
            sum_bytes=block.numel * block.g.element_size(),
            update_bytes=block.update_bytes,
            update_flops=block.spec.update_flops,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The input of the formula.

    Args:
        micros: worker → compute time of each micro-batch of a step.
        touch_bytes_per_s: worker → bandwidth of the memory that holds its buckets.
        island: worker → the index of its island.
    """

    cluster: Cluster
    micros: Mapping[Peer, Sequence[float]]
    touch_bytes_per_s: Mapping[Peer, float]
    parts: Sequence[Part]
    island: Mapping[Peer, int]

    @property
    def peers(self) -> tuple[Peer, ...]:
        return tuple(sorted(self.micros))

    @classmethod
    def of(cls, job: Job, cluster: Cluster, plan: Plan) -> Workload:
        """The workload of a data-parallel `plan` on `cluster`."""
        micros, there = {}, offloading_devices(plan)
        for route in plan.routes:
            (segment,) = route.segments
            peer = segment.device
            if sizes := micro_batch_sizes(route.share, job.batch.micro):  # a server has none
                micros[peer] = tuple(micro_batch_seconds(cluster.device(peer), plan, segment, sizes, job.batch.micro))
        owners = Owners(0, plan.peers, island=plan.island)
        cost = plan.costs.update_bytes_per_element
        blocks = [Block.shape_only(spec, owners, update_bytes_per_element=cost) for spec in plan.blocks]
        return cls(
            cluster=cluster,
            micros=micros,
            touch_bytes_per_s={peer: _touched(cluster.device(peer), peer in there) for peer in micros},
            island=plan.island,
            parts=tuple(map(Part.of, blocks)),
        )


def _touched(device: Device, blocks_below: bool) -> float:
    return device.update_bandwidth_bytes_per_s if blocks_below else device.memory_bandwidth_bytes_per_s
