"""When a classifier keeps the head that it was saved with."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import transformers

from shoal import job as jobs
from shoal.core import loading
from shoal.errors import UserError
from task_jobs import CASES, save_model

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("saved", "labels", "kept"),
    [
        (["FINE", "DULL"], ["FINE", "DULL"], True),
        (["LABEL_0", "LABEL_1"], ["dull", "fine"], True),
        (["ham", "spam"], ["dull", "fine"], False),
        (["dull", "fine", "other"], ["dull", "fine"], False),
    ],
)
def test_a_head_is_kept_only_for_its_own_labels(
    tmp_path: Path, saved: list[str], labels: list[str], kept: bool
) -> None:
    file = CASES["texts"].write(tmp_path)
    folder = save_model(tmp_path / "model", "bert", "SequenceClassification", id2label=dict(enumerate(saved)))
    before = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    model: Any = loading.load(jobs.load(file)).model
    assert model.config.label2id == {name: number for number, name in enumerate(labels)}
    assert model.classifier.weight.equal(before.classifier.weight[:2]) == kept
    assert model.bert.pooler.dense.weight.equal(before.bert.pooler.dense.weight)


@pytest.mark.parametrize("layers", [2, 4])
def test_only_the_head_may_differ_from_the_checkpoint(tmp_path: Path, layers: int) -> None:
    with pytest.raises(UserError, match=r"the weights do not match the model \(\w+ keys: bert\.encoder\.layer"):
        loading.load(jobs.load(CASES["texts"].write(tmp_path, model__args__num_hidden_layers=layers)))


def test_a_task_needs_a_class_of_the_architecture(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="transformers has no bert model for this task"):
        loading.load(jobs.load(CASES["texts"].write(tmp_path, model__task="seq2seq", data__fields=["text", "label"])))
