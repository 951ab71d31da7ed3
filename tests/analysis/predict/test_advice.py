"""Suggestions for gossip: which, when, and that a job with them can be loaded."""

from __future__ import annotations

from pathlib import Path

import pytest

from analysis.predict import made
from shoal import job as jobs
from shoal.analysis.predict.advice import advice, of_the_job
from shoal.job import Job, validate_options

pytestmark = pytest.mark.system


def suggested(folder: Path, *overrides: str, workers: int = 8) -> dict[str, object]:
    return {each.key: each.value for each in advice(made.job(folder, *overrides), workers)}


@pytest.mark.parametrize(
    ("overrides", "wanted"),
    [
        (("optimizer={name='sgd', lr=0.1}",), {"batch.size": None, "optimizer.lr": None}),
        (
            ("optimizer={name='adamw', lr=1e-3, betas=[0.9, 0.95]}", "run.steps=9999"),
            {"batch.size": None, "optimizer.lr": None, "optimizer.betas": [0.95, 0.95]},
        ),
        (
            ("optimizer={name='adamw', lr=1e-3, betas=[0.95, 0.95]}", "run.steps=10000"),  # a memory of 80 steps
            {"batch.size": None, "optimizer.lr": None, "optimizer.name": "accum-adamw"},
        ),
        (
            ("optimizer={name='accum-adam', lr=1e-3, betas=[0.97, 0.99]}", "run.steps=100000"),
            {"batch.size": None, "optimizer.lr": None},
        ),
        (
            ("optimizer={name='adam', lr=1e-3}", "run.steps=39000"),  # torch's betas: a memory of 4,000 steps
            {"batch.size": None, "optimizer.lr": None, "optimizer.betas": [0.95, 0.999]},
        ),
    ],
)
def test_what_is_suggested(tmp_path: Path, overrides: tuple[str, ...], wanted: dict[str, object]) -> None:
    found = suggested(tmp_path, *overrides)
    assert found.keys() == wanted.keys()
    for key, value in wanted.items():
        assert found[key] == (pytest.approx(value) if isinstance(value, float) else value)


def test_a_job_with_all_suggestions_can_be_used(tmp_path: Path) -> None:
    """As `--set` takes them, one after the other."""
    before = ["optimizer={name='adamw', lr=1e-3, betas=[0.9, 0.95]}", "run.steps=100000"]
    found = advice(made.job(tmp_path, *before), 4)
    after = [f"{each.key}={each.value!r}" for each in found if each.value is not None]
    job = jobs.load(tmp_path / "job.toml", [*before, *after])
    validate_options(job)
    assert (job.optimizer.name, job.optimizer.extra["betas"]) == ("accum-adamw", [0.95, 0.95])
    assert all(each.why for each in found)


def test_what_pays_beside_a_mixing() -> None:
    """LoRA for trained weights whose workers wait for bytes; Muon where gradients are averaged, as was measured."""
    adamw = {"optimizer": {"name": "adamw"}}
    trained = {**adamw, "model": {"pretrained": "folder"}}
    adapted = {**adamw, "model": {"pretrained": "folder", "adapt": {"name": "lora"}}}
    for tables, mixing, waits, keys in (
        (trained, "gossip", 0.9, ["model.adapt.name"]),
        (trained, "all-reduce", 0.01, ["optimizer.name"]),
        (trained, "gossip", 0.01, []),
        (adapted, "all-reduce", 0.9, []),
        (adamw, "direct-all-reduce", 0.9, ["optimizer.name"]),
        ({"optimizer": {"name": "sgd"}}, "all-reduce", 0.5, []),
    ):
        found = of_the_job(Job.model_validate(tables), mixing, waits)
        assert [each.key for each in found] == keys
        assert all(each.why for each in found)
