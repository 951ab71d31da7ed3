"""Experiments on simulating and scheduling networks; see claims.toml."""

from __future__ import annotations

import time
from dataclasses import replace
from statistics import fmean

from comparisons import Figures
from problems import arriving_jobs, single_job
from rows import Row, cluster_of, job_of

from shoal import cluster as clusters
from shoal.planners import planning
from shoal.simulation.jobs import rehearse
from shoal.systems.coflow.policies import POLICIES

CASES = 100
UNSEEN_GRAPHS = 2 * 10**6
"""Policies are trained on graphs with lower seeds."""


def hygra() -> Figures:
    row = Row(mixing='name="all-reduce"', steps=2, workers=4, islands=2, speed="20 TFLOP/s", memory="24 GiB")
    row = replace(row, near=("0.1 ms", "10 Gbps"), far=("0.5 ms", "1 Gbps"))
    row = row.having("model.args={layers=12, width=768, heads=12}", "data.sequence=1024", "batch={size=32, micro=2}")
    cluster = clusters.parse(cluster_of(row))
    speed_ups = []
    errors = []
    for kind in ('mixing={name="all-reduce"}', 'mixing={name="gossip", topology="ring"}', 'plan={name="even"}'):
        adaptive = row.having(kind, 'run.wait_deadline="10 h"').with_recipe("hygra")
        plan = planning.plan(job_of(adaptive), cluster)
        simulated_s = {}
        cpu_s = {}
        for network, side in {"packets": adaptive.variant('simulate.network="packets"'), "adaptive": adaptive}.items():
            job = job_of(side)
            began = time.process_time()
            simulated_s[network] = rehearse(job, cluster, plan, timing=True).or_raise().seconds
            cpu_s[network] = time.process_time() - began
        speed_ups.append(cpu_s["packets"] / cpu_s["adaptive"])
        errors.append(abs(simulated_s["adaptive"] / simulated_s["packets"] - 1))
    return {"least speed-up of simulating": min(speed_ups), "largest error, %": 100 * max(errors)}


def coflow() -> Figures:
    shipped = job_of(Row(mixing="").with_recipe("coflow")).plan.transfer_order
    assert shipped is not None
    workloads = {
        "one job": [single_job(UNSEEN_GRAPHS + seed, 32) for seed in range(CASES)],
        "arriving jobs": [arriving_jobs(UNSEEN_GRAPHS + seed) for seed in range(CASES)],
    }
    figures: Figures = {}
    for name, cases in workloads.items():
        means = {
            key: fmean(case.completion_s(policy(case.graph)) for case in cases) for key, policy in POLICIES.items()
        }
        print(f"  {name}: {means}")
        learned_s = means.pop(shipped)
        figures[f"{name}: time ÷ best heuristic's"] = learned_s / min(means.values())
    return figures
