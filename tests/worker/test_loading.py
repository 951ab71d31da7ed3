"""Each worker reads only the weights of its own stage, and trains as one process would."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from shoal import cluster as clusters
from shoal.data.tokenizer import save_bytes
from shoal.graph import weightless
from shoal.job import Job
from shoal.models import weight_files
from shoal.planners import planning
from shoal.rehearse import rehearse
from shoal.state import merge, snapshot
from shoal.worker import RunFolder
from shoal.worker.export import newest

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
peft = pytest.importorskip("peft", reason="needs shoal[hf]")

LORA = {"adapt": {"name": "lora", "rank": 2}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("llama")
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "max_position_embeddings": 16}
    config = transformers.LlamaConfig(vocab_size=256, num_hidden_layers=2, tie_word_embeddings=True, **sizes)
    torch.manual_seed(1)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(made / "trained")
    save_bytes(made / "trained")
    (made / "text.txt").write_text("".join(f"{n} fish, {n * n % 97} shoals\n" for n in range(300)))
    return made


def job_of(folder: Path, model: dict[str, Any], **tables: Any) -> Job:
    return Job.model_validate(
        {
            "folder": str(folder),
            "model": {"pretrained": "trained", **model},
            "data": {"source": "files", "files": ["text.txt"], "sequence": 8},
            "batch": {"size": 4, "micro": 2},
            "optimizer": {"name": "sgd", "lr": 0.1},
            "run": {"steps": 2, "eval_batches": 1, "sample": 0},
            **tables,
        }
    )


def trained(job: Job, out: Path, workers: int) -> dict[str, Tensor]:
    plan = planning.plan(job, clusters.local(workers))
    rehearse(job, clusters.local(workers), plan, folder=RunFolder(out).make()).or_raise()
    found = newest(out / "checkpoints", None)
    return dict(merge.merged(found, peers=tuple(sorted(found.shards)), fields=(snapshot.MODEL,))[0])


@pytest.mark.parametrize("model", [LORA, {}], ids=["lora", "full"])
def test_stages_read_each_weight_once_and_train_like_one_worker(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: dict[str, Any]
) -> None:
    whole = trained(job_of(folder, model), tmp_path / "whole", 1)
    reads, read = Counter[weight_files.Stored](), weight_files.Stored.read
    monkeypatch.setattr(weight_files.Stored, "read", lambda self, *args: reads.update([self]) or read(self, *args))
    monkeypatch.setattr(weightless, "LARGE_BYTES", 0)
    staged = trained(job_of(folder, model, plan={"name": "even"}), tmp_path / "staged", 2)
    counts = {name: reads[stored] for name, stored in weight_files.index(folder / "trained/model.safetensors").items()}
    assert counts.pop("model.embed_tokens.weight") <= 2, "it is tied, so both ends may hold it"
    assert set(counts.values()) == {1}
    torch.testing.assert_close(staged, whole, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    ("model", "tables"),
    [(LORA, {"memory": {"name": "window"}}), ({"local": {"parts": 2}}, {})],
    ids=["window", "local losses"],
)
def test_a_model_planned_without_weights_trains_alike(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: dict[str, Any], tables: dict[str, Any]
) -> None:
    expected = trained(job_of(folder, model), tmp_path / "expected", 1)
    monkeypatch.setattr(weightless, "LARGE_BYTES", 0)
    monkeypatch.setattr("shoal.memory._place.LARGE", 512)
    torch.testing.assert_close(trained(job_of(folder, model, **tables), tmp_path / "found", 1), expected)
