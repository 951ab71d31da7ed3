"""The schema of ``cluster.toml``, before names are resolved."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidatorFunctionWrapHandler, WrapValidator

from shoal.devices.hardware import kinds
from shoal.utils.units import (
    Bandwidth,
    ByteCount,
    FlopsPerS,
    MemoryBandwidth,
    PricePerByte,
    PricePerHour,
    Seconds,
    Share,
)

_NAME = r"^[A-Za-z0-9][A-Za-z0-9._-]*$"
_NAME_MEANING = "letters, digits, dots, dashes and underscores."


Kind = Literal["cpu", "cuda", "mps", "xpu"]


def _kind(value: Any, check: ValidatorFunctionWrapHandler) -> Any:
    """Also accept the type of a backend that is registered with torch."""
    return value if value in kinds() else check("cuda" if value == "gpu" else value)


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)


def _jitter() -> Any:
    return Field(default=0.0, ge=0, examples=["2 ms"], description="Standard deviation of the latency between packets.")


def _loss() -> Any:
    return Field(default=0.0, ge=0, lt=1, description='Packet loss rate: "0.1 %".')


class WithinHost(_Table):
    """The link between two devices of one host. The defaults, 10 us and 10 GB/s, are assumptions."""

    latency: Seconds = Field(default=10e-6, ge=0, description="One-way latency.")
    bandwidth: Bandwidth = Field(default=10e9, gt=0, description="Bandwidth shared by all transfers inside a host.")


class WithinIsland(_Table):
    """The default link between two hosts of one island."""

    latency: Seconds = Field(ge=0, examples=["0.2 ms"], description="One-way latency: half the ping time.")
    bandwidth: Bandwidth = Field(gt=0, examples=["10 Gbps"], description="Bandwidth per pair of hosts and direction.")
    jitter: Seconds = _jitter()
    loss: Share = _loss()


class BetweenIslands(_Table):
    """The default link between two islands."""

    latency: Seconds = Field(ge=0, examples=["30 ms"], description="One-way latency: half the ping time.")
    bandwidth: Bandwidth = Field(gt=0, examples=["100 Mbps"], description="Bandwidth in each direction.")
    shared: bool = Field(
        default=False,
        description="If true, all host pairs of two islands share the bandwidth, instead of each having it.",
    )
    price: PricePerByte = Field(default=0.0, ge=0, description='Price of traffic, in US dollars: "0.09 $/GB".')
    jitter: Seconds = _jitter()
    loss: Share = _loss()


class Defaults(_Table):
    """Link properties that apply unless an island or a link overrides them."""

    within_host: WithinHost = Field(default_factory=WithinHost)
    within_island: WithinIsland | None = None
    between_islands: BetweenIslands | None = None


class IslandTable(_Table):
    """A group of hosts on a fast network. If none is declared, all hosts are on one island called "main"."""

    name: str = Field(pattern=_NAME, examples=["oslo"], description=f"The island's name: {_NAME_MEANING}")
    latency: Seconds | None = Field(
        default=None,
        ge=0,
        examples=["0.1 ms"],
        description="One-way latency between its hosts (default: defaults.within_island).",
    )
    bandwidth: Bandwidth | None = Field(
        default=None,
        gt=0,
        examples=["10 Gbps"],
        description="Bandwidth per pair of its hosts (default: defaults.within_island).",
    )
    jitter: Seconds | None = Field(
        default=None,
        ge=0,
        examples=["0.1 ms"],
        description="Standard deviation of the latency (default: defaults.within_island).",
    )
    loss: Share | None = Field(
        default=None, ge=0, lt=1, description="Packet loss rate (default: defaults.within_island)."
    )


class HostTable(_Table):
    """A machine that holds devices. A device without a host is a machine of its own and needs no [[host]]."""

    name: str = Field(pattern=_NAME, examples=["node"], description=f"The host's name: {_NAME_MEANING}")
    island: str | None = Field(
        default=None, examples=["oslo"], description="The host's island. Optional if there is only one."
    )
    count: int = Field(default=1, ge=1, description="Number of identical hosts, which are named node-0, node-1, …")
    up: Bandwidth | None = Field(
        default=None,
        gt=0,
        examples=["20 Mbps"],
        description="Upload bandwidth, shared by the host's devices (default: that of its fastest link)."
        " Set it for home connections.",
    )
    down: Bandwidth | None = Field(
        default=None,
        gt=0,
        examples=["100 Mbps"],
        description="Download bandwidth, shared by the host's devices (default: that of its fastest link).",
    )
    memory: ByteCount | None = Field(
        default=None,
        gt=0,
        examples=["64 GiB"],
        description="Main memory, which must hold the host's CPU workers and all that its GPUs offload (default:"
        " unknown, so only each device's own limits apply).",
    )
    price_per_hour: PricePerHour = Field(default=0.0, ge=0, description='Price per host, in US dollars: "1.20 $/h".')


class DeviceTable(_Table):
    """A GPU or CPU. Each device runs one worker."""

    name: str = Field(pattern=_NAME, examples=["gpu"], description=f"The worker's name: {_NAME_MEANING}")
    island: str | None = Field(
        default=None,
        examples=["oslo"],
        description="The island of devices without a host. Each device, or each per_host of them, becomes a host.",
    )
    host: str | None = Field(
        default=None,
        examples=["node"],
        description="The [[host]] of the devices. A host with a count means all of them.",
    )
    count: int | None = Field(
        default=None,
        ge=1,
        examples=[16],
        description="Number of devices over all hosts, which are named gpu-00, gpu-01, … (default: 1 per host).",
    )
    per_host: int | None = Field(default=None, ge=1, examples=[4], description="Devices per host (default: 1).")
    kind: Annotated[Kind, WrapValidator(_kind)] = Field(
        default="cpu", description='The torch device type: "cuda" is NVIDIA or AMD, "mps" Apple, and "xpu" Intel.'
    )
    gpu: str | None = Field(
        default=None,
        examples=["5c1e7a52-8d0b-4f6e-9a31-27b4c0d9e6f8"],
        description="The UUID of its card, which a run notes if it chooses among a machine's GPUs. Unless all devices"
        " name different cards of this machine, they take its GPUs in order.",
    )
    speed: FlopsPerS = Field(
        gt=0,
        examples=["10 TFLOP/s"],
        description="Sustained throughput on this model, often a third of the peak. `shoal probe` measures a device.",
    )
    pass_time: Seconds = Field(
        default=0.0,
        ge=0,
        examples=["200 ms"],
        description="The least time of one forward and backward pass of this model, however few its samples: on a GPU,"
        " that of launching its kernels. Stages share it by their FLOPs, and recomputation adds to it.",
    )
    memory: ByteCount = Field(gt=0, examples=["24 GiB"], description="Device memory that a plan may use.")
    memory_bandwidth: MemoryBandwidth | None = Field(
        default=None,
        gt=0,
        examples=["400 GB/s"],
        description="Bandwidth of the device's memory (assumed default: 20 GB/s for a CPU, 400 GB/s for a GPU).",
    )
    below: ByteCount | None = Field(
        default=None,
        gt=0,
        examples=["64 GiB"],
        description="Space for offloading a model that does not fit: host memory for a GPU, disk for a CPU (assumed"
        " default: 4 times the memory of a GPU, 10 times that of a CPU).",
    )
    below_bandwidth: MemoryBandwidth | None = Field(
        default=None,
        gt=0,
        examples=["12 GB/s"],
        description="Offloading bandwidth in each direction (assumed default: 1 GB/s for a CPU, 12 GB/s for a GPU).",
    )
    price_per_hour: PricePerHour = Field(
        default=0.0, ge=0, description='Price per device, in US dollars, on top of its host\'s: "2.50 $/h".'
    )


class LinkTable(_Table):
    """A link between islands or hosts that overrides the defaults. The most specific link wins."""

    from_: str = Field(
        alias="from", examples=["oslo"], description="Source island or host. A host with a count means all of them."
    )
    to: str = Field(examples=["bern"], description="Destination island or host.")
    latency: Seconds = Field(ge=0, examples=["20 ms"], description="One-way latency: half the ping time.")
    bandwidth: Bandwidth = Field(
        gt=0, examples=["200 Mbps"], description="Bandwidth in each direction, unless back_bandwidth is set."
    )
    back_latency: Seconds | None = Field(
        default=None, ge=0, examples=["20 ms"], description="Latency of the reverse direction, if it differs."
    )
    back_bandwidth: Bandwidth | None = Field(
        default=None, gt=0, examples=["50 Mbps"], description="Bandwidth of the reverse direction, if it differs."
    )
    one_way: bool = Field(default=False, description="Describe only this direction, and not the reverse one.")
    shared: bool = Field(
        default=False,
        description="If true, all host pairs of this link share the bandwidth, instead of each having it.",
    )
    price: PricePerByte = Field(
        default=0.0, ge=0, description='Price of traffic in either direction, in US dollars: "0.09 $/GB".'
    )
    jitter: Seconds = _jitter()
    loss: Share = _loss()


class ClusterFile(_Table):
    """The machines that a job runs on."""

    name: str | None = Field(
        default=None,
        min_length=1,
        examples=["two-cities"],
        description="The cluster's name (default: the file's name).",
    )
    defaults: Defaults = Field(default_factory=Defaults)
    island: list[IslandTable] = Field(default_factory=list)
    host: list[HostTable] = Field(default_factory=list)
    device: list[DeviceTable] = Field(min_length=1)
    link: list[LinkTable] = Field(default_factory=list)
