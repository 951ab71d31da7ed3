"""Forecasts: what can be chosen, the number and its source, dollars, and the choice that a job leaves open."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import soak
from analysis.predict import made
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict import forecast, settle
from shoal.analysis.predict.choices import EVERY_STEP, Choice, Wanted, choices, plan_of
from shoal.analysis.predict.crossover import crossover, relinked
from shoal.analysis.predict.forecast import forecasts_of
from shoal.analysis.predict.step import formula_of
from shoal.core.plan import Sync
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.tables import Mix
from shoal.mixing.pricing.prices import GRADIENTS, Deltas
from shoal.simulation.jobs.steady_state import measured_steps

pytestmark = pytest.mark.system

TEXT = """
defaults.within_island = { latency = "0.2 ms", bandwidth = "1 Gbps" }
defaults.between_islands = { latency = "20 ms", bandwidth = "50 Mbps", price = "0.1 $/GB" }
island = [{ name = "a" }, { name = "b" }]
host = [{ name = "node", island = "a", price_per_hour = "2 $/h" }]
device = [
  { name = "x", host = "node", count = 2, speed = "20 GFLOP/s", memory = "1 GiB", price_per_hour = "0.5 $/h" },
  { name = "y", island = "b", count = 2, speed = "20 GFLOP/s", memory = "1 GiB", price_per_hour = "1 $/h" },
]
"""
PLANNED = {"flops": 1e8, "batch": 16}


@pytest.fixture
def on() -> clusters.Cluster:
    return clusters.parse(TEXT)


def test_every_mixing_on_every_topology_is_forecast(tmp_path: Path, on: clusters.Cluster) -> None:
    wanted = Wanted(topologies=() if soak.thorough else ("ring", "complete", "graph"))
    found = forecasts_of(made.job(tmp_path), on, made.plan(on, (300_000,) * 2, **PLANNED), wanted=wanted)
    assert {str(each.choice) for each in found.all} >= {"all-reduce", "gossip on ring", "gossip on complete", "none"}
    for each in found.all:
        assert each.source == "rehearsal" and each.step_s == each.rehearsed_s
        assert each.hidden == (each.exposed_s <= 0.02 * each.compute_s)
        assert each.to_json()["step_s"] == each.step_s
    assert found.best("time").choice.exact
    assert found.best("time").step_s == min(each.step_s for each in found.all if each.choice.exact)
    assert found.best("time", exact=False).step_s == min(each.step_s for each in found.all if each.choice.agrees)
    known = {
        name: why for name, why in found.refused.items() if "dmsgd" in name or "zero-one" in name or "graph" in name
    }
    assert "its own momentum" in known["dmsgd on ring"] and "implements AdamW itself" not in known["zero-one-adam"]
    assert "options of its own" in known["gossip on graph"]


def test_a_choice_is_exact_if_its_method_is(tmp_path: Path) -> None:
    job = made.job(tmp_path)
    for method in (*GRADIENTS, Deltas(period=2)):
        written = job.with_values({"mixing": Mix.model_validate(method.table)})
        assert Choice.of(written).exact == method.is_exact, method
    assert not Choice(mixing="gossip", topology="complete").exact


def test_dollars_are_rent_and_traffic(tmp_path: Path, on: clusters.Cluster) -> None:
    """2 $/h of a host, 2 × 0.5 and 2 × 1 $/h of devices; 0.1 $/GB of what crosses between islands."""
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    found = forecasts_of(made.job(tmp_path), on, plan, rehearse=False)
    assert {each.choice.mixing for each in found.all} == {*EVERY_STEP, "none"}
    for each in found.all:
        assert each.formula is not None and each.dollars is not None
        crossing = sum(n for (a, b), n in each.formula.link_bytes.items() if a[0] != b[0])
        assert each.dollars == pytest.approx(5.0 / 3600 * each.step_s + 0.1e-9 * crossing)
        assert each.source in ("formula", "rough formula")
    cheap = found.best("dollars")
    assert cheap.dollars == min(each.dollars or 0.0 for each in found.all if each.choice.exact)


def test_what_a_crowd_says_is_rehearsed_briefly_or_not_at_all(tmp_path: Path) -> None:
    """Everybody writes to everybody about each block: 40² · 2 messages are two steps' worth, 40² · 13 too many."""
    on, job = made.cluster("regions", 40, 0), made.job(tmp_path, "batch.size=80")
    wanted = Wanted(mixings=["direct-all-reduce"])
    for blocks, source in ((2, "rehearsal"), (13, "rough formula")):
        plan = made.plan(on, (30_000,) * blocks, flops=1e8, batch=80)
        (found,) = forecasts_of(job, on, plan, wanted=wanted).all
        assert found.source == source and found.formula is not None
        assert found.step_s == pytest.approx(found.formula.step_s, rel=0.2)
    for choice, brief in (
        (Choice(mixing="direct-all-reduce"), True),
        (Choice(mixing="gossip", topology="ring"), False),
    ):
        assert (measured_steps(choice.job(job), plan_of(job, on, plan, choice)) == (1, 1)) is brief


