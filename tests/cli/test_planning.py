"""``shoal plan`` with its forms, and recipes."""

from __future__ import annotations

import json
import re
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from cli.conftest import Ran
from shoal.analysis.explain.recorded import recorded
from shoal.core.plan import Plan
from shoal.job import load, recipes
from shoal.planners import tried
from shoal.runtime.worker import RunFolder
from shoal.utils import toml

pytestmark = pytest.mark.system

Shoal = Callable[..., Ran]
JOB = """
name = "small"
[model]
args = { layers = 2, width = 16, heads = 2 }
[data]
source = "files"
files = ["corpus.txt"]
sequence = 8
[batch]
size = 8
micro = 2
"""


@pytest.fixture
def job(tmp_path: Path) -> str:
    (tmp_path / "corpus.txt").write_text("a shoal of fish has no leader\n" * 200)
    (tmp_path / "job.toml").write_text(JOB)
    return str(tmp_path / "job.toml")


def test_plans_are_shown_and_written(shoal: Shoal, job: str, tmp_path: Path) -> None:
    out = tmp_path / "plan.json"
    ran = shoal(
        "plan", job, "--workers", "2", "--planner", "even", "--planner", "equal-compute", "--explain", "--out", str(out)
    )
    assert ran.status == 0, ran.err
    for text in ("worker-0", "embed", "samples/s", "inputs of the prediction", "x the fastest", "0>"):
        assert text in ran.out
    plan = Plan.from_json(out.read_text())
    assert plan.pipelined and plan.prediction is not None and plan.prediction.source == "rehearsal"


def test_a_plan_as_json(shoal: Shoal, job: str) -> None:
    ran = shoal("plan", job, "--workers", "2", "--planner", "even", "--estimate", "--json")
    said = json.loads(ran.out)
    assert said["planner"] == "even" and said["prediction"]["source"] == "estimate"
    assert [stage["device"] for stage in said["routes"][0]["stages"]] == ["worker-0", "worker-1"]


def test_a_data_parallel_plan_is_estimated_too(shoal: Shoal, job: str) -> None:
    said = json.loads(shoal("plan", job, "--workers", "2", "--estimate", "--json").out)["prediction"]
    rehearsed = json.loads(shoal("plan", job, "--workers", "2", "--json").out)["prediction"]
    assert (said["source"], rehearsed["source"]) == ("formula", "rehearsal")
    assert said["step_s"] == pytest.approx(rehearsed["step_s"], rel=0.05)
    for key in ("compute_s", "sent_bytes", "memory_bytes"):
        assert said["loads"]["worker-1"][key] == pytest.approx(rehearsed["loads"]["worker-1"][key], rel=0.05)
    local = shoal("plan", job, "--workers", "2", "--estimate", "--set", 'mixing={name="diloco", period=2}')
    assert "no formula for diloco" in local.out


def test_all_commands_name_one_step_time(shoal: Shoal, job: str, tmp_path: Path) -> None:
    """Gossip's first steps wait for nobody's bytes, so a mean over them is too short."""
    (tmp_path / "far.toml").write_text(
        FAR.format(latency="2 ms", bandwidth="10 Mbps").replace("count = 2", "count = 4")
    )
    mixing = 'mixing={name="gossip", topology="one-peer-exponential"}'
    planned = json.loads(shoal("plan", job, "--cluster", tmp_path / "far.toml", "--set", mixing, "--json").out)
    asked = ("--mixing", "gossip", "--set", mixing, "--json")
    predicted = json.loads(shoal("predict", job, tmp_path / "far.toml", *asked).out)["best"]
    assert planned["prediction"]["step_s"] == predicted["step_s"] > 1.05 * predicted["compute_s"]
    assert planned["prediction"]["source"] == predicted["source"] == "rehearsal"
    run = ("simulate", job, "--timing", "--cluster", tmp_path / "far.toml", "--set", mixing, "--steps", "50", "--json")
    summary = json.loads(shoal(*run, "--runs", tmp_path / "runs").out.splitlines()[-1])
    assert summary["seconds"] / 50 == pytest.approx(predicted["step_s"], rel=0.05)


