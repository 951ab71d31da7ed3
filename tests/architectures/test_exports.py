"""The adapter and the merged model reload with the run's loss. ``benchmarks/exports.py`` tries every architecture."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.exports import KINDS, LORA, Shoal, assert_reloads, export, scored_loss, train
from architectures.sweep import plain_loss, save_miniature, transformers
from shoal.data.tokenizer import save_bytes

peft = pytest.importorskip("peft", reason="needs shoal[hf]")
pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

WRAPPER = "AutoModelForImageTextToText"
ONE_LAYER = {"num_hidden_layers": 1}
UNLIKE: dict[str, dict[str, Any]] = {
    "gpt2": ONE_LAYER,  # transposed and tied weights
    "laguna": {},  # experts that are stacked in memory and apart in files, and names that peft changes on loading
    "granitemoehybrid": {**ONE_LAYER, "layer_types": ["attention"]},  # infinity in its configuration
    "mamba": ONE_LAYER,  # recurrent
    "qwen3_5": {"auto": WRAPPER},  # multimodal, with two classes
}


@pytest.mark.parametrize("family", UNLIKE)
def test_both_exports_have_the_loss_of_the_run(shoal: Shoal, tmp_path: Path, family: str) -> None:
    save_miniature(family, tmp_path / "model", **UNLIKE[family])
    step = train(shoal, tmp_path, **LORA)
    for kind in KINDS:
        assert_reloads(shoal, step, kind, tmp_path / kind)


def test_the_card_of_an_adapter_has_the_changes_to_the_configuration(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    save_miniature("llama", tmp_path / "model", **ONE_LAYER)
    rope = {"rope_type": "linear", "factor": 4.0, "rope_theta": 1e4}
    step = train(shoal, tmp_path, **LORA, **{f"model__args__rope_parameters__{k}": v for k, v in rope.items()})
    adapter = export(shoal, step, tmp_path / "adapter")
    assert "another rope_parameters; load it with the code in its README.md" in adapter.messages
    assert adapter.loss(step) == pytest.approx(scored_loss(step), rel=1e-5)
    unscaled = peft.AutoPeftModelForCausalLM.from_pretrained(adapter.folder, dtype=torch.float32)
    assert plain_loss(unscaled, step).item() != pytest.approx(scored_loss(step), rel=1e-5)


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("qwen3_5", {"target_modules": "all-linear", "rank_pattern": {"model.layers.0.mlp.up_proj": 5}}),
        ("gemma3", {"target_modules": ["q_proj"]}),  # its vision tower has such layers too
    ],
)
@pytest.mark.filterwarnings("ignore")
def test_an_adapter_of_the_text_class_is_continued_on_the_whole_checkpoint(
    shoal: Shoal, tmp_path: Path, family: str, settings: dict[str, Any]
) -> None:
    save_miniature(family, tmp_path / "model", auto=WRAPPER)
    whole = getattr(transformers, WRAPPER).from_pretrained(tmp_path / "model", dtype=torch.float32)
    text = transformers.AutoModelForCausalLM.from_config(whole.config.text_config, dtype=torch.float32)
    text.model.load_state_dict(whole.model.language_model.state_dict())
    text.lm_head.load_state_dict(whole.lm_head.state_dict())
    saved = peft.get_peft_model(text, peft.LoraConfig(r=3, init_lora_weights=False, **settings))
    saved.save_pretrained(tmp_path / "theirs")
    step = train(shoal, tmp_path, **LORA, model__adapt__initial="theirs")
    assert step.loss == pytest.approx(plain_loss(saved, step).item(), rel=2e-5)
    assert export(shoal, step, tmp_path / "ours").loss(step) == pytest.approx(scored_loss(step), rel=1e-4)


@pytest.mark.filterwarnings("ignore")
def test_an_adapter_of_the_whole_checkpoint_is_continued_on_its_language_model(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("gemma3", tmp_path / "whole", auto=WRAPPER)
    whole = getattr(transformers, WRAPPER).from_pretrained(tmp_path / "whole", dtype=torch.float32)
    text = transformers.AutoModelForCausalLM.from_config(whole.config.text_config, dtype=torch.float32)
    text.model.load_state_dict(whole.model.language_model.state_dict())
    text.save_pretrained(tmp_path / "model")
    save_bytes(tmp_path / "model")
    config = peft.LoraConfig(r=3, init_lora_weights=False, target_modules=r".*language_model.*\.v_proj")
    saved = peft.get_peft_model(whole, config)
    saved.save_pretrained(tmp_path / "theirs")
    step = train(shoal, tmp_path, **LORA, model__adapt__initial="theirs")
    assert step.loss == pytest.approx(plain_loss(saved, step).item(), rel=2e-5)
