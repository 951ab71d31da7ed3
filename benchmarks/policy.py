"""Is ``mixing.policy`` as fast as the best single choice? Six jobs on four clusters, simulated in timing mode.

    python benchmarks/policy.py          # about two minutes of CPU

A single choice is one algorithm and codec for all tensors, with one of three bucket sizes that include the default.
Each is simulated for the usual number of steps, as is the policy's choice. The figure is the predicted time for the
progress of one exact step: the step time, with the CPU time of its messages, times the steps that a codec or a late sum
costs. It says nothing about whether those costs in steps are right.
"""

from __future__ import annotations

import sys
import time
from dataclasses import replace

from _timing_jobs import gpt, machines

from shoal import cluster as clusters
from shoal.analysis.predict import step_time
from shoal.analysis.predict.policy import Policy, Search, search_of
from shoal.cluster import Cluster
from shoal.core.plan import Plan, Route, Segment, split
from shoal.job import Job

JOBS = {
    "small": {"layers": 2, "width": 128, "sequence": 128, "batch": 32},
    "deep": {"layers": 6, "width": 192, "sequence": 128, "batch": 16},
    "wide, few tokens": {"layers": 1, "width": 768, "sequence": 16, "batch": 8},
    "large vocabulary": {"layers": 2, "width": 192, "sequence": 128, "batch": 16, "vocab": 30_000},
    "large batch": {"layers": 3, "width": 256, "sequence": 128, "batch": 128},
    "clipped": {"layers": 3, "width": 256, "sequence": 64, "batch": 16, "more": ["optimizer.clip=1.0"]},
}
TWO_SITES = """
island = [{ name = "A" }, { name = "B" }]
defaults.within_island = { latency = "0.2 ms", bandwidth = "1 Gbps" }
defaults.between_islands = { latency = "10 ms", bandwidth = "200 Mbps", shared = true }
[[device]]
name = "a"
island = "A"
count = 2
speed = "50 GFLOP/s"
memory = "16 GiB"
[[device]]
name = "b"
island = "B"
speed = "30 GFLOP/s"
memory = "16 GiB"
"""
CLUSTERS = {
    "3 x 1 Gbit/s": machines(3, "1 Gbps", "0.2 ms"),
    "2 x 100 Mbit/s": machines(2, "100 Mbps", "20 ms"),
    "3 x 20 Mbit/s": machines(3, "20 Mbps", "40 ms"),
    "two sites": clusters.parse(TWO_SITES),
}
SIZES = (1 << 20, 4 << 20, 16 << 20)


def moved(plan: Plan, batch: int, cluster: Cluster) -> Plan:
    """The data-parallel `plan` on `cluster`, without measuring the model again."""
    shares = split(batch, cluster.peers)
    routes = tuple(Route(name=p, segments=(Segment(name="all", device=p),), share=n) for p, n in shares.items())
    return replace(plan, routes=routes, island={peer: cluster.island_of(peer) for peer in cluster.peers})


def compare(job: Job, cluster: Cluster, plan: Plan) -> list[tuple[float, Policy, Policy]]:
    """For "lossless" and "fastest": the policy's cost over the best single choice's, and the two."""
    search, known = Search(job, cluster, moved(plan, job.batch.size, cluster)), dict[object, float]()

    def cost_s(policy: Policy) -> float:
        plan = search.plan_of(policy)
        if (key := (plan.blocks, str(plan.sync))) not in known:
            known[key] = step_time(policy.job(job), cluster, plan, "rehearsal").step_s
        return search.ranked(policy, known[key], {})

    found = []
    for lossy in (False, True):
        chosen = search.best(lossy=lossy)
        best = Policy(chosen.method, SIZES[1])
        for single in (Policy(method, size) for method in search.methods(lossy=lossy) for size in SIZES):
            if search.bound(single) < cost_s(best) and cost_s(single) < cost_s(best):
                best = single
        found.append((cost_s(chosen) / cost_s(best), chosen, best))
    return found


def main() -> None:
    ratios, began = [], time.process_time()
    for name in sys.argv[1:] or JOBS:
        job = gpt(**JOBS[name])
        plan = search_of(job, CLUSTERS["2 x 100 Mbit/s"]).plan
        for where, cluster in CLUSTERS.items():
            for kind, (ratio, chosen, best) in zip(("lossless", "fastest"), compare(job, cluster, plan), strict=True):
                apart = f", {len(chosen.apart)} tensors apart" * bool(chosen.apart)
                better = f"  (best: {best.method.table}, buckets of {best.bucket} B)" * (ratio > 1.005)
                choice = f"{chosen.method.table}{apart}, buckets of {chosen.bucket} B"
                print(f"{name:17} {where:15} {kind:8} {ratio:5.3f}  {choice}{better}", flush=True)
                ratios.append(ratio)
    print(f"policy / best choice: {min(ratios):.3f} to {max(ratios):.3f}; {time.process_time() - began:.0f} s of CPU")


if __name__ == "__main__":
    main()