def test_a_model_that_its_data_does_not_fit_is_one_line(shoal: Shoal, job: str) -> None:
    """Its loss can be imported, and fails when it is called."""
    ran = shoal("plan", job, "--workers", "2", "--set", 'model.loss="cli.losses:wrong"')
    assert ran.status == 2 and len(ran.err.splitlines()) == 1
    assert "a pass on the job's data fails: TypeError" in ran.err and "--debug" in ran.err


def test_a_plan_for_a_straggler_that_is_not_there_is_refused(shoal: Shoal, job: str) -> None:
    ran = shoal("plan", job, "--set", "simulate.straggler=worker-99")
    assert ran.status == 2 and "simulate.straggler: no such device" in ran.err and len(ran.err.splitlines()) == 1


def test_a_plan_that_does_not_fit_says_what_to_change(shoal: Shoal, job: str) -> None:
    ran = shoal("plan", job, "--workers", "1", "--planner", "manual", "--set", 'plan.devices=["worker-9"]')
    assert ran.status == 2 and "worker-9" in ran.err and len(ran.err.splitlines()) == 1


def test_a_graph_is_shown_and_drawn(shoal: Shoal, job: str, tmp_path: Path) -> None:
    ran = shoal("graph", job, "--dot", str(tmp_path / "graph.dot"))
    assert ran.status == 0 and "blocks.1" in ran.out and "crosses after it" in ran.out
    assert (tmp_path / "graph.dot").read_text().startswith("digraph")
    assert "aten.linear.default" in shoal("graph", job, "--ops").out
    assert len(json.loads(shoal("graph", job, "--json").out)["layers"]) > 4


def test_a_pipeline_is_rehearsed_by_recipe(shoal: Shoal, job: str, tmp_path: Path) -> None:
    ran = shoal(
        "simulate", job, "--recipe", "fusionllm", "--set", 'plan={name="even"}', "--workers", "2", "--steps", "2",
        "--runs", str(tmp_path / "runs"),
    )  # fmt: skip
    assert ran.status == 0, ran.err
    assert "2 of 2 steps" in ran.out
    (stored,) = tmp_path.glob("runs/*/1/job.toml")
    before = tomllib.loads(stored.read_text())
    resumed = shoal(*shlex.split(ran.out.partition("next ")[2].splitlines()[0])[1:])
    assert "4 of 4 steps" in resumed.out, resumed.err
    after = tomllib.loads(stored.read_text())
    assert after | {"run": before["run"]} == before  # else it would have gone on as another system


@pytest.mark.parametrize("name", ["ppll", "protocol-models", "mapl"])
def test_recipes_for_pipelines_leave_the_model_its_sizes(job: str, name: str) -> None:
    sizes = {"layers": 5, "width": 32, "heads": 2}
    found = load(job, (f"model.args={toml.inline(sizes)}", *recipes.load(name).overrides)).model
    assert found.args == sizes
    assert found.local.parts == (4 if name == "ppll" else 1)


def test_recipes_are_listed(shoal: Shoal) -> None:
    assert "fusionllm" in shoal("list", "recipes").out
    said = [json.loads(line)["name"] for line in shoal("list", "recipes", "--json").out.splitlines()]
    assert said == recipes.names() and "fusionllm" in said
    assert shoal("train", "job.toml", "--recipe", "fusionlm").status == 2


