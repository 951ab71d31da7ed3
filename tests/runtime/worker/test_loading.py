"""Each worker reads only the weights of its own stage, and trains as one process would."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor

from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.graph import fake_tensors
from shoal.core.state import merge, snapshot
from shoal.data.tokenizer import save_bytes
from shoal.errors import Notice
from shoal.export.export import export, newest
from shoal.job import Job
from shoal.memory import _spill
from shoal.models import hugging_face, saving, weight_files
from shoal.planners import planning
from shoal.runtime.loop.consensus import MeanModel
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse
from shoal.tensors import placeholders

pytestmark = pytest.mark.system

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
peft = pytest.importorskip("peft", reason="needs shoal[hf]")

LORA = {"adapt": {"name": "lora", "rank": 2}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("llama")
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "max_position_embeddings": 16}
    for name, layers in (("trained", 1), ("deeper", 2)):
        config = transformers.LlamaConfig(vocab_size=256, num_hidden_layers=layers, tie_word_embeddings=True, **sizes)
        torch.manual_seed(1)
        transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(path / name)
        save_bytes(path / name)
    (path / "text.txt").write_text("".join(f"{n} fish, {n * n % 97} shoals\n" for n in range(300)))
    return path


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
    stored = newest(out / "checkpoints", None)
    return dict(merge.merged(stored, fields=(snapshot.MODEL,))[0])


@pytest.mark.parametrize(
    "model", [LORA, {"adapt": {**LORA["adapt"], "frozen": "nf4"}}, {}], ids=["lora", "qlora", "full"]
)
def test_stages_read_each_weight_once_and_train_like_one_worker(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: dict[str, Any]
) -> None:
    model = {"pretrained": "deeper", **model}
    whole = trained(job_of(folder, model), tmp_path / "whole", 1)
    reads = Counter[weight_files.Stored]()
    read = weight_files.Stored.read
    monkeypatch.setattr(weight_files.Stored, "read", lambda self, *args: reads.update([self]) or read(self, *args))
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    staged = trained(job_of(folder, model, plan={"name": "even"}), tmp_path / "staged", 2)
    counts = {name: reads[stored] for name, stored in weight_files.index(folder / "deeper/model.safetensors").items()}
    assert counts.pop("model.embed_tokens.weight") <= 2, "it is tied, so both ends may hold it"
    assert set(counts.values()) == {1}
    torch.testing.assert_close(staged, whole, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    ("model", "tables"),
    [(LORA, {"memory": {"name": "window"}}), ({"pretrained": "deeper", "local": {"parts": 2}}, {})],
    ids=["window", "local losses"],
)
def test_a_model_planned_without_weights_trains_alike(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: dict[str, Any], tables: dict[str, Any]
) -> None:
    expected = trained(job_of(folder, model), tmp_path / "expected", 1)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    monkeypatch.setattr("shoal.memory._place.LARGE", 512)
    torch.testing.assert_close(trained(job_of(folder, model, **tables), tmp_path / "found", 1), expected)


def test_published_weights_stay_in_16_bits_and_train_like_float32(folder: Path, tmp_path: Path) -> None:
    model: Any = loading.load(job_of(folder, LORA)).model
    assert {p.dtype for p in model.parameters() if p.ndim == 2 and not p.requires_grad} == {torch.bfloat16}
    wide = job_of(folder, {"adapt": {**LORA["adapt"], "frozen": "float32"}})
    torch.testing.assert_close(trained(job_of(folder, LORA), tmp_path / "a", 1), trained(wide, tmp_path / "b", 1))


def test_an_adapter_is_exported_without_the_base_weights_and_merges_as_in_peft(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "records.jsonl").write_text("".join(f'{{"text": "{n} fish"}}\n' for n in range(200)))
    job = job_of(folder, LORA, data={"source": "records", "files": ["records.jsonl"], "sequence": 8})
    trained(job, tmp_path, 1)
    stored = newest(tmp_path / "checkpoints", None)
    files = set[Path]()
    read = weight_files.Stored.read
    monkeypatch.setattr(weight_files.Stored, "read", lambda self, *args: files.add(self.file) or read(self, *args))
    export(job, stored, tmp_path / "adapter", layout="huggingface")
    assert files and folder / "trained/model.safetensors" not in files
    assert (tmp_path / "adapter/tokenizer.json").read_bytes() == (folder / "trained/tokenizer.json").read_bytes()
    monkeypatch.setattr(placeholders, "materialize", lambda *args: pytest.fail("the whole model is read"))
    export(job, stored, tmp_path / "merged", layout="huggingface", merge_adapter=True, dtype=torch.float32)
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "trained", dtype=torch.float32)
    expected = peft.PeftModel.from_pretrained(base, tmp_path / "adapter").merge_and_unload()
    written = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(written.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert written.lm_head.weight is written.model.embed_tokens.weight


@pytest.mark.parametrize("targets", [["lm_head"], ["embed_tokens", "q_proj"], ["embed_tokens", "lm_head"]])
@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
def test_an_adapter_on_a_tied_weight_is_merged_into_that_use_alone(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, targets: list[str]
) -> None:
    job = job_of(folder, {"adapt": {**LORA["adapt"], "targets": targets}})
    trained(job, tmp_path, 1)
    stored = newest(tmp_path / "checkpoints", None)
    export(job, stored, tmp_path / "adapter", layout="huggingface")
    monkeypatch.setattr(placeholders, "materialize", lambda *args: pytest.fail("the whole model is read"))
    with pytest.warns(Notice, match="unties"):
        export(job, stored, tmp_path / "merged", layout="huggingface", merge_adapter=True, dtype=torch.float32)
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "trained", dtype=torch.float32)
    ids = torch.tensor([[*b"7 fish, "]])
    before = base(ids).logits
    expected = peft.PeftModel.from_pretrained(base, tmp_path / "adapter")(ids).logits
    written = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(written(ids).logits, expected, rtol=0, atol=1e-5)
    assert (expected - before).abs().max() > 1e-3


def test_merged_experts_are_written_as_transformers_writes_them(tmp_path: Path) -> None:
    sizes = {"hidden_size": 8, "intermediate_size": 12, "num_attention_heads": 2, "num_key_value_heads": 1}
    config = transformers.MixtralConfig(vocab_size=256, num_hidden_layers=1, num_local_experts=3, **sizes)
    transformers.MixtralForCausalLM(config).save_pretrained(tmp_path / "theirs")
    (own_folder := tmp_path / "mine").mkdir()
    saving.save_transformers(hugging_face.pretrained(tmp_path / "theirs", skeleton=True), own_folder, {})
    result, expected = (
        safetensors.torch.load_file(tmp_path / name / "model.safetensors") for name in ("mine", "theirs")
    )
    torch.testing.assert_close(result, expected, rtol=0, atol=0)
    assert transformers.AutoConfig.from_pretrained(own_folder).architectures == ["MixtralForCausalLM"]


def test_a_large_model_from_scratch_is_built_in_files_and_trains_the_same(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = {"pretrained": None, "factory": "runtime.worker.networks:Bigram", "args": {"layers": 2}}
    job = job_of(folder, model, plan={"name": "even"}, data={"source": "files", "files": ["text.txt"], "sequence": 8})
    expected = trained(job, tmp_path / "in memory", 2)
    drawn = loading.describe(loading.load(job).model)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    monkeypatch.setattr("shoal.memory._place.LARGE", 512)
    spilled = loading.unloaded(job).model
    assert all(_spill.is_spilled(p) for p in spilled.parameters() if p.ndim == 2)
    assert loading.describe(spilled) == drawn
    _spill.unspill(spilled, lambda tensor: tensor)
    assert not any(map(_spill.is_spilled, spilled.parameters()))
    torch.testing.assert_close(trained(job, tmp_path / "in files", 2), expected, rtol=0, atol=0)
    export(job, newest(tmp_path / "in files/checkpoints", None), tmp_path / "out")
    written = safetensors.torch.load_file(tmp_path / "out/model.safetensors")
    assert all(torch.equal(written[key.removeprefix("model/")], tensor) for key, tensor in expected.items())


@pytest.mark.parametrize(("mixing", "shared"), [("all-reduce", True), ("local-sgd", False)])
def test_equal_replicas_are_evaluated_without_a_second_copy(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mixing: str, shared: bool
) -> None:
    seen = set[bool]()
    refresh = MeanModel.refresh

    def watched(mean: MeanModel, step: int) -> Any:
        pairs = zip(mean.copy.parameters(), mean._model.parameters(), strict=True)
        seen.update(a.data_ptr() == b.data_ptr() for a, b in pairs)
        return refresh(mean, step)

    monkeypatch.setattr(MeanModel, "refresh", watched)
    trained(job_of(folder, {}, mixing={"name": mixing}), tmp_path, 2)
    assert seen == {shared}


def test_tensor_parallel_slices_of_frozen_weights_train_like_one_worker(folder: Path, tmp_path: Path) -> None:
    whole = trained(job_of(folder, LORA), tmp_path / "whole", 1)
    job = job_of(folder, LORA, plan={"name": "megatron", "tensor": 2}, compress={"name": "none"})
    assert planning.plan(job, clusters.local(2)).splits
    torch.testing.assert_close(trained(job, tmp_path / "sliced", 2), whole, rtol=1e-4, atol=1e-6)
