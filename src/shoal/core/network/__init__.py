"""Network models for the simulator: pure state machines on the caller's clock that say how long transfers take. Real
connections are in `shoal.transport`.

* `FluidNetwork` shares links and hosts' uplinks and downlinks max-min fairly. It has no message order, slow start or
  packet loss, which suits data parallelism and messages that last much longer than a round trip.
* `PacketNetwork` sends packets through queues, as TCP does. It is slow, and serves to check the next.
* `AdaptiveNetwork` models the same in bursts and streams, at little more than the fluid model's cost. It suits
  pipelines, many small messages and high latencies.

`ways` lists the resources that a transfer crosses, `underlay_of` the flows that share each, and `ring_rounds` the
latencies of a ring all-reduce.
"""

from collections.abc import Callable, Mapping

from shoal.cluster import Cluster
from shoal.core.network.adaptive import AdaptiveNetwork
from shoal.core.network.fluid import FluidNetwork
from shoal.core.network.interface import Network, Watcher, ring_rounds
from shoal.core.network.packets import PacketNetwork
from shoal.core.network.underlay import underlay_of, ways

__all__ = ["NETWORKS", "FluidNetwork", "Network", "Watcher", "ring_rounds", "underlay_of", "ways"]

NETWORKS: Mapping[str, Callable[[Cluster], Network]] = {
    "fluid": FluidNetwork,
    "packets": PacketNetwork,
    "adaptive": AdaptiveNetwork,
}
"""The models by their names in ``simulate.network``."""