def test_predictions_are_shown_with_their_source(shoal: Shoal, job: str, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(
        'defaults.within_island = { latency = "1 ms", bandwidth = "1 Gbps" }\n'
        'device = [{ name = "w", count = 3, speed = "10 GFLOP/s", memory = "1 GiB" }]\n'
    )
    ran = shoal("predict", job, tmp_path / "cluster.toml", "--sweep", "--chart")
    assert ran.status == 0, ran.err
    assert ran.out.splitlines()[1].startswith('policy = "fastest"')
    for text in (
        "all-reduce",
        "gossip on ",
        "never agrees",
        "simulated",
        "least time",
        "by formula",
        "10 Gbps",
        "left out: ",
    ):
        assert text in ran.out


def test_a_comparison_begins_with_the_policys_choice_at_equal_loss(shoal: Shoal, job: str, tmp_path: Path) -> None:
    (tmp_path / "far.toml").write_text(FAR.format(latency="1 ms", bandwidth="3 Mbps"))
    far = (job, "--cluster", tmp_path / "far.toml", "--set", "run.steps=200", "--set", "data.sequence=32")
    ran = shoal("plan", *far, "--compare")
    assert ran.status == 0, ran.err
    head, *rows = [re.split(" {2,}", line) for line in ran.out.splitlines()[:5]]
    assert [row[0] for row in rows] == ['policy = "fastest"', 'policy = "lossless"', "as written", "one machine alone"]
    assert 'policy = "fastest": streamed deltas' in ran.out
    assert 'least time to equal loss: policy = "fastest"' in ran.out
    assert "gossip" not in ran.out
    found = json.loads(shoal("plan", *far, "--compare", "--json").out)
    assert found.keys() >= {"objective", "best", "forecasts", "one_machine", "left_out", "chart"}
    fastest, lossless, _ = found["shortlist"]
    assert fastest["steps"] > lossless["steps"] == 1
    assert rows[0][head.index("steps to equal loss")] == f"{fastest['steps']:.2f} x"
    planned = json.loads(shoal("plan", *far, "--set", "mixing.policy=fastest", "--json").out)
    assert fastest["step_s"] == planned["prediction"]["step_s"] < found["best"]["step_s"]
    estimated = json.loads(shoal("plan", *far, "--compare", "--estimate", "--json").out)["shortlist"][0]
    assert estimated["method"] == fastest["method"]
    assert estimated["step_s"] == pytest.approx(fastest["step_s"], rel=0.1)


@pytest.mark.parametrize("mixing", ['{name="gossip", topology="ring"}', '{name="all-reduce", codec="top-k/0.01"}'])
def test_an_unmeasured_cost_in_loss_is_not_taken_for_none(shoal: Shoal, job: str, mixing: str) -> None:
    ran = shoal("plan", job, "--workers", "2", "--compare", "--set", f"mixing={mixing}")
    assert re.search("^as written .* not known", ran.out, re.MULTILINE), ran.out
    assert "to equal loss: as written" not in ran.out


def test_predictions_of_what_is_asked_for(shoal: Shoal, job: str) -> None:
    asked = ("--mixing", "gossip", "--topology", "ring", "--topology", "complete", "--codec", "fp16", "--codec", "none")
    ran = shoal("predict", job, "--workers", "2", *asked, "--all")
    assert ran.status == 0, ran.err
    rows = [line.split("  ")[0] for line in ran.out.splitlines() if line.startswith("gossip")]
    assert sorted(rows) == sorted(f"gossip on {t} in {c}" for t in ("ring", "complete") for c in ("fp16", "none"))
    assert "in int8" not in ran.out
    for flag, name in (("--mixing", "gosip"), ("--topology", "rnig"), ("--codec", "int9")):
        ran = shoal("predict", job, "--workers", "2", flag, name)
        assert ran.status == 2 and flag in ran.err and len(ran.err.splitlines()) == 1


def test_int8_is_a_column_and_with_all_rows(shoal: Shoal, job: str) -> None:
    asked = ("predict", job, "--workers", "2", "--mixing", "gossip", "--mixing", "none", "--topology", "ring")
    head, *rows = [re.split(" {2,}", line) for line in shoal(*asked).out.splitlines()[:3]]
    said = {row[0]: row[head.index("in int8")] for row in rows}
    assert said.keys() == {"gossip on ring", "none (never agrees)"}
    assert said["none (never agrees)"] == "–" != said["gossip on ring"]
    told = shoal(*asked, "--all").out
    assert "\ngossip on ring in int8 " in told and "in int8" not in told.splitlines()[0]


def test_who_comes_from_all_reduce_is_told_what_else_to_try(shoal: Shoal, job: str, tmp_path: Path) -> None:
    (tmp_path / "far.toml").write_text(
        'defaults.within_island = { latency = "50 ms", bandwidth = "10 Mbps" }\n'
        'device = [{ name = "w", count = 4, speed = "10 GFLOP/s", memory = "1 GiB" }]\n'
    )
    asked = (
        "predict",
        job,
        tmp_path / "far.toml",
        "--mixing",
        "all-reduce",
        "--mixing",
        "gossip",
        "--topology",
        "ring",
    )
    told = shoal(*asked, "--set", "mixing.name=all-reduce")
    assert told.status == 0 and "from all-reduce to gossip" in told.out and "keep batch.size" in told.out, told.err
    own = shoal(*asked, "--set", 'mixing={name="gossip", topology="ring"}')
    assert own.status == 0 and "from all-reduce" not in own.out


@pytest.mark.parametrize("flags", [("--workers", "2"), ("--workers", "2", "--sweep"), ("--workers", "1")])
def test_predictions_as_json(shoal: Shoal, job: str, flags: tuple[str, ...]) -> None:
    said = json.loads(shoal("predict", job, *flags, "--estimate", "--json").out)
    assert said["objective"] == "time" and said["chart"] is None
    assert {each["source"] for each in said["forecasts"]} <= {"formula", "rough formula"}
    assert said["best"] in said["forecasts"] and said["best"]["mixing"] != "none"


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("--objective", "dollars"), "no prices"),
        (("--chart",), "no links to vary"),
        (("--set", "plan.name=even", "--mixing", "gossip"), "only for data-parallel"),
        (("--planner", "zorze"), "zorse"),
        (("--planner", "even", "--objective", "dollars"), "no prices"),
        (("--set", "mixing.topology=rign"), "ring"),
    ],
)
def test_what_cannot_be_predicted_is_one_line(shoal: Shoal, job: str, arguments: tuple[str, ...], told: str) -> None:
    ran = shoal("predict", job, "--workers", "2", "--estimate", *arguments)
    assert ran.status == 2 and told in ran.err and len(ran.err.splitlines()) == 1


