"""What mixing costs on shared links: topologies by steps and seconds until workers agree, and until they have learnt.

    python benchmarks/claims/topologies.py            # about half a minute

Sixteen workers on four sites of four; a site's 1 Gbit/s network is its own, and its 100 Mbit/s uplink is shared by all
that leaves it. A model of 100 MB is mixed. A round takes what the underlay's categories say, which the tests compare
with the virtual world; latency and computation are left out.

*agree*: mixing alone, until the workers' distance from their average is a thousandth of what it was, at worst.
*learn*: adapt-while-combine SGD on quadratics that differ from worker to worker, with noise, until the mean over the
workers of the joint loss is within 2 % of the way from its start to its minimum, at the best of seven learning rates.

The paper of FMMD (Sun, Nguyen and He, 2025) claims over 80 % less training time than its baselines, clique, ring and
minimum spanning tree (Prim). The clique here is theirs: a message from each to each. Where it says *relayed*, workers
hand on what others sent. All figures are simulated.

Results: all-reduce, the one-peer ring, the alternating exponential ring and relayed FMMD converge in 4 % of a clique's
time. The one-peer exponential and base-(k+1) graphs take 6 to 7 %, and random matching 12 %.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any

import networkx
import numpy as np
from numpy.typing import NDArray

from shoal.cluster import Cluster, Device, Host, Island, Links, Rule
from shoal.core.network import underlay_of
from shoal.topology import make, matrix, settle, traffic

SITES, EACH, NBYTES, GOAL = 4, 4, 100e6, 1e-3
MBIT = 1e6 / 8
RATES, NEAR = (0.4, 0.2, 0.1, 0.05, 0.025, 0.0125, 0.00625), 0.02
Array = NDArray[np.float64]


def cluster() -> Cluster:
    """Every site is one host, so that its devices share its uplink."""
    names = [f"site-{s}" for s in range(SITES)]
    return Cluster(
        name="edge",
        devices=tuple(
            Device(
                name=f"{name}-{d}",
                host=name,
                kind="cpu",
                flops=1e12,
                memory_bytes=8e9,
                memory_bandwidth_bytes_per_s=1e10,
            )
            for name in names
            for d in range(EACH)
        ),
        hosts={
            name: Host(
                name=name, island=name, up_bytes_per_s=100 * MBIT, down_bytes_per_s=100 * MBIT, memory_bytes=32e9
            )
            for name in names
        },
        islands={name: Island(name=name, number=n) for n, name in enumerate(names)},
        links=Links(
            island={name: name for name in names},
            within_host=Rule(latency_s=0.0, bandwidth_bytes_per_s=1000 * MBIT),
            between=Rule(latency_s=0.0, bandwidth_bytes_per_s=100 * MBIT),
        ),
    )


def candidates(there: Cluster) -> Iterator[tuple[str, Any]]:
    peers = there.peers
    n = len(peers)
    costs = networkx.Graph()
    for i, j in combinations(range(n), 2):
        costs.add_edge(i, j, weight=1.0 / there.link(peers[i], peers[j]).bandwidth_bytes_per_s)
    tree = networkx.minimum_spanning_edges(costs, algorithm="prim", data=False)
    yield "clique", {"name": "matrices", "steps": [np.full((n, n), 1 / n).tolist()]}
    yield "complete (all-reduce)", "complete"
    yield "ring, both neighbours", {"name": "graph", "edges": [[i, (i + 1) % n] for i in range(n)]}
    yield "Prim", {"name": "graph", "edges": [sorted(edge) for edge in tree]}
    yield "ring, one neighbour", "ring"
    yield "one-peer exponential", "one-peer-exponential"
    yield "AER", "alternating-exponential-ring"
    yield "base-2", {"name": "base-k-plus-1", "k": 1}
    yield "base-4", {"name": "base-k-plus-1", "k": 3}
    yield "random matching", "random-matching"
    yield "FMMD", "fmmd"
    yield "FMMD, 60 links", {"name": "fmmd", "links": 60}
    yield "FMMD, 60 links, relayed", {"name": "fmmd", "links": 60, "relay": True}
    yield "FMMD, relayed", {"name": "fmmd", "relay": True}


def agree(period: list[Array]) -> int:
    """Steps of mixing until the worst distance from the average is `GOAL` of what it was."""
    n = len(period[0])
    product = np.eye(n)
    for t in range(100_000):
        product = period[t % len(period)] @ product
        if np.linalg.norm(product - 1.0 / n, ord=2) <= GOAL:
            return t + 1
    raise SystemExit("no agreement")


def learn(period: list[Array], *, limit: int = 4000, size: int = 10) -> int:
    """Steps of adapt-while-combine SGD until the joint loss is as low as the docstring says."""
    n = len(period[0])
    rng = np.random.default_rng(0)
    curvature, centre = rng.uniform(0.1, 1.0, (n, size)), 3.0 + rng.normal(size=(n, size))
    best = (curvature * centre).mean(axis=0) / curvature.mean(axis=0)

    def excess(x: Array) -> float:  # of the joint loss, a quadratic around its minimum; mean over the workers
        return float((curvature.mean(axis=0) * (x - best) ** 2).sum(axis=1).mean())

    fewest = limit
    for lr in RATES:
        x, noise = np.zeros((n, size)), np.random.default_rng(1)
        for t in range(fewest):
            if excess(x) <= NEAR * excess(np.zeros((n, size))):
                fewest = t
                break
            gradient = curvature * (x - centre) + 0.5 * noise.normal(size=(n, size))
            x = period[t % len(period)] @ x - lr * gradient
    return fewest


def main() -> int:
    there = cluster()
    underlay, peers = underlay_of(there), there.peers
    island = {peer: there.island_of(peer) for peer in peers}
    rows = []
    for name, chosen in candidates(there):
        topology = make(settle(chosen, base=Path(), peers=peers, underlay=lambda: underlay))
        steps = range(topology.period(peers, island))
        period = [matrix(topology, peers, island, t) for t in steps]
        sent = [{flow: share * NBYTES for flow, share in traffic(topology, peers, island, t).items()} for t in steps]
        seconds = sum(map(underlay.seconds, sent)) / len(sent)
        rows.append((name, seconds, agree(period), learn(period)))
    clique = rows[0][1] * rows[0][3]
    print("| topology | s per round | rounds to agree | s | rounds to learn | s | of the clique |")
    print("|---|---|---|---|---|---|---|")
    for name, seconds, agreed, learnt in rows:
        to_agree, to_learn = seconds * agreed, seconds * learnt
        last = f"{learnt} | {to_learn:.0f} | {100 * to_learn / clique:.0f} %"
        print(f"| {name} | {seconds:.0f} | {agreed} | {to_agree:.0f} | {last} |")
    return 0


if __name__ == "__main__":
    sys.exit(main())
