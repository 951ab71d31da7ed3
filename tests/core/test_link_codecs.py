"""The codecs that links between stages get by default."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import miniature
from resumed_jobs import resumed
from shoal import cluster as clusters
from shoal import compress
from shoal.analysis.report.planning import plan_lines
from shoal.core import link_codecs
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import load, recipes
from shoal.planners import planning
from shoal.preparation.defaults import open_defaults

pytestmark = pytest.mark.system

AHEAD, BACK = "pc-0>pc-1", "pc-1>pc-0"


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return miniature.write_job(tmp_path_factory.mktemp("pretrained"))


def planned(job: Path, bandwidth: str, *overrides: str, speed: str = "1 GFLOP/s") -> Plan:
    cluster = clusters.load(miniature.write_cluster(job.parent, bandwidth, speed=speed))
    return planning.plan(load(job, overrides), cluster)


@pytest.mark.parametrize(
    ("bandwidth", "speed", "expected"),
    [
        ("1 Mbps", "1 GFLOP/s", {AHEAD: "rotated/8", BACK: "rotated/4"}),
        ("1 Mbps", "30 MFLOP/s", {AHEAD: "rotated/8", BACK: "rotated/8"}),
        ("1 Mbps", "1 MFLOP/s", {}),
        ("100 Mbps", "1 TFLOP/s", {}),
    ],
    ids=["very slow", "slow", "computation dominates", "a millisecond"],
)
def test_the_default_follows_transfer_and_compute_time(
    job: Path, bandwidth: str, speed: str, expected: dict[str, str]
) -> None:
    plan = planned(job, bandwidth, speed=speed)
    assert plan.codecs == expected
    assert plan.prediction is not None
    exact = planned(job, bandwidth, "compress.name=none", speed=speed)
    assert exact.codecs == {} and exact.prediction is not None
    for link, share in ((AHEAD, 8.5 / 32), (BACK, (4.5 if expected.get(BACK) == "rotated/4" else 8.5) / 32)):
        sent, dense = (each.loads[link[:4]].sent_bytes for each in (plan.prediction, exact.prediction))
        assert sent / dense == pytest.approx(share if expected else 1.0, abs=0.1)


@pytest.mark.parametrize(
    ("speed", "forward", "backward"),
    [
        ("1 GFLOP/s", "standardised/4", "rotated/4"),
        ("80 MFLOP/s", "standardised/6", "rotated/4"),
        ("30 MFLOP/s", "rotated/8", "rotated/8"),
    ],
)
def test_compact_links_get_fewer_bits_the_slower_they_are(job: Path, speed: str, forward: str, backward: str) -> None:
    assert planned(job, "1 Mbps", "compress.compact=true", speed=speed).codecs == {AHEAD: forward, BACK: backward}


def test_a_pool_s_codec_keeps_the_small_gradients_of_some_tokens(job: Path) -> None:
    gradients = torch.randn(128, 64, generator=torch.Generator().manual_seed(0)) * torch.logspace(0, -4, 128)[:, None]
    codec = compress.parse(planned(job, "1 Mbps", "compress.compact=true", speed="1 GFLOP/s").codecs[BACK])
    errors = codec.decode(codec.encode(gradients), gradients) - gradients
    assert (errors.norm(dim=1) < 0.25 * gradients.norm(dim=1)).all()


def test_pools_are_compact_unless_they_began_without(job: Path) -> None:
    pool = open_defaults(load(job))
    assert pool.compress.is_compact and not open_defaults(load(job, ["compress.name=rotated"])).compress.is_compact
    assert not open_defaults(resumed(load(job), pool.with_values({"compress.compact": False}))).compress.compact


def test_a_gigabit_link_is_exact_whatever_it_carries(job: Path) -> None:
    large = "batch={size=4096, micro=2048}"
    assert planned(job, "1 Gbps", large, speed="1 TFLOP/s").codecs == {}
    assert planned(job, "900 Mbps", large, speed="1 TFLOP/s").codecs[AHEAD] == "rotated/8"


def test_each_link_is_judged_separately(job: Path, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(
        'defaults.within_island = { latency = "1 ms", bandwidth = "10 Gbps" }\n'
        'defaults.between_islands = { latency = "1 ms", bandwidth = "1 Mbps" }\n'
        'island = [{ name = "x" }, { name = "y" }]\n'
        'device = [{ name = "a", count = 2, island = "x", speed = "1 GFLOP/s", memory = "4 GB" },'
        ' { name = "b", island = "y", speed = "1 GFLOP/s", memory = "4 GB" }]\n'
    )
    cluster = clusters.load(tmp_path / "cluster.toml")
    plan = planning.plan(load(job), cluster)
    assert plan.codecs == {"a-1>b": "rotated/8", "b>a-1": "rotated/4"}
    assert any("rotated/8 on a-1 > b; rotated/4 on b > a-1" in line for line in plan_lines(plan, cluster))


def test_the_default_is_for_pretrained_pipelines_without_a_named_codec(job: Path) -> None:
    scratch = "model={args={layers=2, width=64, heads=2}}"
    assert planned(job, "1 Mbps", scratch).codecs == {}
    assert planned(job, "1 Mbps", scratch, "compress.name=auto").codecs[AHEAD] == "rotated/8"
    assert planned(job, "1 Mbps", "plan.name=data-parallel").codecs == {}
    assert planned(job, "1 Mbps", "compress.gradients=int8").codecs == {BACK: "int8/256"}
    with pytest.raises(UserError, match=r"compress\.bits: .auto. takes no options"):
        load(job, ["compress.bits=4"])


@pytest.mark.parametrize(
    ("stored", "recipe"),
    [('compress={name="none"}', None), ('compress={name="top-k", policy="adaptive", values="int8"}', "fusionllm")],
)
def test_a_resumed_run_keeps_its_codec(job: Path, stored: str, recipe: str | None) -> None:
    before = load(job, [stored])
    now = load(job, recipes.load(recipe).overrides if recipe else ())
    assert now.compress.name != before.compress.name
    assert resumed(now, before).compress.chosen == before.compress.chosen


@pytest.mark.parametrize(
    ("factor", "expected"),
    [(1, "none none none"), (4, "rotated/8 rotated/8 none"), (10, "rotated/4 rotated/6 none")],
)
def test_the_adaptive_policy_gives_slower_links_fewer_bits(job: Path, factor: int, expected: str) -> None:
    seconds = {("a", "b"): 10.0, ("b", "c"): 5.0, ("c", "d"): 1.0}
    policy = link_codecs.policy(load(job, [f'compress={{policy="adaptive", factor={factor}}}']))
    assert " ".join(codec.name for codec in policy(seconds, dict.fromkeys(seconds, 1e6)).values()) == expected