def test_a_plan_chooses_the_mixing_that_is_left_open(shoal: Shoal, job: str, tmp_path: Path) -> None:
    out = tmp_path / "plan.json"
    ran = shoal("plan", job, "--workers", "2", "--set", "mixing.name=auto", "--out", str(out))
    assert ran.status == 0, ran.err
    assert 'mixing.policy = "fastest": ' in ran.out and Plan.from_json(out.read_text()).sync
    assert ran.out == shoal("plan", job, "--workers", "2", "--set", "mixing.policy=fastest", "--out", str(out)).out


FAR = """
[defaults.within_island]
latency = "{latency}"
bandwidth = "{bandwidth}"
[[device]]
name = "w"
count = 2
speed = "1 GFLOP/s"
memory = "1 GiB"
"""


@pytest.mark.parametrize(
    ("latency", "bandwidth", "faster_alone"), [("20 ms", "100 kbps", True), ("0 s", "100 Gbps", False)]
)
def test_a_plan_says_if_one_machine_alone_is_faster(
    shoal: Shoal, job: str, latency: str, bandwidth: str, faster_alone: bool
) -> None:
    """Full gradients over a slow link in every step."""
    cluster = Path(job).parent / "far.toml"
    cluster.write_text(FAR.format(latency=latency, bandwidth=bandwidth))
    ran = shoal("plan", job, "--cluster", cluster, "--set", 'mixing={name="all-reduce"}', "--set", "batch.size=64")
    assert ran.status == 0 and ("one machine alone is faster" in ran.out) == faster_alone, ran.out


@pytest.mark.parametrize(
    ("planner", "bandwidth", "warning"),
    [
        ("data-parallel", "10 kbps", 'alone; try plan.name = "auto"'),
        ("even", "10 kbps", "one machine is faster than this plan"),
        ("data-parallel", "100 Gbps", None),
        ("auto", "10 kbps", None),
    ],
)
def test_a_run_says_if_one_machine_would_finish_it_much_sooner(
    shoal: Shoal, job: str, tmp_path: Path, recwarn: pytest.WarningsRecorder, planner: str, bandwidth: str, warning: str
) -> None:
    cluster = Path(job).parent / "far.toml"
    cluster.write_text(FAR.format(latency="1 ms", bandwidth=bandwidth))
    settings = (f"--set={each}" for each in (f"plan.name={planner}", "batch.size=64", 'run.wait_deadline="1 h"'))
    ran = shoal("simulate", job, "--cluster", cluster, "--timing", "--steps", 4, "--runs", tmp_path, *settings)
    assert ran.status == 0, ran.err
    said = " ".join([ran.out, ran.err, *(str(each.message) for each in recwarn)])
    assert warning in said if warning else "one machine" not in said


