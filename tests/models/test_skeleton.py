"""A pretrained model is built without its weights, and then reads exactly what ``from_pretrained`` would."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import nn

from shoal.core import loading
from shoal.core.graph import fake_tensors
from shoal.core.graph.operators.slicing import sliced
from shoal.errors import UserError
from shoal.hub import repositories
from shoal.job import Job
from shoal.models import hugging_face, weight_files
from shoal.models.deferred import Deferred
from shoal.tensors import placeholders

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")

LLAMA = {
    "num_hidden_layers": 2,
    "hidden_size": 16,
    "intermediate_size": 24,
    "max_position_embeddings": 32,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
WHISPER = {
    "d_model": 8,
    "encoder_layers": 1,
    "decoder_layers": 1,
    "encoder_ffn_dim": 8,
    "decoder_ffn_dim": 8,
    "encoder_attention_heads": 2,
    "decoder_attention_heads": 2,
    "max_source_positions": 8,
    "pad_token_id": 0,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "decoder_start_token_id": 0,
    "begin_suppress_tokens": None,
}
MODELS = {
    "tied": ("llama", "AutoModelForCausalLM", {**LLAMA, "tie_word_embeddings": True}),
    "no prefix": ("gpt2", "AutoModel", {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 32}),
    "merged experts": ("mixtral", "AutoModelForCausalLM", {**LLAMA, "num_local_experts": 3}),
    "frozen table": ("whisper", "AutoModelForSpeechSeq2Seq", WHISPER),
}


def saved(folder: Path, name: str = "tied", form: str = "safetensors") -> Path:
    kind, auto, settings = MODELS[name]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, vocab_size=256, **settings)
    model = getattr(transformers, auto).from_config(config).bfloat16()
    model.save_pretrained(folder := folder / "trained", max_shard_size="4KB" if form == "shards" else "1GB")
    if form.endswith("bin"):
        state = {n: t.t().contiguous().t() if "q_proj" in n else t for n, t in model.state_dict().items()}
        torch.save(state, folder / "pytorch_model.bin", _use_new_zipfile_serialization=form == "bin")
        (folder / "model.safetensors").unlink()
    return folder


def job_of(folder: Path, **model: Any) -> Job:
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 40)
    data = {"source": "files", "files": ["text.txt"], "sequence": 8, "tokenizer": "bytes"}
    return Job.model_validate({"folder": str(folder), "data": data, "model": {"pretrained": "trained", **model}})


def outline(model: nn.Module) -> list[Any]:
    return [(n, t.shape, t.dtype, t.requires_grad) for n, t in [*model.named_parameters(), *model.named_buffers()]]


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[weight_files.Stored]:
    """The tensors that are read whole."""
    seen, read = list[weight_files.Stored](), weight_files.Stored.read
    monkeypatch.setattr(weight_files.Stored, "read", lambda self, *args: seen.append(self) or read(self, *args))
    monkeypatch.setattr(weight_files, "SLICE", 100)
    return seen


@pytest.mark.system
def test_weights_in_torchs_oldest_format_are_refused_with_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"pytorch_model\.bin is .* before 1\.6.*save the weights as safetensors"):
        hugging_face.pretrained(saved(tmp_path, "tied", "old bin"))


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "form"),
    [*((name, "safetensors") for name in MODELS), ("merged experts", "shards"), ("tied", "bin")],
)
def test_a_skeleton_becomes_the_model_that_transformers_loads(
    tmp_path: Path, name: str, form: str, reads: list[Any]
) -> None:
    folder = saved(tmp_path, name, form)
    mine = hugging_face.pretrained(folder, skeleton=True)
    assert not reads and all(map(placeholders.is_placeholder, mine.parameters()))
    theirs = type(mine).from_pretrained(folder, dtype=torch.float32)  # type: ignore[attr-defined]
    for parameter, expected in zip(mine.parameters(), theirs.parameters(), strict=True):
        dtype, read = parameter.shoal_stored  # type: ignore[attr-defined]
        assert dtype == read().dtype == torch.bfloat16 and torch.equal(read().float(), expected)
    placeholders.materialize(mine)
    assert outline(mine) == outline(theirs)
    assert loading.describe(mine) == loading.describe(theirs)
    for file in repositories.weight_files(folder):
        file.unlink()
    (folder / "model.safetensors.index.json").unlink(missing_ok=True)
    assert outline(hugging_face.pretrained(folder, skeleton=True)) == outline(theirs), "from the configuration alone"
    with pytest.raises(UserError, match=r"there is no model\.safetensors"):
        hugging_face.pretrained(folder)


def test_an_output_layer_that_differs_from_the_embedding_is_not_tied(tmp_path: Path) -> None:
    file = saved(tmp_path) / "model.safetensors"
    state = {name: tensor.clone() for name, tensor in safetensors.torch.load_file(file).items()}
    for change, tied in ((0.0, True), (1.0, False)):
        state["lm_head.weight"] = state["model.embed_tokens.weight"].clone()
        state["lm_head.weight"][-1, -1] += change
        safetensors.torch.save_file(state, file)
        model: Any = hugging_face.pretrained(file.parent)
        assert (model.lm_head.weight is model.model.embed_tokens.weight) == tied
        assert torch.equal(model.lm_head.weight, state["lm_head.weight"].float())


def test_a_deferred_tensor_can_be_written_through_a_view() -> None:
    source = torch.arange(6.0).view(2, 3)
    deferred: Any = Deferred.of(source)
    deferred[1].zero_()
    assert deferred.node.read().tolist() == [[0, 1, 2], [0, 0, 0]] and source[1, 2] == 5


@pytest.mark.system
@pytest.mark.parametrize("frozen", ["float32", "bfloat16"])
def test_adapters_and_fresh_parameters_are_drawn_as_with_peft(tmp_path: Path, frozen: str) -> None:
    peft, folder = pytest.importorskip("peft"), saved(tmp_path)
    adapt = {"name": "lora", "frozen": frozen}
    job = job_of(tmp_path, adapt=adapt, args={"num_hidden_layers": 3}, fresh=["*.layers.2.*"])
    mine = dict(loading.load(job).model.named_parameters())
    torch.manual_seed(job.run.seed)
    base = transformers.LlamaForCausalLM.from_pretrained(folder, dtype=torch.float32, num_hidden_layers=3)
    fresh = [path for path, module in base.named_modules() if ".layers.2." in path and hasattr(module, "weight")]
    theirs = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear", modules_to_save=fresh))
    for name, parameter in theirs.named_parameters():
        assert torch.equal(mine[name], parameter.to(mine[name].dtype)), name
        assert mine[name].dtype == torch.float32 or not parameter.requires_grad


def test_only_what_is_still_registered_is_read(tmp_path: Path, reads: list[Any]) -> None:
    folder, name = saved(tmp_path), "model.layers.0.mlp.up_proj.weight"
    model: Any = sliced(hugging_face.pretrained(folder, skeleton=True), [f"{name}[0:12:24]"])
    part = model.model.layers[0].mlp.up_proj
    placeholders.materialize(part)
    (found,) = part.parameters()
    assert len(reads) == 1 and found.untyped_storage().nbytes() == found.nbytes
    assert torch.equal(found, safetensors.torch.load_file(folder / "model.safetensors")[name][12:].float())


@pytest.mark.system
def test_planning_reads_no_weights_even_when_it_fails(
    tmp_path: Path, reads: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    saved(tmp_path)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)
    job = job_of(tmp_path, adapt={"name": "lora"})
    assert loading.inspect_job(job, lambda seen: outline(seen.model)) == outline(loading.skeleton(job).model)
    with pytest.raises(ZeroDivisionError):
        loading.inspect_job(job, lambda seen: 1 / 0)
    assert not reads


@pytest.mark.system
def test_building_a_model_to_plan_it_is_announced_or_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saved(tmp_path)
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 0)

    def first_value(seen: loading.LoadedJob) -> float:
        return next(seen.model.parameters()).sum().item()

    with pytest.warns(UserWarning, match="shapes alone.*all of it is built"):
        assert loading.inspect_job(job_of(tmp_path), first_value) == first_value(loading.load(job_of(tmp_path)))
    monkeypatch.setattr(loading.cgroups, "memory_bytes", lambda: 1000.0)
    with pytest.raises(UserError, match="do not fit here"):
        loading.inspect_job(job_of(tmp_path), first_value)


def test_a_checkpoint_has_one_digest_in_every_format(tmp_path: Path) -> None:
    forms = ("safetensors", "shards")
    found = {weight_files.digest(hugging_face.sources_in(saved(tmp_path / form, form=form))) for form in forms}
    state = {
        n: t.clone() for n, t in safetensors.torch.load_file(tmp_path / "safetensors/trained/model.safetensors").items()
    }
    torch.save(state, tmp_path / "w.bin")
    assert found == {weight_files.digest(weight_files.index(tmp_path / "w.bin"))}
    state["model.norm.weight"][3] += 1
    assert weight_files.digest(state) not in found


def test_damaged_weights_are_refused(tmp_path: Path) -> None:
    file = saved(tmp_path) / "model.safetensors"
    model = hugging_face.pretrained(file.parent, skeleton=True)
    file.write_bytes(file.read_bytes()[:-10])
    with pytest.raises(UserError, match="can no longer be read"):
        placeholders.materialize(model)
    with pytest.raises(UserError, match=r"model\.safetensors is damaged"):
        hugging_face.pretrained(file.parent)
    file.unlink()
    file.with_name("model.safetensors.index.json").write_text(json.dumps({"weight_map": {"a": "../other"}}))
    with pytest.raises(UserError, match="not a list of the shards beside it"):
        hugging_face.pretrained(file.parent)
