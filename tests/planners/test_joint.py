"""``auto`` with ``mixing.policy``: what it chooses, and that its prices are those of an elastic run."""

from __future__ import annotations

from pathlib import Path

import pytest

from planners.sites import STATE_BYTES, cluster_text, site, write_job
from resumed_jobs import resumed
from shoal import cluster as clusters
from shoal.core.network.measured import LinkTable
from shoal.job import Job, load
from shoal.mixing.pricing.job_prices import steps_of
from shoal.planners import planning
from shoal.planners.costs.links import LinkCosts
from shoal.planners.costs.replica_links import ReplicaLinks
from shoal.planners.joint import Comparison, compare
from shoal.simulation.jobs import judge

FAR_PAIRS = cluster_text(*(site(number, within="400 kbps") for number in range(2)))
SMALL_PAIRS = cluster_text(*(site(number, within="400 kbps", memory=1.5 * STATE_BYTES) for number in range(2)))
RESIDENT = ("memory.name=resident", "plan.recompute=false")


@pytest.fixture(autouse=True)
def quick_auto(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.planners.auto.tried", lambda devices: (["op-fence"], []))


def compared(folder: Path, cluster: str, *settings: str) -> tuple[Job, Comparison]:
    job = load(write_job(folder, cluster), ["mixing.policy=fastest", *settings])
    return job, compare(job, clusters.parse(cluster), judge=judge)


@pytest.mark.system
def test_far_devices_stream_deltas_and_the_job_finds_their_plan_again(tmp_path: Path) -> None:
    _, found = compared(tmp_path, FAR_PAIRS)
    chosen = found.chosen
    assert [len(route.segments) for route in chosen.plan.routes] == [1] * 4
    assert found.job.mixing.extra["period"] > 1 and found.job.mixing.extra["momentum"] > 0
    assert found.alone.step_s / (chosen.step_s * steps_of(chosen.job, chosen.plan)) > 2
    assert planning.fit(found.job, clusters.parse(FAR_PAIRS), judge=judge).plan.routes == chosen.plan.routes
    by_formula = planning.fit(found.job, clusters.parse(FAR_PAIRS)).plan.prediction.step_s
    assert by_formula == pytest.approx(chosen.step_s, rel=0.1)


@pytest.mark.system
def test_a_resumed_run_keeps_the_codec_and_the_schedule_of_its_pipelines(tmp_path: Path) -> None:
    job, found = compared(tmp_path, SMALL_PAIRS, *RESIDENT)
    assert [route.devices for route in found.chosen.plan.routes] == [("s0-0", "s0-1"), ("s1-0", "s1-1")]
    assert found.job.compress.name == "rotated"
    again = resumed(job, found.job.with_values({"plan.schedule": "eager-1f1b"}))
    assert all(
        getattr(again, name).model_dump() == getattr(found.job, name).model_dump() for name in ("mixing", "compress")
    )
    assert again.plan.schedule == "eager-1f1b"


@pytest.mark.system
@pytest.mark.parametrize("setting", ["mixing.policy=lossless", "compress.name=none"])
def test_nothing_is_compressed_between_stages_unless_the_job_allows_it(tmp_path: Path, setting: str) -> None:
    _, found = compared(tmp_path, SMALL_PAIRS, *RESIDENT, setting)
    assert not found.chosen.plan.codecs
    assert (steps_of(found.chosen.job, found.chosen.plan) == 1) == (setting == "mixing.policy=lossless")


@pytest.mark.system
def test_fast_links_keep_exact_gradients(tmp_path: Path) -> None:
    _, found = compared(tmp_path, cluster_text(site(0, count=3)))
    assert found.chosen is found.exact and len(found.chosen.plan.peers) == 3
    assert found.job.mixing.reason.startswith("exact gradients")


@pytest.mark.parametrize(("codec", "steps"), [("int4", 1.08), ("int8", 1.02)])
def test_a_codec_that_the_job_names_has_its_price(tmp_path: Path, codec: str, steps: float) -> None:
    job = load(write_job(tmp_path, ""), ["plan.name=data-parallel", f'mixing={{name="adaptive", codec="{codec}"}}'])
    assert steps_of(job, planning.plan(job, clusters.local(2))) == steps


def test_replicas_share_only_the_links_that_the_cluster_shares() -> None:
    text = cluster_text(*map(site, range(3)), between="8 Mbps")
    replicas = [(f"s{number}-0", f"s{number}-1") for number in range(3)]
    names = [first for first, _ in replicas]

    def byte_s(text: str) -> float:
        return ReplicaLinks(LinkCosts(clusters.parse(text)), replicas, [0.25, 0.75]).all_to_all_byte_s(names, names)

    assert byte_s(text) == pytest.approx(0.75e-6)
    assert byte_s(text.replace('"8 Mbps"', '"8 Mbps", shared = true')) == pytest.approx(1e-6)
    measured = LinkTable({name: dict.fromkeys(names, (0.0, 1e6)) for name in names}, names)
    assert measured.all_to_all_byte_s(names, names) == pytest.approx(2e-6)
