"""The resolved cluster, with defaults filled in and names checked. Units are seconds, bytes and FLOP/s."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from shoal.cluster.pass_cost import PassCost
from shoal.errors import UserError
from shoal.utils import schema

BELOW = {"cpu": (10.0, 1e9)}
OTHER_BELOW = 4.0, 12e9
"""Default offload storage: (size as a multiple of the device's memory, bandwidth in bytes/s). It models a flash disk
for a CPU, and host memory over PCIe 3.0 for a GPU."""
HOST_BANDWIDTH = 20e9
"""Memory bandwidth of a GPU's host in bytes/s, for offloaded computation: two channels of DDR4."""
ATTAINED_BANDWIDTH = 0.85
"""The share of a GPU's memory bandwidth that elementwise kernels are assumed to reach."""
KERNEL_BYTES = 2.5
PLAIN_BYTES = 10.6
"""The memory traffic of dequantising one nf4 weight, with bitsandbytes's kernel and with torch's operators."""


def roofline_s(flops: float, touched_bytes: float, flops_per_s: float, bytes_per_s: float) -> float:
    """Seconds of a computation, bound by compute or memory (roofline model; Williams, Waterman and Patterson 2009)."""
    return max(flops / flops_per_s, touched_bytes / bytes_per_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """One worker's device. `name` is the peer's name everywhere; expanded names are zero-padded (``gpu-07``).

    `price_per_hour` is in US dollars, on top of the host's price. `below_bytes` is the device's offload storage (host
    memory for a GPU, disk for a CPU), and `below_bandwidth_bytes_per_s` its bandwidth in each direction. For both, 0
    selects the default for the device's kind.

    `product_flops` is the speed of a known card's matrix products by themselves, where `flops` is that of whole passes.

    `pass_time_s` is the least time of one forward and backward pass of the whole model. A CUDA device is assumed to
    have bitsandbytes, unless it `lacks_bitsandbytes`, which a cluster file cannot say. `gpu` is the `GpuInfo.name` of
    its card; without one, the devices of a machine take its GPUs in order.
    """

    name: str
    host: str
    kind: str  # a torch device type: "cpu", "cuda", ...
    flops: float
    memory_bytes: float
    memory_bandwidth_bytes_per_s: float
    price_per_hour: float = 0.0
    below_bytes: float = 0.0
    below_bandwidth_bytes_per_s: float = 0.0
    pass_time_s: float = 0.0
    lacks_bitsandbytes: bool = False
    gpu: str = ""
    product_flops: float = 0.0

    def __post_init__(self) -> None:
        times, bandwidth = BELOW.get(self.kind, OTHER_BELOW)
        object.__setattr__(self, "below_bytes", self.below_bytes or times * self.memory_bytes)
        object.__setattr__(self, "below_bandwidth_bytes_per_s", self.below_bandwidth_bytes_per_s or bandwidth)

    @property
    def update_bandwidth_bytes_per_s(self) -> float:
        """Memory bandwidth of a computation on offloaded tensors."""
        return self.below_bandwidth_bytes_per_s if self.kind == "cpu" else HOST_BANDWIDTH

    def seconds(self, flops: float, touched_bytes: float) -> float:
        """Seconds of a computation on this device; see `roofline_s`."""
        return roofline_s(flops, touched_bytes, self.flops, self.memory_bandwidth_bytes_per_s)

    def serial_s(self, flops: float, nbytes: float) -> float:
        """Seconds of matrix products with these `flops`, and of other operators that touch `nbytes`."""
        return flops / (self.product_flops or self.flops) + nbytes / (
            ATTAINED_BANDWIDTH * self.memory_bandwidth_bytes_per_s
        )

    def pass_cost(self, flops: float, touched_bytes: float, passes: float, nf4_weights: int) -> PassCost:
        """The cost of a computation with these FLOPs and bytes for each sample.

        Args:
            passes: how much of a forward and backward pass of the whole model it is.
            nf4_weights: those of the whole model. Each is dequantised in both directions.
        """
        has_kernel = self.kind == "cuda" and not self.lacks_bitsandbytes
        moved_bytes = 2 * passes * nf4_weights * (KERNEL_BYTES if has_kernel else PLAIN_BYTES)
        return PassCost(
            sample_s=self.seconds(flops, touched_bytes),
            fixed_s=self.seconds(0.0, moved_bytes),
            least_s=passes * self.pass_time_s,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """A machine. Its devices share its uplink, downlink and main memory.

    `memory_assumed` means that its memory is unknown, and `memory_bytes` is the sum over its devices.
    """

    name: str
    island: str
    up_bytes_per_s: float
    down_bytes_per_s: float
    memory_bytes: float
    price_per_hour: float = 0.0
    memory_assumed: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Island:
    """A group of hosts on a fast network. `number` is its position in the file."""

    name: str
    number: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A directed link between two hosts. `latency_s` is the mean one-way latency, `jitter_s` its standard deviation
    between packets, and `loss` the fraction of packets lost.

    `pipe` names the bottleneck that this bandwidth belongs to: links with the same `pipe` share it.
    """

    latency_s: float
    bandwidth_bytes_per_s: float
    pipe: str
    price_per_byte: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Directed link properties from the cluster file, which may apply to many pairs of hosts.

    If `shared`, all these pairs share the bandwidth. Otherwise each pair has all of it.
    """

    latency_s: float
    bandwidth_bytes_per_s: float
    shared: bool = False
    price_per_byte: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Links(Mapping[tuple[str, str], Link]):
    """The link between each pair of hosts, built on demand because a thousand hosts have a million pairs.

    The most specific rule wins: from host to host, then between a host and an island, then inside the island or from
    island to island, then the default between islands.

    Args:
        island: host → its island. No host has the name of an island.
        within_host: for two devices of one host.
        within_island: island → rule for two of its hosts.
        between: for two islands that have no rule of their own.
        rules: (from, to) → rule; each is the name of a host or of an island.
    """

    island: Mapping[str, str]
    within_host: Rule
    within_island: Mapping[str, Rule] = field(default_factory=dict)
    between: Rule | None = None
    rules: Mapping[tuple[str, str], Rule] = field(default_factory=dict)

    def find(self, src: str, dst: str) -> tuple[Rule, tuple[str, str]] | None:
        """The rule from host `src` to host `dst` and the two hosts or islands that it names; None if there is none."""
        if src == dst:
            return self.within_host, (src, dst)
        here, there = self.island[src], self.island[dst]
        for places in ((src, dst), (src, there), (here, dst)):
            if places in self.rules:
                return self.rules[places], places
        places = (here, there)
        rule = self.within_island.get(here) if here == there else self.rules.get(places, self.between)
        return None if rule is None else (rule, places)

    def __getitem__(self, pair: tuple[str, str]) -> Link:
        found = self.find(*pair)
        if found is None:
            raise KeyError(pair)
        rule, places = found
        src, dst = places if rule.shared else pair
        return Link(
            latency_s=rule.latency_s,
            bandwidth_bytes_per_s=rule.bandwidth_bytes_per_s,
            pipe=f"{src}>{dst}",
            price_per_byte=rule.price_per_byte,
            jitter_s=rule.jitter_s,
            loss=rule.loss,
        )

    def __iter__(self) -> Iterator[tuple[str, str]]:
        return ((src, dst) for src in self.island for dst in self.island if self.find(src, dst))

    def __len__(self) -> int:
        return sum(1 for _ in self)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Devices, hosts, islands and links. `links` is keyed by (host, host), including each host with itself.

    `devices` is sorted by name.
    """

    name: str
    devices: tuple[Device, ...]
    hosts: Mapping[str, Host]
    islands: Mapping[str, Island]
    links: Mapping[tuple[str, str], Link] = field(repr=False)
    _by_name: Mapping[str, Device] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        by_name = {device.name: device for device in sorted(self.devices, key=lambda device: device.name)}
        if len(by_name) != len(self.devices):
            raise ValueError("two devices of a cluster have the same name")
        object.__setattr__(self, "devices", tuple(by_name.values()))
        object.__setattr__(self, "_by_name", by_name)

    @property
    def peers(self) -> tuple[str, ...]:
        """Names of all devices, sorted."""
        return tuple(self._by_name)

    def device(self, peer: str) -> Device:
        """The device called `peer`.

        Raises:
            UserError: there is no such device.
        """
        if peer not in self._by_name:
            raise UserError("no such device", value=peer, hint=schema.nearest(peer, self.peers))
        return self._by_name[peer]

    def host_of(self, peer: str) -> Host:
        """The host that device `peer` is on."""
        return self.hosts[self.device(peer).host]

    def link(self, src: str, dst: str) -> Link:
        """The link from device `src` to device `dst`.

        Raises:
            ValueError: they are the same device.
        """
        if src == dst:
            raise ValueError(f"device {src!r} has no link to itself")
        return self.links[self.device(src).host, self.device(dst).host]

    def seconds(self, src: str, dst: str, nbytes: float) -> float:
        """Seconds to send `nbytes` from device `src` to device `dst` over an idle link."""
        link = self.link(src, dst)
        return link.latency_s + nbytes / link.bandwidth_bytes_per_s

    def island_of(self, peer: str) -> int:
        """The number of the island that device `peer` is on."""
        return self.islands[self.host_of(peer).island].number
