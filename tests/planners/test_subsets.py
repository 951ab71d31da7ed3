"""The planner and an elastic run share one search for the devices that train, their shares and their method."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from planners.sites import write_job
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.elastic.replicas.member_state import MemberState
from shoal.elastic.replicas.rules import ReplicaRules
from shoal.elastic.reports import Compute, MemberLinks, MemberReport
from shoal.job import Job, load
from shoal.job.tables import Mix
from shoal.mixing.pricing.job_prices import written_method
from shoal.mixing.pricing.prices import ADAPTIVE, Gradients, Method
from shoal.planners import planning
from shoal.planners.joint import compare
from shoal.preparation.arrangement import Replica
from soak import some

pytestmark = pytest.mark.system

MFLOPS = (5, 10, 20, 20, 20, 40)
"""Speeds that differ by more than the dead band, within which an elastic run distrusts its measurements."""
SETTINGS = ("mixing.policy=fastest", "batch.adjustable=false", "compress.name=none")
"""With a codec between its stages, the planner might prefer a pipeline, which replicas cannot form."""


def drawn_homes(random: Random) -> str:
    """A cluster file with one device in each home, and equal uplinks."""
    uplink = f"{random.choice((0.1, 0.3, 1, 3, 10, 30, 100, 1000))} Mbps"
    latency = f"{random.choice((1, 20))} ms"
    text = f'defaults.within_island = {{ latency = "{latency}", bandwidth = "{uplink}" }}\n'
    for number in range(random.randint(2, 9)):
        text += f"""
        [[host]]
        name = "home-{number}"
        up = "{uplink}"
        down = "{uplink}"
        [[device]]
        name = "card-{number}"
        host = "home-{number}"
        speed = "{random.choice(MFLOPS)} MFLOP/s"
        memory = "1 GB"
        memory_bandwidth = "100 GB/s"
        """
    return text


def fixed_choice(job: Job, cluster: Cluster) -> tuple[Mapping[str, int], Method]:
    chosen = compare(job, cluster, judge=None).chosen
    shares = {device: route.share for route in chosen.plan.routes for device in route.devices}
    return shares, written_method(chosen.job) or Gradients()


def elastic_choice(job: Job, cluster: Cluster) -> tuple[Mapping[str, int], Method]:
    """Of members that have measured what the cluster file says, and that all have the model."""
    job = job.with_values({"plan.name": "data-parallel", "mixing": Mix(name=ADAPTIVE, bucket=job.mixing.bucket)})
    plan = planning.plan(job, cluster)
    reports = {}
    for peer in cluster.peers:
        device = cluster.device(peer)
        speed = Replica(job, plan, device, 1.0).speed
        memory_byte_s = 1 / device.memory_bandwidth_bytes_per_s
        links = {other: cluster.link(peer, other) for other in cluster.peers if other != peer}
        reports[peer] = MemberReport(
            held=MemberState(met=(0,) * len(plan.blocks)),
            compute=Compute(machine=peer, speed=speed, micro=job.batch.micro, memory_byte_s=memory_byte_s),
            links=MemberLinks(near={name: (way.latency_s, way.bandwidth_bytes_per_s) for name, way in links.items()}),
        )
    choice = replace(ReplicaRules(job, plan).tuner(reports), steps=job.run.steps).choose()
    return {peer: choice.shares[peer] for peer in choice.workers}, choice.method


@pytest.mark.parametrize("seed", some(range(60), 8))
def test_on_equal_links_fixed_and_elastic_runs_choose_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr("shoal.planners.auto.tried", lambda devices: (["op-fence"], []))
    random = Random(seed)
    text = drawn_homes(random)
    settings = f"batch.size={random.choice((9, 16, 24))}", f"mixing.bucket={random.choice(('16 KiB', '1 MiB'))}"
    job = load(write_job(tmp_path, text), [*SETTINGS, *settings])
    cluster = clusters.parse(text)
    assert fixed_choice(job, cluster) == elastic_choice(job, cluster)