def test_the_best_blocks_are_found_and_written_down(shoal: Shoal, job: str, tmp_path: Path) -> None:
    slow = 'defaults.within_island = { latency = "1 ms", bandwidth = "10 Mbps" }\n'
    slow += 'device = [{ name = "w", count = 2, speed = "1 GFLOP/s", memory = "1 GiB" }]\n'
    (tmp_path / "slow.toml").write_text(slow)
    asked = (job, "--cluster", tmp_path / "slow.toml", "--set", "mixing.bucket=auto")
    ran = shoal("plan", *asked)
    assert re.search(r"buckets: \d+, of .* with the default size a step takes .* so they save \d", ran.out), ran.out
    assert shoal("simulate", *asked, "--timing", "--steps", "2", "--runs", tmp_path / "runs").status == 0
    kept = load(tmp_path / "runs/small-virtual/1/job.toml").mixing.bucket
    plan = Plan.from_json((tmp_path / "runs/small-virtual/1/plan.json").read_text())
    assert isinstance(kept, list) and len(kept) == len(plan.blocks)


PRICED = """
defaults.within_island = { latency = "1 ms", bandwidth = "100 Mbps" }
device = [
  { name = "fast", speed = "0.03 GFLOP/s", memory = "1 GiB", price_per_hour = "3 $/h" },
  { name = "slow", count = 2, speed = "0.01 GFLOP/s", memory = "1 GiB", price_per_hour = "0.3 $/h" },
]
"""


@pytest.fixture
def unlike(job: str, tmp_path: Path) -> tuple[str, ...]:
    (tmp_path / "cluster.toml").write_text(PRICED)
    return job, "--cluster", str(tmp_path / "cluster.toml")


def test_planners_side_by_side(shoal: Shoal, unlike: tuple[str, ...]) -> None:
    """The job's own keeps its options, and the best of those that "auto" asks is what that finds."""
    own = ("--set", 'plan={name="manual", devices=["fast", "slow-0"], cuts=["blocks.1"]}')
    ran = shoal("plan", *unlike, "--compare", "--estimate", "--json", *own)
    assert ran.status == 0, ran.err
    rows = {row["planner"]: row for row in json.loads(ran.out)["planners"]}
    assert rows.keys() == {"data-parallel", "manual", *tried(3)[0]}
    assert rows["manual"]["dollars"] == pytest.approx(rows["manual"]["step_s"] * 3.3 / 3600)
    assert rows["manual"]["learned"] is None and rows["tag"]["learned"]["low_s"] < rows["tag"]["learned"]["high_s"]
    auto = json.loads(shoal("plan", *unlike, "--planner", "auto", "--estimate", "--json").out)
    least = min(rows[name]["step_s"] for name in tried(3)[0])
    assert auto["prediction"]["step_s"] == least == rows[auto["found_by"]]["step_s"]


def test_who_has_no_plan_is_named_below_the_table(shoal: Shoal, unlike: tuple[str, ...]) -> None:
    ran = shoal("plan", *unlike, "--compare", "--planner", "even", "--planner", "manual")
    assert ran.status == 0, ran.err
    assert "left out: manual: " in ran.out and 'least time: plan.name = "even", simulated' in ran.out


def test_routes_that_share_devices_are_shown_as_one_pipeline(shoal: Shoal, unlike: tuple[str, ...]) -> None:
    ran = shoal("plan", *unlike, "--recipe", "zorse", "--set", "plan.groups=2", "--set", "plan.ministages=2")
    assert ran.status == 0, ran.err
    assert "replica 0:" not in ran.out and "of stage 0, 2" in ran.out and re.search(r"slow-0 \d .*<", ran.out)


def test_what_a_run_took_is_expected_next_time(shoal: Shoal, unlike: tuple[str, ...], tmp_path: Path) -> None:
    slowed = ("--set", 'simulate={straggler="fast", slowdown=3.0}', "--set", "plan.name=megatron")
    assert shoal("simulate", *unlike, "--timing", "--steps", "12", "--runs", tmp_path / "runs", *slowed).status == 0
    (run,) = (tmp_path / "runs").glob("*/1")
    for _ in range(2):
        ran = shoal("plan", "--learn", run, "--out", tmp_path / "profile.json")
        assert ran.status == 0 and "simulated: megatron" in ran.out, ran.err
    assert len(json.loads((tmp_path / "profile.json").read_text())["cases"]) == 1
    ran = shoal("plan", *unlike, "--compare", "--planner", "megatron", "--json", "--set", "plan.profile=profile.json")
    took = recorded(RunFolder(run)).step_s
    assert json.loads(ran.out)["best"]["learned"]["step_s"] == pytest.approx(took, rel=0.01)
