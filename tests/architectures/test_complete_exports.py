"""An export has all that its settings refer to, and replaces an earlier one as a whole or not at all."""

from __future__ import annotations

import errno
import json
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from architectures.exports import LORA, Shoal, export, scored_loss, train
from architectures.sweep import save_miniature, transformers
from shoal.export import export_files, staging
from shoal.utils import system

pytest.importorskip("peft", reason="needs shoal[hf]")
pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

ONE_LAYER = {"num_hidden_layers": 1}
ATTENTION = {**ONE_LAYER, "layer_types": ["full_attention"]}


def add_settings(file: Path, **settings: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


def add_tensors(folder: Path, tensors: dict[str, torch.Tensor]) -> None:
    saved = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    save_file(saved | tensors, folder / "model.safetensors", {"format": "pt"})


def contents_of(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.parametrize("keys", [LORA, {**LORA, "model__add_tokens": ["Herring"]}], ids=["copied", "dropped"])
def test_layers_that_transformers_does_not_build_are_copied_or_no_longer_announced(
    shoal: Shoal, tmp_path: Path, keys: dict[str, Any]
) -> None:
    model = tmp_path / "model"
    save_miniature("qwen3_5_text", model, **ATTENTION)
    full = transformers.AutoModelForCausalLM.from_pretrained(model)
    full.resize_token_embeddings(256)
    full.save_pretrained(model)
    extra = {"mtp.fc.weight": torch.randn(8, 4).bfloat16(), "mtp.norm.weight": torch.randn(8)}
    add_tensors(model, extra)
    add_settings(model / "config.json", mtp_num_hidden_layers=1)
    exported = export(shoal, train(shoal, tmp_path, **keys), tmp_path / "out", "--merge")
    tensors = load_file(exported.folder / "model.safetensors")
    assert exported.check["passed"]
    if keys is LORA:
        assert all(torch.equal(tensors[name], extra[name]) for name in extra)
        assert exported.settings()["mtp_num_hidden_layers"] == 1 and not exported.messages
    else:  # such layers may have embeddings of their own
        assert tensors.keys().isdisjoint(extra) and exported.settings()["mtp_num_hidden_layers"] == 0
        assert "no layers for multi-token prediction" in exported.messages


def test_old_names_of_trained_tensors_are_not_copied(shoal: Shoal, tmp_path: Path) -> None:
    """GPT-2's pattern for its outdated masks also matches biases, and its files lack the prefix of the class."""
    model = tmp_path / "model"
    save_miniature("gpt2", model, **ONE_LAYER)
    tensors = load_file(model / "model.safetensors")
    old = {name.removeprefix("transformer."): tensor.clone() for name, tensor in tensors.items()}
    save_file(old | {"h.0.attn.bias": torch.ones(1, 1, 4, 4)}, model / "model.safetensors", {"format": "pt"})
    exported = export(shoal, train(shoal, tmp_path, optimizer__lr=0.1), tmp_path / "out")
    assert load_file(exported.folder / "model.safetensors").keys() == tensors.keys()


def test_infinity_in_a_configuration_keeps_the_published_spelling(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("granitemoehybrid", tmp_path / "model", **ONE_LAYER, layer_types=["attention"])
    add_settings(tmp_path / "model" / "config.json", torch_dtype="bfloat16")
    step = train(shoal, tmp_path, optimizer__lr=0.1)
    exported = export(shoal, step, tmp_path / "out", "--dtype", "float32")
    assert exported.settings()["torch_dtype"] == "float32"
    assert exported.load().config.time_step_limit[1] == float("inf")
    assert exported.loss(step) == pytest.approx(scored_loss(step), rel=1e-5)


def test_an_export_names_no_code_that_it_lacks_and_has_the_licence(shoal: Shoal, tmp_path: Path) -> None:
    model = tmp_path / "model"
    save_miniature("phi3", model, **ONE_LAYER)
    add_settings(model / "config.json", auto_map={"AutoConfig": "configuration_phi3.Phi3Config"})
    add_settings(model / "tokenizer_config.json", auto_map={"AutoTokenizer": ["tokenization_phi3.Slow", None]})
    copied = {"LICENSE": "Do as you like.", "NOTICE.md": "By a cod.", "video_preprocessor_config.json": "{}"}
    card = "---\nlicense: other\nlicense_name: fish\n---\nA model."
    for name, text in {**copied, "README.md": card, "configuration_phi3.py": "raise SystemExit"}.items():
        (model / name).write_text(text)
    step = train(shoal, tmp_path, **LORA)
    for options in ((), ("--merge",)):
        exported = export(shoal, step, tmp_path / f"out{len(options)}", *options)
        assert "leaves out auto_map" in exported.messages and exported.check["passed"]
        assert {name: (exported.folder / name).read_text() for name in copied} == copied
        assert 'license: "other"\nlicense_name: "fish"\n' in (exported.folder / "README.md").read_text()
        transformers.AutoTokenizer.from_pretrained(exported.folder, trust_remote_code=True)
    transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out1", trust_remote_code=True)

    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "LICENSE").write_text("mine")
    assert shoal("export", step.run, "--out", tmp_path / "own").status == 2


def test_a_failed_export_changes_nothing(shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_miniature("llama", tmp_path / "model", **ONE_LAYER)
    step = train(shoal, tmp_path, **LORA)
    earlier = export(shoal, step, tmp_path / "earlier", "--no-check").folder
    before = contents_of(earlier)

    def fill_disk(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    failures = {2: fill_disk, 130: lambda *_: signal.raise_signal(signal.SIGINT)}
    failures[143] = lambda *_: signal.raise_signal(signal.SIGTERM)
    for status, failure in failures.items():
        monkeypatch.setattr(export_files, "write_files", failure)
        for out in (earlier, tmp_path / "new" / "export"):
            assert shoal("export", step.run, "--out", out, "--merge", "--force").status == status
        assert contents_of(earlier) == before and not (tmp_path / "new").exists()


@pytest.mark.quick
@pytest.mark.parametrize("renames", range(6))
def test_an_interrupted_replacement_is_undone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int) -> None:
    for name in ("model.safetensors", "config.json", "model.gguf", "notes.txt"):
        (tmp_path / name).write_text("old")
    before = contents_of(tmp_path)
    rename = system.rename
    done = list[Path]()

    def interrupted(source: Path, target: Path) -> None:
        rename(source, target)
        done.append(target)
        if (tmp_path / "model.safetensors").exists():  # what a kill would leave
            assert (tmp_path / "config.json").read_text() == (tmp_path / "model.safetensors").read_text()
        if len(done) == renames + 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(system, "rename", interrupted)
    with staging.staging(tmp_path) as stage:
        for name in ("model.safetensors", "config.json", "tokenizer.json"):
            (stage.folder / name).write_text("new")
        with pytest.raises(KeyboardInterrupt):
            stage.commit(["model.gguf"])
    assert contents_of(tmp_path) == before


def test_the_remains_of_a_killed_export_go_and_an_active_one_is_left_alone(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("llama", tmp_path / "model", **ONE_LAYER)
    step = train(shoal, tmp_path, **LORA)
    out = tmp_path / "out"
    with staging.staging(out) as stage:
        assert "another export is writing" in shoal("export", step.run, "--out", out).err
        assert stage.folder.is_dir()
    stage.folder.mkdir(parents=True)
    (stage.folder / "model.safetensors").write_text("half")
    export(shoal, step, out, "--no-check")
    assert not (out / staging.STAGE).exists() and not (out / "model.safetensors").exists()
