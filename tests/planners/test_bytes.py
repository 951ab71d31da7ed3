"""What a parameter takes in memory: what the optimizers say of themselves is what they do."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.job import Job, load
from shoal.planners._bytes import state_bytes_per_element, vectors_after_a_step
from shoal.utils import registry

pytestmark = pytest.mark.system

JOB = """
[model]
factory = "shoal.models.gpt:GPT"
[data]
source = "files"
files = ["text.txt"]
[optimizer]
name = "adamw"
lr = 0.1
"""


@pytest.fixture
def job_file(tmp_path: Path) -> Path:
    (tmp_path / "text.txt").write_text("some fish")
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path / "job.toml"


def make(job_file: Path, optimizer: str, precision: str = "float32") -> Job:
    return load(
        job_file, [f"optimizer={{{optimizer}, lr=0.1}}", f'run.precision="{precision}"', 'mixing={name="none"}']
    )


OURS = [f'name="{entry.name}"' for entry in registry.entries("optim")]
OPTIONS = ['name="adam", amsgrad=true', 'name="sgd", momentum=0.9', 'name="accum-adamw", window=1']


@pytest.mark.quick_cases('name="accum-adam"-float32')
@pytest.mark.parametrize("precision", ["float32", "bfloat16", "float64"])
@pytest.mark.parametrize("optimizer", [*OURS, *OPTIONS])
def test_optimizers_keep_what_they_say(job_file: Path, optimizer: str, precision: str) -> None:
    job = make(job_file, optimizer, precision)
    element = 8 if precision == "float64" else 4
    assert state_bytes_per_element(job) == element * (2 + vectors_after_a_step(job))


def test_an_optimizer_that_says_nothing_takes_a_step(job_file: Path) -> None:
    """RMSprop keeps the mean square of every gradient."""
    assert state_bytes_per_element(make(job_file, 'name="torch.optim:RMSprop"')) == 4 * 3
