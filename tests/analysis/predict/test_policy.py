"""``mixing.policy``: what it chooses, that lossless choices are exact, and that a run keeps its choice."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from analysis.predict import made
from cli.conftest import Ran, shoal
from planners.sites import cluster_text, site, write_job
from runtime.worker.conftest import job_file
from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.analysis.predict.policy import Policy, Search, search_of, with_policy
from shoal.cluster import Cluster
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.errors import Notice, UserError
from shoal.job import dump, load
from shoal.job.stored import load_stored
from shoal.mixing.pricing.job_prices import written_method
from shoal.mixing.pricing.loss_costs import steps_per_exact_step
from shoal.mixing.pricing.prices import FACTORS, GRADIENTS, RING, Deltas, Gradients, Method, allowed_methods
from shoal.planners import planning
from shoal.planners._whole_replicas import StepBounds
from shoal.preparation.defaults import open_defaults

pytestmark = pytest.mark.system

__all__ = ["job_file", "shoal"]

WIDE = (*BASE, "model.args={layers=1, width=32, heads=2}", "data.sequence=6")
EXACT = [method for method in GRADIENTS if method.is_exact]


def pair(bandwidth: str, memory: str = "1 GiB") -> str:
    return f"""
    defaults.within_island = {{ latency = "1 ms", bandwidth = "{bandwidth}" }}
    device = [{{ name = "w", count = 2, speed = "1 GFLOP/s", memory = "{memory}" }}]
    """


def chosen(folder: Path, on: Cluster, *, lossy: bool = True, used_bytes: float = 0.0, steps: int = 200) -> Policy:
    """The policy for steps that compute for 1 s, with 4 MB of gradients, most of which are ready last."""
    plan = made.plan(on, [100_000, 100_000, 800_000], flops=1e9, batch=2)
    plan = replace(plan, costs=replace(plan.costs, memory_bytes=used_bytes))
    return Search(made.job(folder, f"run.steps={steps}", 'mixing.bucket="1 MiB"'), on, plan).best(lossy=lossy)


def test_fast_links_get_plain_all_reduce(tmp_path: Path) -> None:
    assert chosen(tmp_path, clusters.parse(pair("100 Gbps"))) == Policy(RING, 1 << 20)


@pytest.mark.parametrize(
    ("bandwidth", "expected"),
    [("10 Mbps", Gradients("int8", late=True)), ("2 Mbps", Deltas(1)), ("0.2 Mbps", Deltas(6))],
)
def test_slow_links_get_late_sums_or_local_steps_only_if_allowed_and_if_they_fit(
    tmp_path: Path, bandwidth: str, expected: Method
) -> None:
    slow = clusters.parse(pair(bandwidth))
    assert chosen(tmp_path, slow, steps=2000).method == expected
    assert chosen(tmp_path, slow, lossy=False).method in EXACT
    frugal = chosen(tmp_path, slow, used_bytes=2**30 - 1e6).method
    assert isinstance(frugal, Gradients) and not frugal.late


def test_a_job_that_minimises_dollars_sends_less_where_traffic_has_a_price(tmp_path: Path) -> None:
    on = clusters.parse(
        """
        defaults.between_islands = { latency = "1 ms", bandwidth = "100 Gbps", price = "0.1 $/GB" }
        island = [{ name = "a" }, { name = "b" }]
        device = [
            { name = "x", island = "a", speed = "1 GFLOP/s", memory = "1 GiB", price_per_hour = "0.1 $/h" },
            { name = "y", island = "b", speed = "1 GFLOP/s", memory = "1 GiB", price_per_hour = "0.1 $/h" },
        ]
        """
    )
    plan = made.plan(on, [1_000_000], flops=1e9, batch=2)
    jobs = [made.job(tmp_path, 'mixing={name="auto"}', f"plan.objective={each}") for each in ("time", "dollars")]
    jobs = [job.with_values({"run.steps": 2000}) for job in jobs]
    fastest, cheapest = (Search(job, on, plan).best(lossy=True).method for job in jobs)
    assert fastest == RING
    assert isinstance(cheapest, Deltas) and cheapest.period > 1


def test_tensors_with_time_to_travel_stay_exact(tmp_path: Path) -> None:
    policy = chosen(tmp_path, clusters.parse(pair("80 Mbps")))
    assert policy.method.codec == "int8" and policy.other.codec == "none" and "p0" in policy.apart


@pytest.mark.parametrize("method", EXACT, ids=lambda method: f"{method.algorithm}-{method.hops}")
@pytest.mark.parametrize("grouped", [False, True], ids=["whole", "grouped"])
def test_without_a_codec_every_policy_trains_as_one_process(job_file: Path, method: Method, grouped: bool) -> None:
    apart = frozenset({"blocks.0.feed.down.weight", "norm.weight"} if grouped else ())
    policy = Policy(method, 4096, apart, FACTORS)
    job = load(job_file, WIDE)
    cluster = clusters.local(3)
    plan = check_exact(policy.job(job), cluster)
    simulated = search_of(job, cluster).plan_of(policy)
    assert (plan.blocks, plan.sync) == (simulated.blocks, simulated.sync)


@pytest.mark.parametrize("key", ['name="gossip"', 'codec="int8"', 'group=[{parameters="*", name="none"}]'])
def test_a_policy_refuses_keys_that_it_would_overwrite(tmp_path: Path, key: str) -> None:
    with pytest.raises(UserError, match=rf"mixing\.{key.partition('=')[0]}.*mixing\.policy chooses this"):
        made.job(tmp_path, f'mixing={{policy="fastest", {key}}}')


def test_an_elastic_run_fixes_the_options_that_lossless_needs(job_file: Path) -> None:
    jobs = [open_defaults(load(job_file, [f'mixing={{policy="{name}"}}'])) for name in ("lossless", "fastest")]
    assert [job.mixing.chosen for job in jobs] == [
        {"name": "adaptive", "codec": "none", "late": False},
        {"name": "adaptive"},
    ]
    assert all(job.mixing.reason in planning.fit(job, clusters.local(1)).notes[0] for job in jobs)


@pytest.mark.parametrize("table", ["{}", '{policy="fastest"}', '{name="auto"}', '{name="adaptive"}'])
def test_every_spelling_lets_an_elastic_run_choose_freely(job_file: Path, table: str) -> None:
    job = open_defaults(load(job_file, [f"mixing={table}"]))
    assert is_adaptive(job)
    assert job.mixing.chosen == {"name": "adaptive"}


def test_an_elastic_job_that_minimises_dollars_can_be_stored(job_file: Path, tmp_path: Path) -> None:
    job = load(job_file, ['mixing={name="auto"}', "plan.objective=dollars"])
    with pytest.warns(Notice, match=r"plan\.objective"):
        job = open_defaults(job)
    stored = tmp_path / "stored.toml"
    stored.write_text(dump(job))
    assert load_stored(stored).mixing.name == "adaptive"


def test_the_choice_is_shown_stored_and_kept(shoal: Callable[..., Ran], job_file: Path, tmp_path: Path) -> None:
    (cluster := tmp_path / "cluster.toml").write_text(pair("1 Mbps"))
    settings = [word for each in (*WIDE, 'mixing={policy="fastest"}', "run.sample=0") for word in ("--set", each)]
    arguments = (job_file, "--cluster", cluster, *settings)
    assert "with plain all-reduce it would take" in shoal("plan", *arguments).out
    with pytest.warns(Notice, match="with plain all-reduce it would take"):
        assert shoal("simulate", *arguments, "--runs", tmp_path, "--steps", 2).status == 0
    stored = load_stored(file := next(tmp_path.glob("*/1/job.toml"))).mixing
    cluster.write_text(pair("100 Gbps"))
    with pytest.warns(Notice, match=re.escape(stored.reason)):
        ran = shoal("simulate", *arguments, "--runs", tmp_path, "--steps", 4, "--resume")
    assert ran.status == 0, ran.err
    assert load_stored(file).mixing == stored and load_stored(file).run.steps == 4


def test_both_planners_print_the_cost_in_steps_without_the_margin(tmp_path: Path) -> None:
    text = cluster_text(site(0, count=4, within="400 kbps"))
    file = write_job(tmp_path, text)
    reasons = []
    for planner in ("data-parallel", "auto"):
        job = with_policy(load(file, ["mixing.policy=fastest", f"plan.name={planner}"]), clusters.parse(text))
        steps = steps_per_exact_step(job.mixing.extra, members=4, steps=job.run.steps, all_weights=True)
        assert job.mixing.reason.endswith(f"allows for {steps - 1:.0%} more steps to the same loss")
        reasons.append(job.mixing.reason.partition(":")[0])
    assert reasons[0] == reasons[1] and reasons[0].startswith("local steps")


def test_an_elastic_run_is_offered_only_the_methods_that_it_can_use(tmp_path: Path) -> None:
    on = clusters.parse(pair("1 Gbps"))
    group = StepBounds(made.job(tmp_path), on, made.plan(on, [1000], flops=1e9, batch=2)).group
    everything = [*allowed_methods({}, group, can_stream=True, elastic=False)]
    elastic = [*allowed_methods({}, group, can_stream=True)]
    assert RING in everything and RING not in elastic
    assert elastic == [method for method in everything if method.is_elastic]
    for method in everything:
        assert written_method(Policy(method, 1).job(made.job(tmp_path))) == method
