"""A resumed run takes the defaults it began with from its stored job."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal import job as jobs
from shoal.job import Job
from shoal.job.stored import KEPT, load_stored, resumed
from shoal.utils import schema

LORA = 'model.adapt.name="lora"'
CHOSEN = (LORA, "model.adapt.frozen=nf4", "batch.micro=2", "plan.recompute=true", "run.precision=bfloat16")


def resume(folder: Path, before: tuple[str, ...], now: tuple[str, ...]) -> Job:
    """The job with the settings `now`, on resuming a run that had the settings `before`."""
    file, stored = folder / "job.toml", folder / "stored.toml"
    file.write_text('name = "a"')
    stored.write_text(jobs.dump(jobs.load(file, before)))
    return resumed(jobs.load(file, now), load_stored(stored))


def test_open_keys_take_the_stored_values_and_count_as_set(tmp_path: Path) -> None:
    job = resume(tmp_path, (*CHOSEN, "run.steps=7"), (LORA,))
    assert job == jobs.load(tmp_path / "job.toml", CHOSEN)
    for table, key in [(job.model.adapt, "frozen"), (job.batch, "micro"), (job.compress, "name")]:
        assert key in table.model_fields_set
    assert str(tmp_path / "stored.toml") in str(job.error("batch.micro", "too large"))


def test_what_the_user_writes_takes_precedence(tmp_path: Path) -> None:
    job = resume(tmp_path, CHOSEN, (LORA, "batch.micro=4", "plan.recompute=false"))
    assert (job.batch.micro, job.plan.recompute, job.run.precision) == (4, False, "bfloat16")


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ((), {"name": "int4", "block": 16}),
        (("compress.name=fp16",), {"name": "fp16"}),
        (("compress.policy=adaptive",), {"name": "top-k"}),
    ],
)
def test_a_codec_is_kept_with_its_options_or_not_at_all(
    now: tuple[str, ...], expected: dict[str, object], tmp_path: Path
) -> None:
    assert resume(tmp_path, ('compress={name="int4", block=16}',), now).compress.chosen == expected


def test_a_job_without_an_adapter_gets_no_adapter_settings(tmp_path: Path) -> None:
    assert not resume(tmp_path, (), ()).model.adapt.model_fields_set


@pytest.mark.parametrize("key", KEPT)
def test_a_kept_key_exists_and_is_documented(key: str) -> None:
    assert schema.field_at(Job, tuple(key.split(".")))
    assert f"`{key}`" in (Path(__file__).parents[2] / "docs/formats.md").read_text()
