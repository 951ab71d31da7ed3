"""The commented cluster file that ``shoal init`` writes: this machine, an example of adding others, and every key."""

from __future__ import annotations

from shoal.cluster.cluster import Cluster, Device
from shoal.cluster.file import ClusterFile
from shoal.utils import schema
from shoal.utils.units import BANDWIDTH, BYTES, FLOPS, MEMORY_BANDWIDTH, SECONDS

_HEAD = """\
The machines that a job runs on: devices are on hosts, hosts are on islands, and links connect them.
Quantities carry their unit: "100 Mbps", "20 ms", "24 GiB".
Mbps and MBps differ by eight: a lower-case b is a bit, a capital B a byte.
"""
_TWO_CITIES = "This example is four GPUs of one host in Oslo and two PCs in Bern, behind a home connection."
_HERE = """\
This file describes the machine that wrote it, as `shoal train` sees it without a cluster file.
Speeds and links are assumed; `shoal probe` measures them."""
_MORE = """
The lines below add two PCs in Bern, behind a home connection. To use them, name this file in job.toml
and start one worker per device with torchrun or srun; ranks follow the sorted device names.
"""
_BERN = """
[[island]]
name = "bern"
latency = "0.2 ms"
bandwidth = "1 Gbps"

[[device]]
name = "worker-bern"
island = "bern"
count = 2
speed = "100 GFLOP/s"
memory = "16 GiB"

[[link]]
from = "home"
to = "bern"
latency = "20 ms"
bandwidth = "100 Mbps"
back_bandwidth = "20 Mbps"
"""

_EXAMPLE = """
name = "two-cities"

[defaults.within_island]
latency = "0.2 ms"
bandwidth = "1 Gbps"

[[island]]
name = "oslo"

[[island]]
name = "bern"

[[host]]
name = "server"
island = "oslo"
price_per_hour = "1.20 $/h"

[[device]]
name = "gpu"
host = "server"
count = 4
kind = "cuda"
speed = "10 TFLOP/s"
memory = "24 GiB"

[[device]]
name = "pc"
island = "bern"
count = 2
speed = "100 GFLOP/s"
memory = "16 GiB"

[[link]]
from = "oslo"
to = "bern"
latency = "20 ms"
bandwidth = "100 Mbps"
back_bandwidth = "20 Mbps"
shared = true
"""

_ALL = """
Reference of all keys. Required keys are marked; the others show their default or an example."""


def template(here: Cluster | None = None) -> str:
    """A valid ``cluster.toml``, followed by all keys as comments.

    Args:
        here: the single-host cluster to describe; None gives an example with two cities.
    """
    if here is None:
        head, body = _TWO_CITIES, [_EXAMPLE]
    else:
        more = [f"# {line}".rstrip() for line in _BERN.strip().splitlines()]
        head, body = _HERE, [_machine(here), *schema.comment(_MORE), "#", *more, ""]
    return "\n".join([*schema.comment(_HEAD + head), *body, *schema.comment(_ALL), schema.reference(ClusterFile)])


def _machine(here: Cluster) -> str:
    """The tables of one host."""
    first = here.devices[0]
    within = here.links[first.host, first.host]
    return f"""
[defaults.within_host]
latency = "{SECONDS.write(within.latency_s)}"
bandwidth = "{BANDWIDTH.write(within.bandwidth_bytes_per_s)}"

[[island]]
name = "home"

[[host]]
name = "{first.host}"
island = "home"
{"".join(_device(device) for device in here.devices)}"""


def _device(device: Device) -> str:
    return f"""
[[device]]
name = "{device.name}"
host = "{device.host}"
kind = "{device.kind}"
speed = "{FLOPS.write(device.flops)}"
memory = "{BYTES.write(round(device.memory_bytes))}"
memory_bandwidth = "{MEMORY_BANDWIDTH.write(device.memory_bandwidth_bytes_per_s)}"
"""