def test_all_mixings_of_a_plan_repeat_themselves_in_the_steps_that_count(tmp_path: Path, on: clusters.Cluster) -> None:
    plan = made.plan(on, (300_000,) * 2, **PLANNED)
    groups = [
        Sync(blocks=(block.name,), mixing={"name": "local-sgd", "period": period}, topology=None)
        for block, period in zip(plan.blocks, (3, 5), strict=True)
    ]
    job, plan = made.job(tmp_path), replace(plan, sync=tuple(groups))
    assert measured_steps(job, plan) == (15, 4)
    assert formula_of(job, on, plan) is None


def test_traffic_of_mixings_without_a_formula_has_its_price(tmp_path: Path, on: clusters.Cluster) -> None:
    """By hand: a ring x, x, y, y crosses between the islands at two places.

    DiLoCo sends 2 (n - 1) / n of the model per worker, once in 12 steps; gossip in fp16 half the model in every step.
    """
    plan, model = made.plan(on, (300_000,) * 3, **PLANNED), 3 * 300_000 * 4
    job = made.job(tmp_path, 'mixing={name="diloco", period=12}')
    for name, codec, crossing in (("diloco", "none", 2 * 2 * 3 / 4 * model / 12), ("gossip", "fp16", 2 * model / 2)):
        wanted = Wanted(mixings=[name], topologies=["ring"], codecs=[codec])
        found = forecasts_of(job, on, plan, wanted=wanted).all[0]  # DiLoCo may have a ring, too: not this one
        assert found.choice.topology == (None if name == "diloco" else "ring")
        assert found.formula is None and found.dollars is not None
        assert found.dollars - 5.0 / 3600 * found.step_s == pytest.approx(0.1e-9 * crossing, rel=1e-3)


def test_dollars_without_prices_are_refused(tmp_path: Path) -> None:
    on = made.cluster("lan", 3, 1)
    found = forecasts_of(made.job(tmp_path), on, made.plan(on, (20_000,), **PLANNED), rehearse=False)
    assert all(each.dollars is None for each in found.all)
    with pytest.raises(UserError, match=r"no prices.*price_per_hour"):
        found.best("dollars")


def test_a_named_topology_is_the_only_one_looked_at(tmp_path: Path, on: clusters.Cluster) -> None:
    job = made.job(tmp_path, 'mixing={name="gossip", topology="ring"}')
    assert {each.shape_name for each in choices(job)} == {None, "ring"}


def test_what_is_wanted_is_all_that_is_looked_at(tmp_path: Path) -> None:
    wanted = Wanted(mixings=["gossip", "choco", "none"], topologies=["ring", "complete"], codecs=["int8", "none"])
    looked_at = [str(each) for each in choices(made.job(tmp_path), wanted)]
    assert looked_at == [
        *(
            f"{name} on {shape} in {codec}"
            for name in ("gossip", "choco")
            for codec in ("int8", "none")
            for shape in ("ring", "complete")
        ),
        "none",
    ]


def test_fewer_bytes_are_predicted_for_codecs(tmp_path: Path, on: clusters.Cluster) -> None:
    """int8 sends a byte for four, and a scale per block of elements; where a link is slow a step is shorter for it."""
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    wanted = Wanted(mixings=["gossip"], topologies=["ring"], codecs=["none", "int8", "top-k/0.01"])
    found = forecasts_of(made.job(tmp_path), on, plan, wanted=wanted)
    whole, coded = found.all
    assert whole.choice.is_every_step and not coded.choice.is_every_step and coded.formula is None
    assert 0.25 < coded.sent_bytes / whole.sent_bytes < 0.27 and coded.step_s < whole.step_s
    assert "top-k/0.01" in found.refused["gossip on ring in top-k/0.01"]


