"""Large models are planned without their memory, and to the same plan."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from planners.graphs import cluster
from shoal import job as jobs
from shoal.core import loading
from shoal.core.graph import fake_tensors
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning

pytestmark = pytest.mark.system


class LooksAtValues(nn.Module):
    """A model whose own code cannot do without numbers."""

    def __init__(self, vocab: int) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(vocab, 4), nn.Linear(4, vocab)
        self.scale = 1.0 / float(self.head.weight.detach().std())

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.embed(tokens) * self.scale)


class Refuses(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.made = nn.Linear(4, 4)
        raise UserError("no such size", key="model.args", hint="write another")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 40)
    return tmp_path


def written(folder: Path, *overrides: str, **model: Any) -> Job:
    (folder / "job.toml").write_text(
        f"""
        model = {{ factory = "{model.pop("factory", "shoal.models.gpt:GPT")}", args = {{ {
            ", ".join(f"{key} = {value}" for key, value in model.items())
        } }} }}
        data = {{ source = "files", files = ["text.txt"], sequence = 8 }}
        batch = {{ size = 8, micro = 2 }}
        """
    )
    return jobs.load(folder / "job.toml", overrides)


def told(job: Job) -> dict[str, Any]:
    """The plan; what was measured of memory may differ."""
    loading._captured = {}
    found = json.loads(planning.plan(job, cluster([1e9, 2e9])).to_json())
    del found["costs"]["memory_bytes"]
    return found


@pytest.mark.quick_cases("data-parallel-float64")
@pytest.mark.parametrize(("planner", "precision"), [("data-parallel", "float64"), ("op-fence", "float32")])
def test_a_model_without_memory_has_the_same_plan(
    folder: Path, monkeypatch: pytest.MonkeyPatch, planner: str, precision: str
) -> None:
    job = written(folder, f"plan.name={planner}", f"run.precision={precision}", layers=1, width=8, heads=2)
    whole = told(job)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    assert loading.inspect_job(job, lambda loaded: fake_tensors.has_fake_parameters(loaded.model))
    assert told(job) == whole


def test_a_long_pass_is_not_computed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = written(folder, layers=1, width=8, heads=2)
    whole = told(job)
    monkeypatch.setattr(fake_tensors, "LARGE_FLOPS", 10.0)
    assert told(job) == whole


def test_a_model_that_looks_at_values_gets_them(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = written(folder, factory=f"{__name__}:{LooksAtValues.__name__}")
    whole = told(job)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    with pytest.warns(UserWarning, match="all of it is built"):
        assert told(job) == whole


def test_what_a_model_refuses_is_refused(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    with pytest.raises(UserError, match="no such size"):
        told(written(folder, factory=f"{__name__}:{Refuses.__name__}"))


def test_thirteen_billion_parameters_are_planned_at_once(folder: Path) -> None:
    """They would take 52 GB."""
    job = written(folder, layers=4, width=16384, heads=64)
    state = torch.get_rng_state()
    made = planning.plan(job, cluster([1e12] * 2))
    assert sum(piece.numel for block in made.blocks for piece in block.slices) == 12 * 4 * 16384**2 + (9 + 256) * 16384
    assert torch.equal(torch.get_rng_state(), state)
