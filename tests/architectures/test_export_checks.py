"""The check of an export notices rounding and faults, with the run's samples and without them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

import shoal as api
from architectures.exports import LORA, Shoal, export, scored_loss, train
from architectures.sweep import RECORDS, Step, save_miniature, simulate, write_job
from shoal.errors import Notice
from shoal.export import writing
from shoal.export.loading_code import LoadingCode
from shoal.inference import answer_weights, export_check

pytest.importorskip("peft", reason="needs shoal[hf]")
pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

SMALL_STEP = {"optimizer__name": "adamw", "optimizer__lr": 3e-5}
"""Less than half the spacing of bfloat16 at most weights."""


@pytest.fixture(autouse=True)
def _model(tmp_path: Path) -> None:
    save_miniature("llama", tmp_path / "model", num_hidden_layers=1)


def dtypes_in(folder: Path) -> set[torch.dtype]:
    return {tensor.dtype for tensor in load_file(folder / "model.safetensors").values()}


def remove_samples(step: Step) -> None:
    assert step.run is not None
    for file in (*step.job.base.glob("*.jsonl"), step.run / "inputs" / "data.tokens"):
        file.unlink()


def test_an_export_that_rounding_would_undo_is_wider_unless_the_user_names_a_type(shoal: Shoal, tmp_path: Path) -> None:
    step = train(shoal, tmp_path, **SMALL_STEP)
    scored = scored_loss(step)
    wide = export(shoal, step, tmp_path / "wide")
    assert "rounding to bfloat16 undoes much of the training" in wide.messages and "--dtype bfloat16" in wide.messages
    assert dtypes_in(wide.folder) == {torch.float32} and wide.settings()["dtype"] == "float32"
    assert wide.loss(step) == pytest.approx(scored, rel=1e-5)
    assert wide.check["passed"] and wide.check["exported_loss"] == pytest.approx(scored, rel=1e-5)

    named = export(shoal, step, tmp_path / "named", "--dtype", "bfloat16")
    rounded = named.loss(step)
    assert rounded - scored > (step.loss - scored) / 2
    assert f"its loss is {rounded:.3f}"[:-1] in named.messages and "--dtype float32 keeps it" in named.messages
    assert dtypes_in(named.folder) == {torch.bfloat16} and not named.check["passed"]

    unchecked = export(shoal, step, tmp_path / "unchecked", "--no-check")
    assert dtypes_in(unchecked.folder) == {torch.bfloat16} and not unchecked.check and not unchecked.messages

    assert step.run is not None
    with pytest.warns(Notice, match="therefore in float32"):
        assert dtypes_in(api.open(step.run).export(tmp_path / "python")) == {torch.float32}


def test_a_named_type_in_which_the_model_overflows_is_refused(shoal: Shoal, tmp_path: Path) -> None:
    weights = load_file(file := tmp_path / "model" / "model.safetensors")
    weights["model.layers.0.mlp.down_proj.weight"][0, 0] = 1e5
    save_file(weights, file, {"format": "pt"})
    ran = shoal("export", train(shoal, tmp_path, **SMALL_STEP).run, "--out", tmp_path / "out", "--dtype", "float16")
    assert ran.status == 2 and "--dtype: the model overflows in it" in ran.err and not (tmp_path / "out").exists()


@pytest.mark.parametrize("keys", [LORA, {**SMALL_STEP, "optimizer__lr": 0.003}], ids=["merged", "all weights"])
def test_a_larger_update_keeps_the_published_type(shoal: Shoal, tmp_path: Path, keys: dict[str, Any]) -> None:
    step = train(shoal, tmp_path, **keys)
    options = ["--merge"] if keys is LORA else []
    ran = shoal("export", step.run, "--out", tmp_path / "out", *options)
    assert "checked it on" in ran.out and f"the trained model's {scored_loss(step):.3f}"[:-1] in ran.out
    remove_samples(step)
    assert export(shoal, step, tmp_path / "blind", *options).check["passed"]
    assert dtypes_in(tmp_path / "out") == dtypes_in(tmp_path / "blind") == {torch.bfloat16}


@pytest.mark.parametrize("lacking", ["samples", "memory"])
def test_without_losses_the_tensors_show_the_rounding(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacking: str
) -> None:
    step = train(shoal, tmp_path, **SMALL_STEP)
    if lacking == "samples":
        remove_samples(step)
    else:
        monkeypatch.setattr(answer_weights, "USABLE", 0.0)
    monkeypatch.delattr(LoadingCode, "run")
    exported = export(shoal, step, tmp_path / "out")
    assert "of the change in its weights; the export is therefore in float32" in exported.messages
    assert {"samples": "samples are not on this machine", "memory": "not fit"}[lacking] in exported.check["obstacle"]
    assert dtypes_in(exported.folder) == {torch.float32}


def test_the_base_of_an_adapter_needs_main_memory_for_its_own_type(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_miniature("llama", tmp_path / "model", dtype=torch.float32, num_hidden_layers=1)
    step = train(shoal, tmp_path, **LORA)
    memory = 0.9 * (tmp_path / "model" / "model.safetensors").stat().st_size
    monkeypatch.setattr(export_check, "cgroups", SimpleNamespace(memory_bytes=lambda: memory))
    check = export(shoal, step, tmp_path / "out").check
    assert check["passed"] and "main memory, which is too small" in check["obstacle"]


def test_a_quantised_run_never_loads_its_base_model_in_16_bits(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = train(shoal, tmp_path, **LORA, model__adapt__frozen="nf4")
    monkeypatch.delattr(LoadingCode, "run")
    for options in ((), ("--merge",)):
        check = export(shoal, step, tmp_path / f"out{len(options)}", *options).check
        assert check["passed"] and "in nf4" in check["obstacle"]


def test_the_trained_model_has_gone_before_the_export_is_loaded(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = train(shoal, tmp_path, **SMALL_STEP)
    models = list[torch.nn.Module]()
    held = list[int]()
    load = answer_weights.Weights.load
    run = LoadingCode.run

    def loading(weights: Any, model: torch.nn.Module) -> torch.nn.Module:
        models.append(model)
        return load(weights, model)

    def running(*arguments: Any) -> Any:
        held.append(sum(parameter.numel() for model in models for parameter in model.parameters()))
        return run(*arguments)

    monkeypatch.setattr(answer_weights.Weights, "load", loading)
    monkeypatch.setattr(LoadingCode, "run", running)
    export(shoal, step, tmp_path / "out")
    assert len(models) == 3 and held == [0, 0]


def _edit_tensors(change: Callable[[dict[str, torch.Tensor], str], object], part: str) -> Callable[[Path], None]:
    def edit(folder: Path) -> None:
        (file,) = folder.glob("*.safetensors")
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        change(tensors, next(name for name in tensors if part in name))
        save_file(tensors, file, {"format": "pt"})

    return edit


def _edit_settings(name: str, **changes: Any) -> Callable[[Path], object]:
    return lambda folder: (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | changes))


MERGED = ("--merge", "--dtype", "float32")
FAULTS: dict[str, tuple[tuple[str, ...], Callable[[Path], object]]] = {
    "a lost tensor": (("--merge",), _edit_tensors(dict.pop, "input_layernorm")),
    "wrong values": (("--merge",), _edit_tensors(lambda tensors, name: tensors[name].neg_(), "down_proj")),
    "a wrong setting": (MERGED, _edit_settings("config.json", hidden_act="tanh")),
    "a lost factor": ((), _edit_tensors(dict.pop, "lora_B")),
    "a wrong scale": ((), _edit_settings("adapter_config.json", lora_alpha=1)),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_export_is_refused_with_and_without_samples(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    step = train(shoal, tmp_path, **LORA)
    options, damage = FAULTS[fault]
    out = export(shoal, step, tmp_path / "out", *options, "--no-check").folder
    before = {file: file.read_bytes() for folder in (out, step.run) for file in folder.rglob("*") if file.is_file()}
    finish = writing._with_card
    monkeypatch.setattr(writing, "_with_card", lambda draft, code: (damage(draft.folder), finish(draft, code))[1])
    for samples in (export_check.SAMPLES, 0):
        monkeypatch.setattr(export_check, "SAMPLES", samples)
        ran = shoal("export", step.run, "--out", out, "--force", *options)
        assert ran.status == 2 and "the export is not the trained model" in ran.err and "rounding" not in ran.err
    assert {file: file.read_bytes() for file in before} == before and {*out.iterdir()} <= before.keys()


def test_a_merged_model_is_checked_with_the_loss_of_dpo(shoal: Shoal, tmp_path: Path) -> None:
    file = write_job(tmp_path, **LORA, model__task="dpo", data__sequence=64)
    file.write_text("".join(line for line in file.open() if not line.startswith("data.template")))
    pairs = [{"prompt": each["prompt"], "chosen": each["completion"], "rejected": " sink."} for each in RECORDS]
    (tmp_path / "data.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    step = simulate(shoal, file)
    check = export(shoal, step, tmp_path / "out", *MERGED).check
    assert check["exported_loss"] == pytest.approx(check["trained_loss"], abs=1e-4)
    assert check["trained_loss"] < step.loss - 0.1


def test_no_kernel_that_a_configuration_names_is_loaded(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _edit_settings("config.json", attn_implementation="owner/kernel")(tmp_path / "model")
    step = train(shoal, tmp_path, **LORA)
    monkeypatch.delattr(LoadingCode, "run")
    check = export(shoal, step, tmp_path / "out").check
    assert check["passed"] and "names kernels" in check["obstacle"]