def test_what_takes_a_codec_is_looked_at_once_more_on_its_fastest_topology(
    tmp_path: Path, on: clusters.Cluster
) -> None:
    """Once per mixing, after all others; not where the job names a codec itself, nor where nothing is rehearsed."""
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    wanted = Wanted(mixings=["gossip", "none", "all-reduce"], topologies=["ring", "complete"], lighter="int8")
    found = forecasts_of(made.job(tmp_path), on, plan, wanted=wanted)
    *before, reduced, mixed = found.all
    assert [reduced, mixed] == list(found.lighter)
    assert [str(each.choice) for each in before] == ["gossip on ring", "gossip on complete", "none", "all-reduce"]
    fastest = min(before[:2], key=lambda each: each.step_s).choice
    assert (str(reduced.choice), str(mixed.choice)) == ("all-reduce in int8", f"{fastest} in int8")
    assert reduced.step_s < before[3].step_s and 0.25 < reduced.sent_bytes / before[3].sent_bytes < 0.27
    assert found.best("time") not in found.lighter
    own = made.job(tmp_path, 'mixing={name="all-reduce", codec="fp16"}')
    assert not forecasts_of(own, on, plan, wanted=Wanted(mixings=["all-reduce"], lighter="int8")).lighter
    assert not forecasts_of(made.job(tmp_path), on, plan, wanted=wanted, rehearse=False).lighter


def test_a_mixing_that_rarely_exchanges_is_rehearsed_over_whole_periods(tmp_path: Path, on: clusters.Cluster) -> None:
    """DiLoCo sends the model once in 12 steps: 2 (n - 1) / n of it per worker."""
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    job = made.job(tmp_path, 'mixing={name="diloco", period=12}')
    (found,) = forecasts_of(job, on, plan, wanted=Wanted(mixings=["diloco"])).all
    assert found.sent_bytes == pytest.approx(2 * 3 / 4 * 4 * 3 * 300_000 * 4 / 12, rel=1e-3)
    rare = made.job(tmp_path, 'mixing={name="diloco", period=600}')
    found = forecasts_of(rare, on, plan, wanted=Wanted(mixings=["diloco"]))
    with pytest.raises(UserError, match="diloco: its cycle is 600 steps long"):
        found.best("time", exact=False)


def test_servers_compute_nothing(tmp_path: Path, on: clusters.Cluster) -> None:
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    wanted = Wanted(mixings=["parameter-server", "none"])
    served, alone = forecasts_of(made.job(tmp_path, "batch.size=16"), on, plan, wanted=wanted).all
    assert served.choice.mixing == "parameter-server"
    assert served.compute_s == pytest.approx(alone.compute_s * 6 / 4, rel=0.2)  # 16 samples over 3, not 4


