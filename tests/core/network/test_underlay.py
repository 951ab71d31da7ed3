"""The time of a round by categories, against max-min fair sharing and against the rounds of the virtual world."""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from core.network.test_fluid import ends, shared_pipe
from core.state.building import specs_of
from mixing.harness import Model, Problem
from shoal.cluster import Cluster
from shoal.core.network import FluidNetwork, underlay_of
from shoal.core.state import Block, Gate
from shoal.core.world import Owners, World
from shoal.mixing import Context
from shoal.mixing.gossip import Gossip
from shoal.simulation.virtual.simulation import Simulation
from shoal.topology import Topology, make, traffic
from shoal.utils.registry import NoOptions
from worlds.clusters import flat

SITES = [0, 0, 1, 1, 2, 2, 2, 3]
CLUSTERS = {
    "uplinks": flat(8, bandwidth=1e6, up=4e5, down=5e5, memory_bandwidth=1e15),
    "hosts": flat(8, hosts=SITES, up=3e5, down=8e5, memory_bandwidth=1e15),
    "pipe": shared_pipe(
        flat(8, bandwidth=2e6, up=1e6, memory_bandwidth=1e15),
        3e5,
        [(f"h{a:04d}", f"h{b:04d}") for a in range(4) for b in range(4, 8)],
    ),
    "unequal": flat(8, link=lambda a, b: (0.0, 1e5 * (1 + (3 * a + b) % 7)), up=6e5, memory_bandwidth=1e15),
}
TOPOLOGIES: dict[str, Any] = {
    "one-peer": "one-peer-exponential",
    "base": {"name": "base-k-plus-1", "k": 1},
    "cube": {"name": "base-k-plus-1", "k": 2},
    "star": {"name": "graph", "edges": [[0, n] for n in range(1, 8)]},
    "chords": {"name": "graph", "edges": [[n, (n + d) % 8] for n in range(8) for d in (1, 3)]},
    "fmmd": {"name": "fmmd", "links": 12},
    "random": {"name": "random-matching", "degree": 2, "period": 8},
}


@pytest.mark.system
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(sorted(CLUSTERS)), st.sets(st.tuples(st.integers(0, 7), st.integers(0, 7)), min_size=1))
def test_equal_flows_take_exactly_as_long_as_max_min_fair_sharing(name: str, pairs: set[tuple[int, int]]) -> None:
    cluster = CLUSTERS[name]
    flows = [(f"p{a:04d}", f"p{b:04d}") for a, b in sorted(pairs) if a != b]
    network = FluidNetwork(cluster)
    for number, (src, dst) in enumerate(flows):
        network.start(number, src, dst, 1e6, 0.0)
    last = max(ends(network).values(), default=0.0)
    assert underlay_of(cluster).seconds(dict.fromkeys(flows, 1e6)) == pytest.approx(last, rel=1e-9)


def test_flows_without_a_limit_take_no_time() -> None:
    free = underlay_of(flat(2, bandwidth=math.inf))
    assert free.seconds({("p0000", "p0001"): 1e9}) == 0.0 and not free.categories


def test_categories_name_what_is_shared() -> None:
    underlay = underlay_of(CLUSTERS["hosts"], ["p0000", "p0001", "p0002"])
    found = {category.name: category for category in underlay.categories}
    assert found["up h0000"].flows == {("p0000", "p0002"), ("p0001", "p0002")}
    assert found["up h0000"].bytes_per_s == 3e5 and found["down h0001"].bytes_per_s == 8e5
    assert found["pipe h0000>h0000"].flows == {("p0000", "p0001"), ("p0001", "p0000")}


def measured(cluster: Cluster, topology: Topology, t: int) -> tuple[float, float]:
    """Virtual seconds of mixing at step t in timing mode, by gossip's own code, and the parameters' bytes."""
    specs = specs_of(Model(Problem(1).start(0)), bucket_bytes=1 << 20)
    owners = Owners(0, cluster.peers, island=dict.fromkeys(cluster.peers, 0))
    sizes: list[float] = []

    async def work(world: World) -> None:
        blocks = [Block.shape_only(spec, owners) for spec in specs]
        gossip = Gossip(
            Context(world=world, blocks=blocks, gate=Gate(world, blocks), topology=topology, options=NoOptions())
        )
        sizes.append(sum(block.nbytes for block in blocks))
        await gossip.begin(t)
        await gossip.settle()

    simulation = Simulation(cluster, numeric=False)
    simulation.run(work)
    return simulation.now, sizes[0]


@pytest.mark.system
@pytest.mark.parametrize("name", sorted(TOPOLOGIES))
@pytest.mark.parametrize("on", sorted(CLUSTERS))
def test_rounds_take_as_long_as_the_virtual_world_measures(on: str, name: str) -> None:
    cluster, topology = CLUSTERS[on], make(TOPOLOGIES[name])
    underlay, peers, island = underlay_of(cluster), cluster.peers, dict.fromkeys(cluster.peers, 0)
    for t in range(topology.period(peers, island)):
        took, nbytes = measured(cluster, topology, t)
        flows = {flow: share * nbytes for flow, share in traffic(topology, peers, island, t).items()}
        assert underlay.seconds(flows) == pytest.approx(took, rel=0.05)
