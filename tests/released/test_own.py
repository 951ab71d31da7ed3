"""Strategies that people wrote by the docs of the release are loaded by a job file and train."""

from __future__ import annotations

from concurrent.futures import Executor
from pathlib import Path

import pytest

from released import runs, stored

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("released")]

WHOLE = {
    "optimizer, model, loss and data": "",
    "mixing": 'mixing={name="released.own.strategies:Exchange", bucket="100 B"}',
    "topology": 'mixing={name="gossip", topology="released.own.strategies:Towards"}',
    "codec of a mixing": 'mixing={name="all-reduce", codec="released.own.strategies:Half"}',
}
PLANNER = 'plan={name="released.own.planner:two", first=2, schedule="released.own.strategies:one_by_one"}'


@pytest.mark.parametrize("seam", WHOLE)
def test_strategies_of_whole_models_train(seam: str, tmp_path: Path, steady: Executor) -> None:
    learns(steady, tmp_path, WHOLE[seam] or "run.seed=0")


def test_planner_schedule_and_codec_train_a_pipeline(tmp_path: Path, steady: Executor) -> None:
    learns(steady, tmp_path, PLANNER, 'compress={name="released.own.strategies:Half"}')


def learns(steady: Executor, folder: Path, *settings: str) -> None:
    """The job trains with these settings, and its loss falls."""
    job = (runs.HERE / "own" / "job.toml", f"--cluster={runs.HERE / 'clusters/three.toml'}", f"--runs={folder}")
    said = steady.submit(stored.command, "simulate", *job, *(f"--set={setting}" for setting in settings)).result()
    assert "done " in said, said
    losses = stored.losses(folder / "own-virtual" / "1")
    assert [kind for kind, _, _ in losses] == ["step", "step", "eval"], said
    assert losses[1][2] < 0.8 * losses[0][2], said
