"""``shoal plan --measure``: what it shows and writes, what it says to do next, and what it refuses."""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest

import miniature
from cli.conftest import Ran
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners.costs.profile import read

pytestmark = pytest.mark.system

Shoal = Callable[..., Ran]


def step_seconds(ran: Ran) -> float:
    assert ran.status == 0, ran.err
    return json.loads(ran.out)["prediction"]["step_s"]


def test_a_profile_is_written_added_to_and_followed(shoal: Shoal, tiny_job: Path) -> None:
    ran = shoal("profile", tiny_job, "--device", "cpu", "--repeats", "1")
    assert ran.status == 0, ran.err
    assert "cpu, float32, micro-batches of 2" in ran.out and "forward ms  backward ms  efficiency" in ran.out
    assert ran.out.endswith('add to job.toml:\n\n[plan]\nprofile = "profile.json"\n')
    first = read(Path("profile.json")).entries
    rows = {line.split()[0]: line.split()[1:] for line in ran.out.splitlines() if len(line.split()) == 4}
    for timing in first:
        assert rows[timing.layer][:2] == [f"{1e3 * timing.forward_s:.3f}", f"{1e3 * timing.backward_s:.3f}"]
        assert not timing.roofline_s or rows[timing.layer][2].rstrip("*") == f"{timing.efficiency:.0%}"

    job = tiny_job.read_text()
    tiny_job.write_text(f'{job}\n[plan]\nname = "even"\nprofile = "profile.json"\n')
    again = shoal("profile", tiny_job, "--device", "cpu", "--repeats", "1", "--set", "batch.micro=1", "--json")
    said = json.loads(again.out)
    assert again.status == 0 and said["out"] == "profile.json"
    assert [layer["layer"] for layer in said["layers"]] == [timing.layer for timing in first]
    both = read(Path("profile.json")).entries
    assert both[: len(first)] == first and {timing.samples for timing in both[len(first) :]} == {1}

    plan = ("plan", tiny_job, "--workers", "2", "--estimate", "--json")
    before = step_seconds(shoal(*plan))
    raw = json.loads(Path("profile.json").read_text())
    for entry in raw["entries"]:
        entry["forward_s"], entry["backward_s"] = 1e3 * entry["forward_s"], 1e3 * entry["backward_s"]
    Path("profile.json").write_text(json.dumps(raw))
    assert step_seconds(shoal(*plan)) > 10 * before
    explained = shoal("plan", tiny_job, "--workers", "2", "--estimate", "--explain")
    assert "measured by shoal plan --measure" in explained.out


@pytest.mark.parametrize("device", ["tpu", "cuda:x", "cuda:99", "cpu:", "mps"])
def test_devices_that_are_not_here(shoal: Shoal, tiny_job: Path, device: str) -> None:
    ran = shoal("profile", tiny_job, "--device", device)
    assert ran.status == 2 and f"got '{device}'; write \"cpu\"" in ran.err and len(ran.err.splitlines()) == 1
    assert not Path("profile.json").exists()


@pytest.mark.parametrize(
    ("out", "said"),
    [
        ("gone/p.json", "gone/p.json: --out: cannot write here; name a file in a folder that exists"),
        (".", ".: --out: cannot write here"),
        ("job.toml", "job.toml: not a profile: Invalid JSON"),
    ],
)
def test_places_where_no_profile_can_be_written(shoal: Shoal, tiny_job: Path, out: str, said: str) -> None:
    before = tiny_job.read_text()
    ran = shoal("profile", tiny_job, "--device", "cpu", "--out", out)
    assert ran.status == 2 and said in ran.err
    assert tiny_job.read_text() == before


@pytest.mark.quick
def test_the_help_has_examples(shoal: Shoal) -> None:
    ran = shoal("profile", "--help")
    assert ran.status == 0 and "shoal plan job.toml --measure --device cuda:1" in ran.out


def test_measuring_takes_the_cluster_and_recipe_options_of_plan(
    shoal: Shoal, tiny_job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe(job: Job, **_: object) -> NoReturn:
        raise UserError(f"micro {job.batch.micro}, threads {job.run.threads}")

    monkeypatch.setattr(importlib.import_module("shoal.analysis.probe.profile"), "profile", describe)
    monkeypatch.setattr("shoal.preparation.slots.threads_each", lambda slots: 12 // len(slots))
    measure = ("plan", "--measure", "--device", "cpu")
    cluster = miniature.write_cluster(tmp_path, "50 Mbps", count=4)
    assert "micro 1, threads 1" in shoal(*measure, tiny_job, "--cluster", cluster, "--recipe", "omnilearn").err
    assert "gone.toml" in shoal(*measure, tiny_job, "--cluster", "gone.toml").err

    Path("tune.toml").write_text('model.pretrained = "model"')
    assert "threads 4" in shoal(*measure, "tune.toml", "--workers", 3).err
    assert "threads 12" in shoal(*measure, "tune.toml", "--cluster", cluster).err  # one worker per host


@pytest.mark.quick
@pytest.mark.parametrize("flag", ["--layers", "--compare"])
def test_other_modes_of_plan_apply_a_recipe(shoal: Shoal, tmp_path: Path, flag: str) -> None:
    (tmp_path / "job.toml").write_text('batch.drop_after = "2 s"')
    ran = shoal("plan", tmp_path / "job.toml", flag, "--recipe", "omnilearn")
    assert ran.status == 2 and "write adapt_every or drop_after, not both" in ran.err
