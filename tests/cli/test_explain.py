from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal.analysis.explain.advice import TOLERANCE

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]

CLUSTER = """
[defaults.between_islands]
latency = "5 ms"
bandwidth = "{between}"
[defaults.within_island]
latency = "0.5 ms"
bandwidth = "1 Gbps"
[[island]]
name = "far-north"
[[island]]
name = "south"
[[device]]
name = "n"
island = "far-north"
count = 2
speed = "1 GFLOP/s"
memory = "1 GiB"
[[device]]
name = "s"
island = "south"
speed = "1 GFLOP/s"
memory = "1 GiB"
"""
SETTINGS = ("--timing", "--steps", "16", "--set", "batch.size=12")


@pytest.fixture
def simulated(shoal: Shoal, tiny_job: Path) -> Callable[..., str]:
    """``simulated("4 Mbps")``: the folder of a run over a link of this bandwidth."""

    def run(between: str = "4 Mbps", *more: str) -> str:
        Path("cluster.toml").write_text(CLUSTER.format(between=between))
        assert shoal("simulate", "job.toml", "--cluster", "cluster.toml", *SETTINGS, *more).status == 0
        return f"runs/tiny-virtual/{len(list(Path('runs/tiny-virtual').iterdir()))}"

    return run


def test_what_if_says_what_the_changed_run_takes(shoal: Shoal, simulated: Callable[..., str]) -> None:
    before, after = simulated("4 Mbps"), simulated("8 Mbps")
    found = json.loads(shoal("explain", before, "--what-if", "link far-north-south 2x", "--json").out)
    truth = json.loads(shoal("explain", after, "--what-if", "device 0 at 1x", "--json").out)
    assert found["replayed_s"] == pytest.approx(found["step_s"], rel=1e-9)
    assert found["what_if"][0]["step_s"] == pytest.approx(truth["step_s"], rel=1e-9)
    assert truth["step_s"] < 0.8 * found["step_s"]
    assert 'from = "far-north"' in found["what_if"][0]["lines"]


def test_the_whole_run_is_accounted_for_and_frequent_evaluation_is_named(shoal: Shoal, tiny_job: Path) -> None:
    Path("cluster.toml").write_text('device = [{ name = "pc", speed = "1 GFLOP/s", memory = "1 GiB" }]')
    often = ("--steps", "8", "--set", "batch.size=3", "--set", "run.eval_every=1", "--set", "run.eval_batches=16")
    summary = json.loads(
        shoal("simulate", "job.toml", "--cluster", "cluster.toml", *often, "--json").out.splitlines()[-1]
    )
    seconds = json.loads(shoal("explain", "runs/tiny-virtual/1", "--json").out)["whole_run"]["seconds"]
    assert sum(seconds.values()) == pytest.approx(summary["seconds"], rel=1e-6)
    assert seconds["evaluation"] > 0.2 * seconds["steps"] > 0
    assert re.search(r"^ *evaluation .* lower run.eval_batches", shoal("explain", "runs/tiny-virtual/1").out, re.M)


def test_a_slow_link_is_what_was_waited_for(shoal: Shoal, simulated: Callable[..., str]) -> None:
    run = simulated("1 Mbps")
    found = json.loads(shoal("explain", run, "--json").out)
    assert found["advice"][0]["cause"] == "slow link"
    first = found["waited_for"][0]
    assert first["kind"] == "transfer" and first["share"] > 0.8 and "s" in (first["peer"], first["to"])
    assert sum(cause["step_s"] for cause in found["waited_for"]) == pytest.approx(found["step_s"], rel=0.01)
    text = shoal("explain", run).out
    assert "what would help most:\n1. slow link" in text and "0 % off" in text


@pytest.mark.parametrize(("real", "written"), [("100 Mbps", "1 Mbps"), ("2 Mbps", "100 Mbps")])
def test_a_replay_has_the_links_that_the_run_had(
    shoal: Shoal, simulated: Callable[..., str], real: str, written: str
) -> None:
    run, asked = simulated(real, "--set", "plan.name=even", "--set", "batch.micro=3"), ("--what-if", "device 0 at 2x")
    truth = json.loads(shoal("explain", run, *asked, "--json").out)
    Path(run, "cluster.toml").write_text(CLUSTER.format(between=written))
    found = json.loads(shoal("explain", run, *asked, "--json").out)
    assert (truth["links_measured"], found["links_measured"]) == (False, True)
    assert found["replayed_s"] == pytest.approx(found["step_s"], rel=0.05)
    assert found["what_if"][0]["step_s"] == pytest.approx(truth["what_if"][0]["step_s"], rel=0.05)
    said = shoal("explain", run).out
    assert "the speeds that the run had" in said and "do not go by" not in said


def test_a_question_that_makes_no_sense_is_one_line(shoal: Shoal, simulated: Callable[..., str]) -> None:
    run = simulated()
    for question, said in (
        ("faster please", "write e.g."),
        ("link far-north-nowhere 2x", "names no two"),
        ("device 9 at 2x", "no device '9'"),
        ("schedule gpipe", "only a pipeline"),
        ("codec int3", "see `shoal list compress`"),
    ):
        ran = shoal("explain", run, "--what-if", question)
        assert ran.status == 2 and said in ran.err and len(ran.err.splitlines()) == 1


@pytest.mark.parametrize(("bucket", "cause"), [("256 B", "small buckets"), ("4 MiB", "large buckets")])
def test_other_blocks_are_proposed(shoal: Shoal, simulated: Callable[..., str], bucket: str, cause: str) -> None:
    more = ("--set", f"mixing.bucket={bucket}", "--set", "model.args={width=32, layers=3, heads=1}")
    found = json.loads(shoal("explain", simulated("40 Mbps", *more), "--json").out)
    assert {a["cause"]: a["lines"] for a in found["advice"]}[cause] == 'mixing.bucket = "auto"'


