"""A run goes on where there is another kind of device."""

from __future__ import annotations

from pathlib import Path

import pytest

from gpu.jobs import loss, train
from wrapper.loops import Loops

pytestmark = [pytest.mark.system, pytest.mark.gpu]

JOB = (
    'schedule={name="constant"}',
    "model.args={vocab=256, layers=2, width=32, heads=2}",
    'optimizer={name="adamw", lr=3e-3}',
)


@pytest.mark.parametrize("to_card", [True, False], ids=["to the GPU", "from the GPU"])
def test_a_checkpoint_moves(loops: Loops, job_file: Path, tmp_path: Path, device: str, to_card: bool) -> None:
    first, then = ("cpu", device) if to_card else (device, "cpu")
    train(loops, job_file, (*JOB, "run.steps=3"), [first], folder=tmp_path)
    found = train(loops, job_file, JOB, [then], folder=tmp_path, resume=True)
    assert found[0].step == 6
    assert loss(found) == pytest.approx(loss(train(loops, job_file, JOB, ["cpu"])), rel=2e-3)
