"""Which checkpoints stay beside the newest ones."""

from __future__ import annotations

import shutil
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from shoal.core.state import checkpoint, rotation, soundness
from shoal.core.state.soundness import Soundness
from shoal.job import Job
from shoal.runtime.loop import returns
from shoal.runtime.loop.divergence import SoundnessWatch
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.loop.history import History
from shoal.runtime.loop.settings import Revision


def save(folder: Path, step: int, *, sound: int | None = None, finished: bool = False) -> int:
    """Returns the checkpoint's bytes."""
    history = Soundness.trusted(step - 5 if sound is None else sound)
    info = checkpoint.write_shard(folder, step, "a", {"model/x": torch.zeros(100)}, {}, {})
    checkpoint.commit(folder, step, [info], soundness.as_meta(history, finished_at=step if finished else None))
    return info.nbytes


@pytest.fixture(autouse=True)
def unsynced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda descriptor: None)


def test_older_checkpoints_are_ever_further_apart(tmp_path: Path) -> None:
    for step in range(10, 1510, 10):
        save(tmp_path, step)
        rotation.prune(tmp_path, 3, older=4)
        assert len(checkpoint.committed(tmp_path)) == min(7, step // 10)
    *older, first_recent, _, newest = checkpoint.committed(tmp_path)
    ages = [newest - step for step in (first_recent, *reversed(older))]
    assert all(later >= 1.5 * earlier for earlier, later in pairwise(ages)) and ages[-1] > 300


@pytest.mark.parametrize(("free_checkpoints", "older"), [(0, 0), (7, 2), (100, 4)])
def test_they_take_a_quarter_of_the_free_disk_at_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_checkpoints: int, older: int
) -> None:
    """`free_checkpoints` fit on the disk beside the three newest."""
    nbytes = max(save(tmp_path, step) for step in range(10, 100, 10))
    free = (free_checkpoints + 3 + 2 * bool(free_checkpoints) - len(checkpoint.committed(tmp_path))) * nbytes
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=free))
    rotation.prune(tmp_path, 3, older=4)
    assert len(checkpoint.committed(tmp_path)) == 3 + older


def test_a_finished_model_and_the_last_sound_one_stay_even_on_a_full_disk(tmp_path: Path) -> None:
    save(tmp_path, 10, finished=True)
    for step in range(20, 80, 10):
        save(tmp_path, step, sound=min(35, step - 5))
        rotation.prune(tmp_path, 2)
    assert checkpoint.committed(tmp_path) == [10, 30, 40, 60, 70]
    while rotation.make_room(tmp_path):
        pass
    assert checkpoint.committed(tmp_path) == [10, 30, 70]
    assert rotation.make_room(tmp_path, Soundness.trusted(75))
    assert checkpoint.committed(tmp_path) == [10, 70]


def test_checkpoints_that_come_faster_than_their_judgement_still_leave_a_sound_one(tmp_path: Path) -> None:
    for step in range(2, 62, 2):
        save(tmp_path, step, sound=max(0, step // 10 * 10 - 5))
        rotation.prune(tmp_path, 1)
    assert checkpoint.committed(tmp_path) == [48, 58, 60]


def test_a_job_that_changes_the_number_kept_gets_no_older_ones() -> None:
    tables = [{}, {"keep": 3}, {"keep": 1}, {"keep": 1, "keep_older": 2}]
    assert [Job.model_validate({"run": table}).run.keep_older for table in tables] == [4, 4, 0, 2]


def test_an_ordered_return_sets_the_newest_and_the_finished_model_aside(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path).make()
    for step in (10, 20, 30, 40, 50):
        save(folder.checkpoints, step, finished=step == 30)
    returns.order(folder, 10)
    assert checkpoint.committed(folder.checkpoints) == [10]
    assert checkpoint.committed(tmp_path / "set-aside" / "1") == [30, 50]
    assert returns.stored(folder).targets == (10,)


def test_a_finished_model_stays_one_if_its_step_is_saved_again() -> None:
    job = Job()
    history = History(SimpleNamespace(now=lambda: 0.0), job, Revision.of(job), SoundnessWatch(None))
    history.resume(20, soundness.as_meta(Soundness(), finished_at=20))
    assert [soundness.FINISHED in history.meta_at(step) for step in (20, 21, job.run.steps)] == [True, False, True]