def test_the_log_and_the_report_show_the_plan(shoal: Shoal, tiny_job: Path) -> None:
    Path("cluster.toml").write_text(CLUSTER.format(between="1 Gbps"))
    stages = ("--set", "plan.name=even", "--set", "batch.micro=3")
    log = shoal("simulate", "job.toml", "--cluster", "cluster.toml", *SETTINGS, *stages).out
    page = Path(json.loads(shoal("report", "runs/tiny-virtual/1", "--json").out)["path"]).read_text()
    assert all("pipeline of 3 stages; 1f1b, micro-batches of 3" in text for text in (log, page))
    (route,) = json.loads(Path("runs/tiny-virtual/1/plan.json").read_text())["routes"]
    for stage in route["segments"]:
        layers = " to ".join(dict.fromkeys((stage["layers"][0], stage["layers"][-1])))
        assert re.search(rf"\n  {stage['device']} +{re.escape(layers)} +12\n", log)
        assert f"<td>{stage['device']}</td><td>{layers}</td><td>12</td>" in page


def declare_faster_devices(run: str) -> None:
    """Real devices attain a fraction of the speed in their cluster file."""
    file = Path(run, "cluster.toml")
    text = re.sub(r"(?m)^speed = .*$", 'speed = "4 GFLOP/s"', file.read_text())
    assert text != file.read_text()
    file.write_text(text)


def test_a_split_backward_pass_runs_at_the_measured_speed(shoal: Shoal, simulated: Callable[..., str]) -> None:
    stages = ("1 Gbps", "--set", "plan.name=even", "--set", "batch.micro=3")
    before, after = simulated(*stages), simulated(*stages, "--set", "plan.schedule=zero-bubble")
    truth = json.loads(shoal("explain", after, "--what-if", "device 0 at 1x", "--json").out)
    declare_faster_devices(before)
    found = json.loads(shoal("explain", before, "--what-if", "schedule zero-bubble", "--json").out)
    assert found["what_if"][0]["step_s"] == pytest.approx(truth["step_s"], rel=0.03)


def test_whole_copies_from_a_pipeline_planner_are_shown_and_get_no_schedule(shoal: Shoal, tiny_job: Path) -> None:
    Path("cluster.toml").write_text(CLUSTER.format(between="10 Gbps").replace('"1 GFLOP/s"', '"0.01 GFLOP/s"'))
    ran = shoal("simulate", "job.toml", "--cluster", "cluster.toml", "--recipe", "fusionllm", *SETTINGS)
    assert "plan: 3 replicas of the whole model" in ran.out
    declare_faster_devices("runs/tiny-virtual/1")
    found = json.loads(shoal("explain", "runs/tiny-virtual/1", "--json").out)
    assert "idle stages" not in [advice["cause"] for advice in found["advice"]]
    refused = shoal("explain", "runs/tiny-virtual/1", "--what-if", "schedule zero-bubble")
    assert refused.status == 2 and "only a pipeline" in refused.err
    assert shoal("explain", "runs/tiny-virtual/1", "--what-if", "codec int8").status == 0


def test_no_advice_contradicts_the_planner(
    shoal: Shoal, simulated: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even a replay that favours every change must not advise one for which `shoal plan` predicts a longer step."""
    stages = ("--set", "plan.name=even", "--set", "batch.micro=4", "--set", "batch.size=12")
    run = simulated("1 Gbps", *stages, "--set", "plan.schedule=zero-bubble")
    predicted = {}
    for name in ("zero-bubble", "1f1b"):
        ran = shoal(
            "plan", "job.toml", "--cluster", "cluster.toml", *stages, "--set", f"plan.schedule={name}", "--json"
        )
        predicted[name] = json.loads(ran.out)["prediction"]["step_s"]
    assert predicted["1f1b"] > (1 + TOLERANCE) * predicted["zero-bubble"]
    monkeypatch.setattr("shoal.analysis.explain.resimulation.Replayer.left", lambda self, case: 0.5)
    advised = [advice["what"] for advice in json.loads(shoal("explain", run, "--json").out)["advice"]]
    assert "stages planned by op-fence" in advised and "schedule 1f1b" not in advised


def test_the_log_shows_each_share_of_a_tensor_parallel_stage(shoal: Shoal, tiny_job: Path) -> None:
    plan = ("--set", 'plan={name="megatron", tensor=2}', "--set", "model.args={width=16, layers=2, heads=2}")
    ran = shoal("simulate", "job.toml", "--workers", "2", "--timing", "--steps", "1", *plan)
    assert "plan: a pipeline of 1 stage with tensor parallelism" in ran.out, ran.err
    shares = [int(share) for share in re.findall(r"worker-\d +(\d+)% of embed", ran.out)]
    assert len(shares) == 2 and sum(shares) == pytest.approx(100, abs=1)


def test_a_question_about_job_keys_needs_only_the_run_folder(shoal: Shoal, tiny_job: Path) -> None:
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 200)
    data = ("--set", "data.source=files", "--set", 'data.files=["text.txt"]')
    assert shoal("train", "job.toml", "--workers", "1", "--steps", "8", *data).status == 0
    question = ("explain", "runs/tiny/1", "--what-if", "batch.micro=2", "--json")
    before = shoal(*question)
    Path("text.txt").unlink()
    after = shoal(*question)
    assert (after.status, after.out) == (0, before.out), after.err
