"""``plan.name = "auto"`` with ``mixing.policy = "fastest"``, through the commands."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import forks
from cli.conftest import Ran
from planners.sites import STATE_BYTES, cluster_text, site, write_job
from shoal.core.plan import Plan
from shoal.job.stored import load_stored

pytestmark = pytest.mark.system

Shoal = Callable[..., Ran]
FASTEST = ("--set", "mixing.policy=fastest")


def test_the_plan_stands_beside_its_rivals_and_says_why_a_device_is_unused(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.planners.auto.tried", lambda devices: (["op-fence"], []))
    job = write_job(tmp_path, cluster_text(site(0, within="200 kbps"), site(1, count=1), between="0.5 kbps"))
    shown = shoal("plan", job, *FASTEST).out
    assert all(f"\n{name} " in shown for name in ("chosen", "best exact plan", "best single device"))
    assert "not used: s1: " in shown and "left out" not in shown
    found = json.loads(shoal("plan", job, *FASTEST, "--json").out)
    chosen, _, single = found["comparison"]
    assert (chosen["devices"], single["devices"], chosen["step_s"]) == (2, 1, found["prediction"]["step_s"])
    assert 1.3 < chosen["speed_up"] == pytest.approx(single["step_s"] / chosen["step_s"] / chosen["steps"])
    lowest, highest = chosen["speed_up_range"]
    assert lowest < chosen["speed_up"] < highest and f"{lowest:.2f} to {highest:.2f}" in shown
    assert single["speed_up_range"] == [1.0, 1.0]
    assert list(found["why_unused"]) == ["s1"] and "link" in found["why_unused"]["s1"]


def test_the_job_of_init_mentions_it_and_leaves_the_codec_open(shoal: Shoal, tmp_path: Path) -> None:
    assert shoal("init", tmp_path / "new").status == 0
    text = (tmp_path / "new" / "job.toml").read_text()
    assert 'write "auto", and mixing.policy = "fastest"' in " ".join(text.replace("#", "").split())
    assert load_stored(tmp_path / "new" / "job.toml").source.value(("compress", "name")) is None


@pytest.mark.skipif(sys.platform == "win32", reason="sends SIGINT")
def test_replicas_of_pipelines_run_stop_and_resume_in_four_processes(shoal: Shoal, tmp_path: Path) -> None:
    pairs = (site(number, within="400 kbps", memory=1.5 * STATE_BYTES) for number in range(2))
    job = write_job(tmp_path, cluster_text(*pairs))
    settings = ("memory.name=resident", "plan.recompute=false", "run.log_every=1", "run.steps=64", "run.eval_every=0")
    words = [str(job), *FASTEST, *(f"--set={each}" for each in settings), "--json"]
    train = [sys.executable, "-m", "shoal", "train", *words]
    launcher = forks.Program(train, cwd=tmp_path)
    reports = map(json.loads, launcher.stdout)
    first = next(report for report in reports if report["kind"] == "step")
    launcher.send_signal(signal.SIGINT)
    out, err = launcher.communicate()
    stopped = json.loads(out.splitlines()[-1])
    assert (launcher.returncode, stopped["status"]) == (130, "stopped"), err
    assert 0 < stopped["step"] < 64

    folder = tmp_path / "runs" / "job" / "1"
    plan = Plan.from_json((folder / "plan.json").read_text())
    assert [len(route.segments) for route in plan.routes] == [2, 2] and plan.codecs
    assert load_stored(folder / "job.toml").mixing.extra["period"] >= 1

    resumed = forks.run([*train, "--resume"], cwd=tmp_path)
    assert resumed.returncode == 0, resumed.stderr
    summary = json.loads(resumed.stdout.splitlines()[-1])
    assert summary["step"] == 64 and Plan.from_json((folder / "plan.json").read_text()).routes == plan.routes
    whole = shoal("simulate", folder / "job.toml", "--runs", tmp_path / "whole", "--json")
    assert summary["held_out_loss"] == pytest.approx(json.loads(whole.out.splitlines()[-1])["held_out_loss"], rel=0.03)
    assert summary["held_out_loss"] < 0.7 * first["loss"]
