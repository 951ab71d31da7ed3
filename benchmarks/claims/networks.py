"""Experiments on simulating and scheduling networks; see claims.toml."""

from __future__ import annotations

import time
from dataclasses import replace
from random import Random
from statistics import fmean

from comparisons import Figures
from problems import coflow_graph
from rows import Row, cluster_of, job_of

from shoal import cluster as clusters
from shoal.core.coflows import POLICIES, Graph, Node, timeline
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

UNSEEN_GRAPHS = 10**6
"""The learned policy was trained on lower seeds."""
JOBS = 4
ARRIVAL_S = 4.0
"""The mean time between the arrivals of two jobs."""


def hygra() -> Figures:
    row = Row(mixing='name="all-reduce"', steps=2, workers=4, islands=2, speed="20 TFLOP/s", memory="24 GiB")
    row = replace(row, near=("0.1 ms", "10 Gbps"), far=("0.5 ms", "1 Gbps"))
    row = row.having("model.args={layers=12, width=768, heads=12}", "data.sequence=1024", "batch={size=32, micro=2}")
    cluster = clusters.parse(cluster_of(row))
    speed_ups = []
    errors = []
    for kind in ('mixing={name="all-reduce"}', 'mixing={name="gossip", topology="ring"}', 'plan={name="even"}'):
        plan = planning.plan(job_of(row.having(kind)), cluster)
        simulated_s = {}
        cpu_s = {}
        for network in ("packets", "adaptive"):
            job = job_of(row.having(kind, f'simulate.network="{network}"', 'run.wait_deadline="10 h"'))
            began = time.process_time()
            simulated_s[network] = rehearse(job, cluster, plan, timing=True).or_raise().seconds
            cpu_s[network] = time.process_time() - began
        speed_ups.append(cpu_s["packets"] / cpu_s["adaptive"])
        errors.append(abs(simulated_s["adaptive"] / simulated_s["packets"] - 1))
    return {"least speed-up of simulating": min(speed_ups), "largest error, %": 100 * max(errors)}


def _arriving_jobs(seed: int) -> tuple[Graph, list[tuple[float, range]]]:
    """Several jobs on the same machines as one graph, and each one's arrival and nodes."""
    random = Random(seed)
    nodes: list[Node] = []
    jobs = []
    arrival_s = 0.0
    for number in range(JOBS):
        arrival = len(nodes)
        nodes.append(Node(delay_s=arrival_s))
        own = coflow_graph(UNSEEN_GRAPHS + JOBS * seed + number, 8).nodes
        nodes += [replace(node, after=tuple(arrival + 1 + k for k in node.after) or (arrival,)) for node in own]
        jobs.append((arrival_s, range(arrival, len(nodes))))
        arrival_s += random.expovariate(1 / ARRIVAL_S)
    return Graph(tuple(nodes)), jobs


def coflow() -> Figures:
    def completion_s(policy: str, seed: int) -> float:
        graph, jobs = _arriving_jobs(seed)
        ends = timeline(graph, POLICIES[policy](graph)).ends_s
        return fmean(max(ends[k] for k in nodes) - arrival_s for arrival_s, nodes in jobs)

    def step_s(policy: str, seed: int) -> float:
        graph = coflow_graph(UNSEEN_GRAPHS + seed, 32)
        return timeline(graph, POLICIES[policy](graph)).makespan_s

    figures = {}
    for name, seconds in (("one job", step_s), ("arriving jobs", completion_s)):
        means = {policy: fmean(seconds(policy, seed) for seed in range(100)) for policy in POLICIES}
        print(f"  {name}: {means}")
        learned = means.pop("learned")
        figures[f"{name}: time ÷ best heuristic's"] = learned / min(means.values())
    return figures
