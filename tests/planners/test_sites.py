"""``auto`` never loses to a part of the cluster."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from planners.graphs import chain
from planners.sites import STATE_BYTES, cluster_text, site, write_job
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.job import Job, load
from shoal.planners import Estimator, Problem, planning
from shoal.planners.op_fence import Options, op_fence
from shoal.planners.search.sites import single_devices, sites


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Job:
    """Its ``auto`` runs one quick planner, which takes all devices if they can hold the model that way."""
    monkeypatch.setattr("shoal.planners.auto.tried", lambda devices: (["equal-compute"], []))
    return load(write_job(tmp_path, ""))


def step_s(job: Job, cluster: Cluster, prefix: str = "") -> float:
    part = replace(cluster, devices=tuple(device for device in cluster.devices if device.name.startswith(prefix)))
    return planning.fit(job, part).plan.prediction.step_s


@pytest.mark.system
@pytest.mark.parametrize("seed", range(6))
def test_no_device_and_no_site_is_faster_than_the_plan(job: Job, seed: int) -> None:
    random = Random(seed)
    parts = [
        site(
            number,
            count=random.randint(1, 3),
            mflops=random.choice([5, 20, 80]),
            memory=random.choice([0.7, 100]) * STATE_BYTES,
            within=random.choice(["100 kbps", "1 Gbps"]),
        )
        for number in range(3)
    ]
    cluster = clusters.parse(cluster_text(*parts, between=random.choice(["20 kbps", "10 Mbps"])))
    rivals = [step_s(job, cluster, prefix) for prefix in (*cluster.peers, "s0", "s1", "s2")]
    assert step_s(job, cluster) <= min(rivals)


@pytest.mark.system
def test_a_site_that_needs_checkpointing_beats_all_sites_without_it(job: Job) -> None:
    job = job.with_values({"memory.name": "resident", "data.sequence": 64, "batch.micro": 1})
    cluster = clusters.parse(cluster_text(*(site(number, memory=0.7e6) for number in range(2))))
    assert not planning.fit(job.with_values({"plan.name": "op-fence"}), cluster).plan.saves_memory
    fitted = planning.fit(job, cluster)
    assert fitted.job.plan.recompute
    assert fitted.plan.peers == ("s0-0", "s0-1")


@pytest.mark.system
def test_a_device_that_checkpoints_each_block_beats_stages_on_slow_links(job: Job) -> None:
    job = job.with_values({"memory.name": "resident", "data.sequence": 64, "batch.micro": 1})
    cluster = clusters.parse(cluster_text(site(0, memory=1e6, within="10 kbps")))
    fitted = planning.fit(job, cluster)
    assert (fitted.job.plan.name, fitted.job.plan.recompute) == ("auto", True)
    assert fitted.plan.peers == ("s0-0",) and not fitted.plan.pipelined


def test_only_parts_that_no_other_surpasses_are_planned() -> None:
    parts = site(0), site(1, mflops=10), site(2, mflops=10, memory=2e9), site(3, mflops=10, within="2 Gbps"), site(4)
    problem = Problem(graph=chain([1.0]), cluster=clusters.parse(cluster_text(*parts)), batch=4, micro=1)
    assert [part.peers for part in single_devices(problem)] == [("s0-0",), ("s2-0",)]
    assert [part.peers[0] for part in sites(problem)] == ["s0-0", "s2-0", "s3-0"]


def test_op_fence_takes_one_of_eight_devices_if_their_links_are_slow() -> None:
    cluster = clusters.parse(cluster_text(site(0, count=8, within="10 kbps")))
    graph = chain([1e6] * 24, out=[1e5] * 24, parameters=10**5)
    problem = Problem(graph=graph, cluster=cluster, batch=64, micro=2)
    draft = op_fence(problem, Options(), Estimator(problem))
    assert [len(stages) for _, stages in draft.routes] == [1]
