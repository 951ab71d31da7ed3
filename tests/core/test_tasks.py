"""The task follows from the model's saved class and the data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from shoal import job as jobs
from shoal.core.tasks import described_task, task_of, with_task
from shoal.job import Job
from shoal.job.stored import load_stored
from shoal.utils import registry

LLAMA = {"model_type": "llama", "architectures": ["LlamaForCausalLM"]}
BERT = {"model_type": "bert", "architectures": ["BertForMaskedLM"]}
T5 = {"model_type": "t5", "architectures": ["T5ForConditionalGeneration"], "is_encoder_decoder": True}
LOSSES = "shoal.models.losses:"


def job_of(folder: Path, config: dict[str, Any], fields: str, **keys: Any) -> Job:
    (folder / "model").mkdir()
    (folder / "model/config.json").write_text(json.dumps(config))
    (folder / "data.jsonl").write_text(json.dumps(dict.fromkeys(fields.split(), "a")))
    data = {"source": "records", "files": ["data.jsonl"], **keys.pop("data", {})}
    return Job.model_validate({"folder": str(folder), "model": {"pretrained": "model", **keys}, "data": data})


@pytest.mark.parametrize(
    ("config", "fields", "keys", "task"),
    [
        (LLAMA, "question answer", {}, "causal-lm"),
        (LLAMA, "prompt Chosen Rejected", {}, "dpo"),
        (LLAMA, "prompt chosen rejected", {"data": {"fields": ["prompt", "chosen"]}}, "causal-lm"),
        (LLAMA, "text label", {}, "classification"),
        (LLAMA, "text label", {"task": "causal-lm"}, "causal-lm"),
        (LLAMA, "text label", {"data": {"fields": ["text", "label"]}}, "causal-lm"),
        (LLAMA, "text label", {"loss": "mine:loss"}, "custom"),
        (LLAMA, "text category", {}, "causal-lm"),
        (LLAMA, "prompt completion label", {}, "causal-lm"),
        (BERT, "text", {}, "masked-lm"),
        (BERT, "text label", {"loss": f"{LOSSES}masked_token", "data": {"tokenizer": "bytes"}}, "custom"),
        (BERT, "text", {"data": {"source": "files"}}, "masked-lm"),
        (BERT, "text category", {}, "classification"),
        (BERT, "review stars", {"data": {"fields": ["review", "stars"]}}, "classification"),
        (BERT, "text", {"loss": f"{LOSSES}classification", "data": {"source": "mine:rows", "files": []}}, "custom"),
        (BERT | {"architectures": ["BertModel"]}, "text", {}, "masked-lm"),
        (BERT | {"architectures": ["BertForSequenceClassification"]}, "review stars", {}, "classification"),
        (T5, "question answer", {}, "seq2seq"),
        ({"model_type": "dinov2"}, "text", {"data": {"source": "images"}}, "image-classification"),
    ],
)
def test_auto_chooses_by_the_saved_class_and_the_fields(
    tmp_path: Path, config: dict[str, Any], fields: str, keys: dict[str, Any], task: str
) -> None:
    job = job_of(tmp_path, config, fields, **keys)
    assert task_of(job) == with_task(job).model.task == task


@pytest.mark.parametrize(("loss", "task"), [("next_token", "causal-lm"), ("masked_token", "custom")])
def test_a_run_from_before_there_were_tasks_resumes_as_it_was(tmp_path: Path, loss: str, task: str) -> None:
    written = jobs.dump(job_of(tmp_path, BERT, "text label", loss=LOSSES + loss))
    (tmp_path / "job.toml").write_text(written.replace('task = "auto"\n', ""))
    assert task_of(load_stored(tmp_path / "job.toml")) == task


@pytest.mark.parametrize("name", registry.names("tasks"))
def test_the_sample_name_can_be_read_without_importing_the_task(name: str) -> None:
    assert (registry.constant("tasks", name, "sample_name") or "") == described_task(name).sample_name


def test_a_task_name_from_a_log_imports_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "logged_task.py").write_text("from shoal.tasks import Task\nclass Own(Task): sample_name = 'row'")
    monkeypatch.syspath_prepend(tmp_path)
    assert described_task("logged_task:Own").sample_name == "target"
    assert described_task("logged_task:Own", tmp_path).sample_name == "row"
