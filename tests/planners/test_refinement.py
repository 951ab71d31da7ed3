"""``auto`` refines its replicas with the search of the default planner, and so never loses to it."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from planners.sites import cluster_text, site, write_job
from resumed_jobs import resumed
from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.analysis.predict import settle
from shoal.analysis.predict.planners import fitted
from shoal.analysis.predict.policy import joint_comparison
from shoal.cluster import Cluster
from shoal.job import Job, load
from shoal.mixing.pricing.job_prices import steps_of
from shoal.planners import planning
from soak import some

pytestmark = pytest.mark.system

FEW_TOKENS = ("model.args={layers=1, width=128, heads=2, tied=false}", "data.sequence=2", "batch={size=8}")
"""The factors of its gradients are fewer bytes than the gradients."""
UNEQUAL = cluster_text(site(0, count=1, mflops=3), site(1, count=1, mflops=1), between="4 Mbps")


@pytest.fixture(autouse=True)
def quick_auto(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.planners.auto.tried", lambda devices: (["op-fence"], []))


def cost_s(job: Job, cluster: Cluster) -> float:
    found = fitted(settle(job, cluster), cluster)
    return found.plan.prediction.step_s * steps_of(found.job, found.plan)


def seeded_cluster(random: Random) -> str:
    """Two to four devices at one or two sites. Their links range from hidden transfers to streamed deltas."""
    counts = random.choice([(2,), (3,), (4,), (1, 1), (2, 1), (2, 2)])
    kbps = 10 ** random.uniform(2.5, 4.7)
    sites = [
        site(number, count=count, mflops=round(random.uniform(15, 25)), within=f"{kbps:.0f} kbps")
        for number, count in enumerate(counts)
    ]
    return cluster_text(*sites, between=f"{kbps / random.uniform(1, 4):.0f} kbps")


@pytest.mark.parametrize("seed", some([20, *range(20), *range(21, 50)], 3))
def test_auto_never_loses_to_the_default_planner(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    text = seeded_cluster(random)
    settings = [
        *random.choice([(), (), FEW_TOKENS]),
        f"mixing.policy={random.choice(['fastest', 'fastest', 'lossless'])}",
    ]
    file = write_job(tmp_path, text)
    cluster = clusters.parse(text)
    default_s = cost_s(load(file, [*settings, "plan.name=data-parallel"]), cluster)
    assert cost_s(load(file, settings), cluster) <= 1.02 * default_s


def test_unequal_replicas_are_refined_and_a_resumed_run_finds_them_again(tmp_path: Path) -> None:
    job = load(write_job(tmp_path, UNEQUAL), [*FEW_TOKENS, "mixing.policy=lossless"])
    cluster = clusters.parse(UNEQUAL)
    found = joint_comparison(job, cluster, lambda *_: None)
    plan = found.chosen.plan
    assert found.job.mixing.name == "caramel" and [route.share for route in plan.routes] == [6, 2]
    again = resumed(job, found.job)
    assert fitted(again, cluster).plan == plan
    assert planning.fit(again, cluster).plan.routes == plan.routes
    assert len(fitted(again, clusters.parse(cluster_text(site(0, count=1)))).plan.peers) == 1


def test_whole_replicas_with_unequal_shares_send_factors_and_train_as_one_process(tmp_path: Path) -> None:
    settings = [*BASE, *FEW_TOKENS, "mixing.name=poseidon", "plan.name=auto", "plan.whole_replicas=true"]
    cluster = clusters.parse(UNEQUAL.replace("4 Mbps", "1 Gbps"))
    plan = check_exact(load(write_job(tmp_path, UNEQUAL), [*settings, "batch.micro=8"]), cluster)
    assert [route.share for route in plan.routes] == [6, 2] and not plan.pipelined
    assert {block.rows for block in plan.blocks} == {(), (12, 4)}


def test_a_run_of_an_earlier_version_keeps_its_replicas_of_the_graph(tmp_path: Path) -> None:
    mixing = 'mixing={name="adaptive", period=2, policy="fastest", reason="chosen earlier"}'
    plan = fitted(load(write_job(tmp_path, UNEQUAL), [mixing]), clusters.parse(UNEQUAL)).plan
    assert plan.found_by == "equal replicas" and plan.pipelined
