"""Random problems for what planners learn: transformers, convolutional networks and other chains, on unlike hosts."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from statistics import fmean

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.core.graph.opgraph import LinearMap, OpGraph
from shoal.planners import Problem
from shoal.systems.coflow.graph import Graph, Node, timeline

sys.path.insert(0, str(Path(__file__).parents[2] / "tests"))
from planners.graphs import chain, random_chain, transformer, with_regions  # pyright: ignore[reportMissingImports]

JOBS = 4
ARRIVAL_S = 4.0
"""The mean time between the arrivals of two jobs."""


def problem(seed: int) -> Problem:
    """On 2 to 16 devices; every third is short of memory."""
    random = Random(seed)
    graph, linear = _model(random)
    micro = random.choice([1, 1, 2, 4])
    need = sum(16 * layer.trainable_numel + micro * layer.saved_bytes for layer in graph.layers)
    where = _cluster(random, sum(layer.flops for layer in graph.layers), 10 ** random.uniform(0.5, 2.5) * need)
    if random.random() < 1 / 3:
        each = need * random.uniform(2.0, 4.0) / len(where.devices)
        room = {host: each * random.uniform(0.7, 1.6) for host in where.hosts}
        where = replace(where, devices=tuple(replace(d, memory_bytes=room[d.host]) for d in where.devices))
    batch, recompute = micro * random.choice([2, 4, 8, 16, 32, 64]), random.random() < 0.3
    return Problem(graph=graph, cluster=where, batch=batch, micro=micro, recompute=recompute, linear=linear)


def _model(random: Random) -> tuple[OpGraph, tuple[LinearMap, ...]]:
    kind = random.choice(["transformer", "transformer", "convolutional", "chain"])
    if kind == "chain":
        return random_chain(random, random.randint(6, 16)), ()
    if kind == "transformer":
        blocks, width = random.randint(2, 12), random.choice([256, 768, 2048])
        vocab, positions = random.choice([256, 32_000]), random.choice([64, 512, 2048])
        graph = transformer(blocks, width=width, vocab=vocab, positions=positions)
        return with_regions(graph, dict.fromkeys(range(1, 2 * blocks + 1), 8)), ()
    depth, side, dense = random.randint(4, 12), random.choice([32, 64, 224]), random.choice([1024, 4096])
    shapes = [(64 << (4 * k // depth), (side >> (4 * k // depth)) ** 2) for k in range(depth)]
    out = [*(channels * pixels for channels, pixels in shapes[:-1]), dense, dense, dense, 1]
    graph = chain(
        [*(18.0 * channels**2 * pixels for channels, pixels in shapes), *[2.0 * dense**2] * 3],
        out=out,
        parameters=[*(9 * channels**2 for channels, _ in shapes), *[dense**2] * 3],
        saved=[8.0 * each for each in out],
    )
    sizes = {"reads": "x", "rows": 1, "inputs": dense, "outputs": dense, "item_bytes": 4}
    return graph, tuple(LinearMap(op=f"op{k}", layer=k, weight=f"w{k}", **sizes) for k in range(depth, depth + 3))


def _cluster(random: Random, flops: float, memory: float) -> Cluster:
    """On which a sample of so many FLOPs takes from 10 ms to 3 s."""
    cards = [0]
    while not 2 <= sum(cards) <= 16:
        cards = [random.choice([1, 1, 1, 2, 4]) for _ in range(random.randint(1, 6))]
    near, islands = 10 ** random.uniform(2, 4.5), min(len(cards), random.choice([1, 1, 2]))
    links = {
        "within_host": (0.01, 10 ** random.uniform(4.7, 6)),
        "within_island": (10 ** random.uniform(-1, 0.5), near),
        "between_islands": (random.uniform(5, 50), near / 10 ** random.uniform(0.3, 1.5)),
    }
    text = "".join(f'defaults.{of} = {{latency="{a:f} ms", bandwidth="{b:f} Mbps"}}\n' for of, (a, b) in links.items())
    text += "".join(f'[[island]]\nname = "i{n}"\n' for n in range(islands))
    speed, spread = flops / 10 ** random.uniform(-2, 0.5) / 1e9, random.choice([1.0, 2.0, 6.0])
    for n, count in enumerate(cards):
        text += f'[[host]]\nname = "h{n}"\nisland = "i{n * islands // len(cards)}"\n'
        text += f'[[device]]\nname = "d{n}"\nhost = "h{n}"\ncount = {count}\nkind = "cuda"\n'
        text += f'speed = "{speed * spread ** random.random():f} GFLOP/s"\nmemory = "{memory / 1e6:.0f} MB"\n'
    return clusters.parse(text)


def coflow_graph(seed: int, coflows: int) -> Graph:
    """Shuffles between random groups of 3 to 6 machines, with heavy-tailed sizes; some are followed by computations."""
    rng, nodes, ends = Random(seed), list[Node](), list[int]()
    machines, compute = range(rng.randint(3, 6)), rng.uniform(0.0, 4.0)
    for _ in range(coflows):
        after = rng.sample(ends, min(len(ends), rng.choice([0, 1, 1, 2])))
        size, loads = rng.lognormvariate(0.0, 0.8), []
        for way in ("up", "down"):
            group = rng.sample(machines, rng.randint(1, 3))
            loads += [((machine, way), size / len(group)) for machine in group]
        nodes.append(Node(tuple(after), tuple(loads), rng.uniform(0.0, 0.1)))
        if rng.random() < 0.5:
            nodes.append(Node((len(nodes) - 1,), (), compute * rng.random()))
        ends.append(len(nodes) - 1)
    return Graph(tuple(nodes))


@dataclass(frozen=True)
class CoflowJobs:
    """Jobs on the same machines as one graph. `jobs` has each one's arrival and nodes."""

    graph: Graph
    jobs: Sequence[tuple[float, range]]

    def completion_s(self, order: Sequence[int]) -> float:
        """The mean time from a job's arrival to its end."""
        ends = timeline(self.graph, order).ends_s
        return fmean(max(ends[k] for k in nodes) - arrival_s for arrival_s, nodes in self.jobs)


def single_job(seed: int, coflows: int = 16) -> CoflowJobs:
    graph = coflow_graph(seed, coflows)
    return CoflowJobs(graph, [(0.0, range(len(graph.nodes)))])


def arriving_jobs(seed: int) -> CoflowJobs:
    random = Random(seed)
    nodes: list[Node] = []
    jobs = []
    arrival_s = 0.0
    for number in range(JOBS):
        arrival = len(nodes)
        nodes.append(Node(delay_s=arrival_s))
        own = coflow_graph(JOBS * seed + number, 8).nodes
        nodes += [replace(node, after=tuple(arrival + 1 + k for k in node.after) or (arrival,)) for node in own]
        jobs.append((arrival_s, range(arrival, len(nodes))))
        arrival_s += random.expovariate(1 / ARRIVAL_S)
    return CoflowJobs(Graph(tuple(nodes)), jobs)
