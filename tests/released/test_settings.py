"""A run resumes with the settings that a release's defaults and recipes gave it."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from released import names, runs
from released.stored import command
from shoal import job as jobs
from shoal.errors import Notice
from shoal.job import Job, recipes
from shoal.job.stored import KEPT, load_stored, resumed

RELEASES = {file.stem: json.loads(file.read_text()) for file in sorted(runs.HERE.glob("promised/*.json"))}
CHANGED_RECIPES = [
    (release, name)
    for release, promised in RELEASES.items()
    for name, overrides in promised["recipes"].items()
    if name not in recipes.names() or list(recipes.load(name).overrides) != overrides
]
HARMLESS_DEFAULTS = {"run.keep"}
"""A resumed run may keep more checkpoints than it did."""
JOB = runs.HERE / "job.toml"
Resume = Callable[[Sequence[str], Sequence[str]], Job]


@pytest.fixture
def resume(tmp_path: Path) -> Resume:
    """The job with the overrides `now`, on resuming a run that had the overrides `before`."""

    def resumed_job(before: Sequence[str], now: Sequence[str]) -> Job:
        stored = tmp_path / "stored.toml"
        stored.write_text(jobs.dump(jobs.load(JOB, before)))
        return resumed(jobs.load(JOB, now), load_stored(stored))

    return resumed_job


@pytest.mark.parametrize("release", RELEASES)
def test_a_changed_default_is_kept_by_resumed_runs(release: str) -> None:
    current = dict(names.defaults())
    changed = {key for key, (default,) in RELEASES[release]["defaults"].items() if current.get(key) != default}
    assert changed <= {*KEPT, *HARMLESS_DEFAULTS}


@pytest.mark.parametrize(("release", "name"), CHANGED_RECIPES)
def test_a_changed_recipe_resumes_with_its_released_settings(release: str, name: str, resume: Resume) -> None:
    before = RELEASES[release]["recipes"][name]
    with warnings.catch_warnings(action="ignore", category=Notice):
        job = resume(before, recipes.load(name).overrides)
    assert job.model_dump() == jobs.load(JOB, before).model_dump()


def test_an_ignored_batch_size_is_reported(resume: Resume) -> None:
    with pytest.warns(Notice, match="batch.size = 12 is not used: .* 32"):
        resume(RELEASES["4182ea3"]["recipes"]["omnilearn"], recipes.load("omnilearn").overrides)


def test_a_batch_size_is_otherwise_left_for_the_checkpoint_to_refuse(resume: Resume) -> None:
    released = RELEASES["4182ea3"]["recipes"]["omnilearn"]
    current = recipes.load("omnilearn").overrides
    assert resume(released, [*current, "batch.size=8"]).batch.size == 8
    assert resume([*current, "batch.size=8"], current).batch.size == 12
    assert resume(["batch.size=32"], []).batch.size == 12


@pytest.mark.system
@pytest.mark.parametrize("name", ["drop-compute", "omnilearn"])
def test_the_same_command_resumes_a_recipe_s_run_twice(name: str, tmp_path: Path) -> None:
    words = ("simulate", JOB, "--workers=2", f"--runs={tmp_path}")
    command(*words, *(f"--set={override}" for override in RELEASES["4182ea3"]["recipes"][name]), "--steps=1")
    for steps in (2, 3):
        output = command(*words, f"--recipe={name}", "--resume", f"--steps={steps}")
        assert f"{steps} of {steps} steps" in output
    (stored,) = tmp_path.glob("*/*/job.toml")
    assert load_stored(stored).batch.size == 32