def test_an_open_choice_is_settled_and_the_rest_of_the_job_stays(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("a shoal of fish has no leader\n" * 200)
    (tmp_path / "job.toml").write_text(
        """
        [model]
        args = { layers = 1, width = 16, heads = 2 }
        [data]
        source = "files"
        files = ["text.txt"]
        sequence = 8
        [batch]
        size = 8
        [mixing]
        name = "auto"
        bucket = "1 MiB"
        """
    )
    job = jobs.load(tmp_path / "job.toml")
    assert job == jobs.load(tmp_path / "job.toml", ['mixing={policy="fastest", bucket="1 MiB"}'])
    settled = settle(job, made.cluster("lan", 2, 3))
    assert settled.mixing.reason and settled.mixing.bucket == 1024**2
    assert settled.model_copy(update={"mixing": job.mixing}) == job
    assert settle(settled, made.cluster("lan", 2, 3)) is settled
    dear = jobs.load(tmp_path / "job.toml", ["plan.objective=dollars"])
    with pytest.raises(UserError, match=r"plan\.objective.*no prices"):
        settle(dear, made.cluster("lan", 2, 3))


@pytest.mark.parametrize(
    ("override", "told"),
    [
        ("plan.name=even", "plan.objective"),
        ("mixing.name=all-reduce", "plan.objective"),
        ("mixing.colour=red", "mixing.colour"),
        ("mixing.topology=ring", "mixing.topology"),
    ],
)
def test_keys_that_a_policy_would_ignore_are_refused(tmp_path: Path, override: str, told: str) -> None:
    (tmp_path / "job.toml").write_text('mixing = { name = "auto" }\nplan = { objective = "dollars" }\n')
    with pytest.raises(UserError, match=told):
        jobs.load(tmp_path / "job.toml", [override])


def test_the_chart_varies_links_between_islands_alone(
    tmp_path: Path, on: clusters.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = relinked(on, 0.08, 1e6)
    assert slow.link("x-0", "x-1") == on.link("x-0", "x-1")
    assert (slow.link("x-0", "y-0").latency_s, slow.link("x-0", "y-0").bandwidth_bytes_per_s) == (0.08, 1e6)
    plan = made.plan(on, (300_000,), **PLANNED)
    monkeypatch.setattr("shoal.analysis.predict.crossover.LATENCIES", (1e-3, 0.08))
    monkeypatch.setattr("shoal.analysis.predict.crossover.BANDWIDTHS", (1e6, 1e9))
    chart = crossover(made.job(tmp_path), on, plan)
    assert len(chart.cells) == 4 and all(cell.gain > 0 and cell.best.mixing == "gossip" for cell in chart.cells)
    by = {(cell.latency_s, cell.bandwidth_bytes_per_s): cell.gain for cell in chart.cells}
    assert by[1e-3, 1e6] > by[1e-3, 1e9]


def test_a_single_host_has_no_links_to_vary(tmp_path: Path) -> None:
    on = clusters.local(2)
    hosts = clusters.parse('device = [{ name = "w", per_host = 2, speed = "1 GFLOP/s", memory = "1 GiB" }]')
    assert len(on.hosts) >= 1
    with pytest.raises(UserError, match="no links to vary"):
        crossover(made.job(tmp_path), hosts, made.plan(hosts, (1000,), **PLANNED))


def test_choices_read_as_words() -> None:
    assert str(Choice(mixing="gossip", topology="ring")) == "gossip on ring"


def test_what_mixes_islands_says_whether_there_is_a_topology_and_how_often_they_mix(
    tmp_path: Path, on: clusters.Cluster
) -> None:
    """The model crosses between the two islands once in 12 steps, and inside gradients are summed in every step."""
    plan, model = made.plan(on, (300_000,) * 3, **PLANNED), 3 * 300_000 * 4
    rare = made.job(tmp_path, 'mixing={name="hierarchical", between={name="diloco", period=12}}')
    (found,) = forecasts_of(rare, on, plan, wanted=Wanted(mixings=["hierarchical"])).all
    assert found.choice.shape_name is None and found.every == 12 and found.dollars is not None
    assert found.dollars - 5.0 / 3600 * found.step_s == pytest.approx(0.1e-9 * 2 * model / 12, rel=1e-3)
    among_partners = Choice(mixing="hierarchical", topology="ring", options=rare.mixing.extra)
    assert [sync.topology for sync in plan_of(rare, on, plan, among_partners).sync] == ["ring"]


def test_islands_are_the_workers_of_a_hierarchical_mixings_topology(tmp_path: Path) -> None:
    """Two islands of three devices are one pair: a period of 1 and eight steps, where six workers need nine."""
    on = clusters.parse(TEXT.replace("count = 2", "count = 3"))
    plan, job = made.plan(on, (300_000,) * 3, **PLANNED), made.job(tmp_path)
    spans = {}
    for mixing in ("gossip", "hierarchical"):
        choice = Choice(mixing=mixing, topology="one-peer-exponential")
        spans[mixing] = measured_steps(choice.job(job), plan_of(job, on, plan, choice))
    assert spans == {"gossip": (9, 4), "hierarchical": (8, 4)}
    wanted = Wanted(mixings=["hierarchical"], topologies=["fmmd", "ring"])
    found = forecasts_of(job, on, plan, wanted=wanted)
    assert [each.choice.shape_name for each in found.all] == ["fmmd", "ring"] and not found.refused


def test_the_cheapest_machine_alone_need_not_be_the_fastest(tmp_path: Path) -> None:
    on = clusters.parse(
        """
    defaults.within_island = { latency = "1 ms", bandwidth = "1 Gbps" }
    device = [{ name = "dear", speed = "20 GFLOP/s", memory = "1 GiB", price_per_hour = "100 $/h" },
              { name = "cheap", speed = "10 GFLOP/s", memory = "1 GiB", price_per_hour = "1 $/h" }]
    """.replace(",\n             ", ",")
    )
    found = forecasts_of(
        made.job(tmp_path), on, made.plan(on, (1000,), **PLANNED), wanted=Wanted(mixings=["all-reduce"])
    )
    assert {objective: peer for objective, (peer, _) in found.alone.items()} == {"time": "dear", "dollars": "cheap"}
    assert found.alone["dollars"][1].dollars == pytest.approx(16 * 1e8 / 10e9 / 3600, rel=0.01)


def test_a_transfer_that_takes_longer_than_any_wait_of_a_run_is_predicted(tmp_path: Path) -> None:
    on = clusters.parse("""
    defaults.within_island = { latency = "1 ms", bandwidth = "1 Mbps" }
    device = [{ name = "w", count = 2, speed = "1 TFLOP/s", memory = "8 GiB" }]
    """)
    plan = made.plan(on, (25_000_000,) * 2, **PLANNED)
    found = forecasts_of(made.job(tmp_path), on, plan, wanted=Wanted(mixings=["all-reduce", "ad-psgd"]))
    assert not found.refused and found.best("time").step_s == pytest.approx(1600, rel=0.01)


@pytest.fixture
def rehearsals(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Names of the mixings that were rehearsed, one after another; after "Ctrl-C" the next one is interrupted."""
    found: list[str] = []

    def noted(job: Job, *rest: Any, as_usual: Any = forecast.step_time, **more: Any) -> Any:
        if rest[-1] == "rehearsal":
            if "Ctrl-C" in found:
                raise KeyboardInterrupt
            found.append(job.mixing.name)
        return as_usual(job, *rest, **more)

    monkeypatch.setattr(forecast, "step_time", noted)
    return found


def test_who_asks_for_less_waits_for_less(tmp_path: Path, on: clusters.Cluster, rehearsals: list[str]) -> None:
    """What exchanges everything comes first, then what exchanges least often; equal ways are rehearsed once."""
    plan = made.plan(on, (300_000,) * 3, **PLANNED)
    around = [
        {"name": "graph", "edges": edges}
        for edges in ([[0, 1], [1, 2], [2, 3], [0, 3]], [[3, 2], [2, 1], [1, 0], [3, 0]])
    ]
    wanted = Wanted(mixings=["choco", "all-reduce", "diloco", "gossip"], topologies=around)
    whole = forecasts_of(made.job(tmp_path), on, plan, wanted=wanted)
    assert rehearsals == ["all-reduce", "gossip", "diloco", "diloco", "choco"]  # DiLoCo among all, and around
    assert not whole.refused
    names = [*["choco"] * 2, "all-reduce", *["diloco"] * 3, *["gossip"] * 2]
    assert [each.choice.mixing for each in whole.all] == names
    rehearsals.clear()
    found = forecasts_of(made.job(tmp_path), on, plan, wanted=replace(wanted, rows=2))
    assert rehearsals == ["all-reduce", "gossip"] and not found.left
    assert [each.step_s for each in found.all] == [whole.all[k].step_s for k in (2, 6, 7)]


def test_what_was_found_before_ctrl_c_is_kept(tmp_path: Path, on: clusters.Cluster, rehearsals: list[str]) -> None:
    plan = made.plan(on, (300_000,) * 3, **PLANNED)

    def stop(done: int, total: int, what: str) -> None:
        if done == 1:
            assert what.startswith("gossip on ring; so far all-reduce is fastest, ")
            rehearsals.append("Ctrl-C")

    wanted = Wanted(mixings=["all-reduce", "gossip", "diloco"], topologies=["ring"])
    found = forecasts_of(made.job(tmp_path), on, plan, wanted=wanted, progress=stop)
    assert [each.choice.mixing for each in found.all] == ["all-reduce"] and found.left == 3
