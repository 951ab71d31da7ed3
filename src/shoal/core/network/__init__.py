"""How long a transfer takes: pure state machines on the caller's clock, without I/O.

A `Network` is one of three, chosen by its name in `NETWORKS`. `FluidNetwork` shares links and the hosts' up- and
downlinks max-min fairly among the transfers that cross them. `PacketNetwork` sends packets through queues, as TCP does.
`AdaptiveNetwork` does so in bursts and streams, which costs little more than a fluid.

`underlay_of` says which flows share what, for topologies; `ways` what one transfer crosses; `ring_rounds` how
many latencies a ring all-reduce has.
"""

from collections.abc import Callable, Mapping

from shoal.cluster import Cluster
from shoal.core.network.adaptive import AdaptiveNetwork
from shoal.core.network.fluid import FluidNetwork
from shoal.core.network.interface import Network, Watcher
from shoal.core.network.maxmin import fill
from shoal.core.network.packets import PacketNetwork
from shoal.core.network.ring import ring_rounds
from shoal.core.network.underlay import underlay_of, ways

__all__ = [
    "NETWORKS",
    "AdaptiveNetwork",
    "FluidNetwork",
    "Network",
    "PacketNetwork",
    "Watcher",
    "fill",
    "ring_rounds",
    "underlay_of",
    "ways",
]

NETWORKS: Mapping[str, Callable[[Cluster], Network]] = {
    "fluid": FluidNetwork,
    "packets": PacketNetwork,
    "adaptive": AdaptiveNetwork,
}
"""Each kind of network by the name that a job gives it."""
