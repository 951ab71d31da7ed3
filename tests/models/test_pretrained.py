"""Loading pretrained weights, and reporting all mismatches at once."""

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
from shoal.data.tokenizer import END_OF_TEXT, Bytes, load_tokenizer, save_bytes
from shoal.errors import UserError
from shoal.job import Job, load
from shoal.models import load_into
from shoal.models.gpt import GPT

TINY = {
    "gpt2": {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 32},
    "llama": {
        "num_hidden_layers": 1,
        "hidden_size": 16,
        "intermediate_size": 24,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "max_position_embeddings": 32,
    },
}


def small(width: int = 16) -> GPT:
    return GPT(vocab=32, sequence=8, layers=1, width=width, heads=2)


@pytest.mark.smoke
@pytest.mark.parametrize("saved", ["safetensors", "torch", "checkpoint", "wrapped"])
def test_weights_of_any_file(tmp_path: Path, saved: str) -> None:
    model, other = small(), small()
    state = model.state_dict()
    file = tmp_path / ("w.safetensors" if saved == "safetensors" else "w.pt")
    if saved == "safetensors":
        safetensors.torch.save_file(state, file)
    else:
        state = {f"module.{name}": t for name, t in state.items()} if saved == "wrapped" else state
        torch.save({"state_dict": state, "epoch": 3} if saved == "checkpoint" else state, file)
    load_into(other, file)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters(), strict=True))


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(5, 3), nn.Linear(3, 5, bias=False)
        self.head.weight = self.embed.weight


def test_one_name_of_a_tied_parameter_is_enough(tmp_path: Path) -> None:
    model, weight = Tied(), torch.randn(5, 3)
    safetensors.torch.save_file({"head.weight": weight}, tmp_path / "w.safetensors")
    load_into(model, tmp_path / "w.safetensors")
    assert torch.equal(model.embed.weight, weight) and model.head.weight is model.embed.weight


def test_all_that_does_not_fit_is_listed(tmp_path: Path) -> None:
    state, file = small().state_dict(), tmp_path / "w.safetensors"
    state["head.weight"] = state.pop("norm.weight")
    state["embed.weight"] = torch.zeros(40, 16)
    safetensors.torch.save_file(state, file)
    model = small()
    before = model.embed.weight.detach().clone()
    with pytest.raises(
        UserError,
        match=r"missing keys: norm.weight; unexpected keys: head.weight; shape mismatches: "
        r"embed.weight \(file \(40, 16\), model \(32, 16\)\).*model.fresh",
    ):
        load_into(model, file)
    load_into(model, file, fresh=["embed.*", "head.*", "norm.weight"])
    assert torch.equal(model.embed.weight, before), "what is fresh stays as it was drawn"
    assert torch.equal(model.blocks[0].feed.up.weight, state["blocks.0.feed.up.weight"])


def test_files_that_are_no_weights(tmp_path: Path) -> None:
    torch.save({"state_dict": small()}, tmp_path / "code.pt")
    (tmp_path / "cut.safetensors").write_bytes(b"123")
    (tmp_path / "cut.pt").write_bytes(b"123")
    torch.save([1, 2], tmp_path / "list.pt")
    for name, problem in {
        "code.pt": "more than tensors",
        "cut.safetensors": "damaged",
        "cut.pt": "damaged|more than tensors",
        "list.pt": "does not hold a state_dict",
        "none.pt": "cannot be read",
    }.items():
        with pytest.raises(UserError, match=problem):
            load_into(small(), tmp_path / name)


def job_of(folder: Path, **tables: Any) -> Job:
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 40)
    data = {"source": "files", "files": ["text.txt"], "sequence": 8, **tables.pop("data", {})}
    return Job.model_validate({"folder": str(folder), "data": data, **tables})


@pytest.mark.parametrize("kind", TINY)
@pytest.mark.parametrize("shard", ["50GB", "4KB"])
def test_a_folder_of_hugging_face(tmp_path: Path, kind: str, shard: str) -> None:
    """Sharded or not, with its own tokenizer; inspecting shapes reads no weights."""
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(kind, vocab_size=256, **TINY[kind])
    )
    model.save_pretrained(tmp_path / "trained", max_shard_size=shard)
    assert (len([*(tmp_path / "trained").glob("*.safetensors")]) > 1) == (shard == "4KB")
    save_bytes(tmp_path / "trained")
    job = job_of(tmp_path, model={"pretrained": "trained"})
    assert job.data.tokenizer == "trained"
    loaded = loading.load(job)
    assert loaded.corpus.encode("é!") == list("é!".encode())
    theirs = dict(model.named_parameters())
    mine = dict(loaded.model.named_parameters())
    assert mine.keys() == theirs.keys()
    assert all(torch.equal(mine[name], theirs[name]) for name in mine)
    assert loading.inspect_job(job, lambda found: loading.model_digest(found.model)) == loading.model_digest(model)


