"""Which differences between a checkpoint's job and the resuming one are refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from shoal.errors import UserError
from shoal.job import Job, migrations
from shoal.runtime.loop.resume_checks import refuse_other_job, trained_by

pytestmark = pytest.mark.system

HOST = {
    "model": {"pretrained": "model", "task": "causal-lm", "adapt": {"name": "lora", "initial": "adapter"}},
    "data": {"source": "records", "files": ["a.csv"], "fields": ["text"], "encoding": "cp1252", "template": "a.jinja"},
}
FRIEND = {
    "model": {"pretrained": "/cache/1.pretrained", "task": "causal-lm", "adapt": {"name": "lora", "initial": "/2"}},
    "data": {"source": "tokens", "files": ["/cache/3.tokens"], "tokenizer": "/cache/4", "template": "/cache/5"},
}


def with_paths(tables: dict[str, Any]) -> dict[str, Any]:
    """The settings that release 0.2.0 has stored, as they are read."""
    job = Job.model_validate(tables)
    settings = trained_by(job)
    settings["data"] = job.data.model_dump(mode="json", exclude={"min_members"})
    settings["model"]["pretrained"] = job.model.pretrained
    settings["model"]["adapt"]["initial"] = job.model.adapt.initial
    settings["data"]["rendering"] = 2
    return migrations.shard_meta({"job": settings}, Path("run"))["job"]


def test_a_checkpoint_records_the_same_settings_on_every_machine() -> None:
    assert trained_by(Job.model_validate(HOST)) == trained_by(Job.model_validate(FRIEND))


@pytest.mark.parametrize(("writer", "reader"), [(HOST, FRIEND), (FRIEND, HOST)])
def test_paths_in_an_older_checkpoint_are_ignored(writer: dict[str, Any], reader: dict[str, Any]) -> None:
    assert refuse_other_job(with_paths(writer), trained_by(Job.model_validate(reader)), where="run")
    longer = Job.model_validate(reader | {"data": reader["data"] | {"sequence": 999}})
    with pytest.raises(UserError, match=r"data\.sequence"):
        refuse_other_job(with_paths(writer), trained_by(longer), where="run")
