"""Default clusters for runs without a cluster file."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.cluster.build import OTHER_MEMORY_BANDWIDTH, expand
from shoal.cluster.cluster import Cluster, Device, Host, Island, Links, Rule
from shoal.devices.hardware import GpuInfo, shares_host_memory
from shoal.errors import UserError

FLOPS = 20e9
MEMORY_BYTES = 4 * 1024.0**3
MEMORY_BANDWIDTH = 10e9
GPU_FLOPS = 10e12
LOOPBACK = Rule(latency_s=1e-4, bandwidth_bytes_per_s=1e9)
NETWORK = Rule(latency_s=5e-4, bandwidth_bytes_per_s=125e6)
"""Assumptions, not measurements: one modest CPU core, its share of the memory, a mid-range GPU, messages through
loopback, and a local network of 1 Gbps."""
MAIN_STEP_BYTES = 2**20
"""Main memory is rounded down to this, so that it reads well in a cluster file."""


def local(count: int, *, islands: int = 1) -> Cluster:
    """`count` equal CPU workers on this machine, named ``worker-0`` …, in `islands` groups of almost equal size.

    The islands only label workers for topologies: all links are loopback. Each worker is assumed to reach 20 GFLOP/s
    and to have 4 GiB of memory at 10 GB/s; links have 0.1 ms and 1 GB/s. Write a cluster file to model other machines.

    Raises:
        UserError: `count` or `islands` is less than one, or there are more islands than workers.
    """
    if count < 1:
        raise UserError("a cluster needs at least one worker", value=count, hint="write 1 or more")
    if not 1 <= islands <= count:
        raise UserError("invalid number of islands", value=islands, hint=f"write 1 to {count}, the number of workers")
    sizes = [count // islands + (n < count % islands) for n in range(islands)]
    places = [n for n, size in enumerate(sizes) for _ in range(size)]
    return _cluster(places, [None] * count, expand("island", islands), LOOPBACK if islands > 1 else None)


def gathered(machines: Sequence[int], gpus: Sequence[GpuInfo | None], *, main_bytes: float = 0.0) -> Cluster:
    """A single-island cluster with one worker per entry of `machines`, named ``worker-0`` ….

    The assumptions of `local` apply, plus 10 TFLOP/s per GPU, and 1 Gbps and 0.5 ms between machines.

    Args:
        machines: each worker's machine, numbered from 0 without gaps.
        gpus: each worker's GPU, with its share of the memory; None for a CPU worker.
        main_bytes: main memory per worker, if known. A CPU worker gets at least the default.
    """
    return _cluster(machines, gpus, ["island"], None, main_bytes)


def _cluster(
    machines: Sequence[int],
    gpus: Sequence[GpuInfo | None],
    islands: Sequence[str],
    between: Rule | None,
    main_bytes: float = 0.0,
) -> Cluster:
    hosts = expand("host", max(machines) + 1)
    island = {host: islands[min(n, len(islands) - 1)] for n, host in enumerate(hosts)}
    width = len(str(len(machines) - 1))
    devices = [
        _worker(f"worker-{n:0{width}d}", hosts[machine], gpu, float(main_bytes // MAIN_STEP_BYTES * MAIN_STEP_BYTES))
        for n, (machine, gpu) in enumerate(zip(machines, gpus, strict=True))
    ]
    network = NETWORK if len(hosts) > len(islands) else LOOPBACK
    return Cluster(
        name="local",
        devices=tuple(devices),
        hosts={
            host: Host(
                name=host,
                island=island[host],
                up_bytes_per_s=network.bandwidth_bytes_per_s,
                down_bytes_per_s=network.bandwidth_bytes_per_s,
                memory_bytes=sum(device.memory_bytes for device in devices if device.host == host),
                memory_assumed=True,
            )
            for host in hosts
        },
        islands={name: Island(name=name, number=n) for n, name in enumerate(islands)},
        links=Links(
            island=island,
            within_host=LOOPBACK,
            within_island={islands[0]: network} if network is NETWORK else {},
            between=between,
        ),
    )


def _worker(name: str, host: str, gpu: GpuInfo | None, main_bytes: float) -> Device:
    return Device(
        name=name,
        host=host,
        kind="cpu" if gpu is None else gpu.kind,
        flops=FLOPS if gpu is None else GPU_FLOPS,
        memory_bytes=max(MEMORY_BYTES, main_bytes) if gpu is None else gpu.memory_bytes,
        below_bytes=0.0 if gpu is None or shares_host_memory(gpu.kind) else main_bytes,
        memory_bandwidth_bytes_per_s=MEMORY_BANDWIDTH if gpu is None else OTHER_MEMORY_BANDWIDTH,
    )