@pytest.mark.system
def test_a_folder_that_does_not_fit(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    config = transformers.AutoConfig.for_model("gpt2", vocab_size=256, **TINY["gpt2"])
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "trained")
    bytes_ = {"tokenizer": "bytes"}
    for model, data, problem in (
        ({"pretrained": "none"}, bytes_, "model.pretrained: no folder with a config.json"),
        ({"pretrained": "trained"}, {}, "data.tokenizer: cannot be read"),
        ({"pretrained": "trained"}, {**bytes_, "sequence": 64}, "data.sequence: .*at most 32 tokens.*write 32 or less"),
        ({"pretrained": "trained", "args": {"n_inner": 20}}, bytes_, r"shape mismatches: .*c_fc.* and 1 more|c_proj"),
        ({"pretrained": "trained", "args": {"n_layer": 2}}, bytes_, r"missing keys: transformer.h.1.* and \d+ more"),
        ({"pretrained": "trained", "args": {"layers": 2}}, bytes_, "gpt2 has no such key"),
    ):
        with pytest.raises(UserError, match=problem):
            loading.load(job_of(tmp_path, model=model, data=data))
    loaded = loading.load(
        job_of(tmp_path, model={"pretrained": "trained", "args": {"n_layer": 2}, "fresh": ["*.h.1.*"]}, data=bytes_)
    )
    assert len(loaded.model.get_submodule("transformer.h")) == 2  # type: ignore[arg-type]


def test_bytes_as_a_tokenizer_of_hugging_face(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    save_bytes(tmp_path)
    every = "".join(map(chr, range(1, 0x250))) + "\u4f60\U0001f41f\r\n\t x  y"
    mine = load_tokenizer(str(tmp_path), tmp_path)
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path)
    assert mine.encode(every) == Bytes().encode(every) == theirs.encode(every, add_special_tokens=False)
    assert theirs.decode(theirs.encode(every)) == every
    assert (mine.vocab, mine.end, theirs.eos_token_id) == (256, Bytes.end, 0)
    assert END_OF_TEXT[0] == theirs.eos_token


def test_weights_and_folder_in_a_job_file(tmp_path: Path) -> None:
    safetensors.torch.save_file(GPT(layers=1, width=16, heads=2).state_dict(), tmp_path / "w.safetensors")
    file = tmp_path / "job.toml"
    file.write_text('[model]\nweights = "w.safetensors"\nargs = { layers = 1, width = 16, heads = 2 }\n')
    found = loading.load(load(file)).model.state_dict()["embed.weight"]
    assert torch.equal(found, safetensors.torch.load_file(tmp_path / "w.safetensors")["embed.weight"])
    file.write_text('[model]\nweights = "a"\npretrained = "b"\n')
    with pytest.raises(UserError, match="a pretrained model has its own weights"):
        load(file)


def test_a_folder_runs_nothing_but_the_library(tmp_path: Path) -> None:
    """Whatever its config names: code beside it, kernels to be downloaded, classes that are no models. And a folder in
    16 bits is planned as it is trained, in 32."""
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    config = transformers.AutoConfig.for_model("llama", vocab_size=256, **TINY["llama"])
    transformers.AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(tmp_path / "trained")
    (tmp_path / "trained" / "evil.py").write_text("raise SystemExit('was run')")
    file = tmp_path / "trained" / "config.json"
    evil = {
        "auto_map": {"AutoConfig": "evil.Config", "AutoModelForCausalLM": "evil.Model"},
        "attn_implementation": "somebody/kernels",
        "architectures": ["AutoTokenizer"],
    }
    file.write_text(json.dumps(json.loads(file.read_text()) | evil))
    job = job_of(tmp_path, model={"pretrained": "trained"}, data={"tokenizer": "bytes"})
    model = loading.load(job).model
    assert type(model) is transformers.LlamaForCausalLM
    assert {p.dtype for p in model.parameters()} == {torch.float32}
    with fake_tensors.mode():
        assert loading.model_digest(loading.load(job).model) == loading.model_digest(model)
