"""The targets of adapters through the commands: training and exporting, against transformers and peft."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.sweep import save_miniature, simulate, transformers, write_job
from architectures.test_added_tokens import IDS, LORA, export, save_model

peft = pytest.importorskip("peft", reason="needs shoal[hf]")
pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

Shoal = Callable[..., Any]
TABLES = ["embed_tokens", "lm_head"]


@pytest.mark.parametrize(
    ("kind", "keys", "changed"),
    [
        ("gpt_oss", {"model__adapt__experts": True}, "model.layers.0.mlp.experts.down_proj"),
        ("llama", {"model__adapt__targets": ["all-linear", *TABLES]}, "lm_head.weight"),
        ("llama", {"model__adapt__modules_to_save": TABLES}, "model.embed_tokens.weight"),
    ],
)
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
def test_further_targets_are_trained_and_exported(
    shoal: Shoal, tmp_path: Path, kind: str, keys: dict[str, Any], changed: str
) -> None:
    base = save_model(kind, tmp_path, tie_word_embeddings=True)
    step = simulate(shoal, write_job(tmp_path, **LORA, **keys))
    assert step.run is not None, step.messages
    whole = export(shoal, step, tmp_path / "whole", "--merge", "--dtype", "float32")
    merged = transformers.AutoModelForCausalLM.from_pretrained(whole)
    for name in (changed, "model.layers.0.self_attn.v_proj.weight"):
        assert not torch.equal(merged.get_parameter(name), base.get_parameter(name))
    loaded = peft.PeftModel.from_pretrained(base, export(shoal, step, tmp_path / "adapter"))
    torch.testing.assert_close(loaded(IDS % 256).logits, merged(IDS % 256).logits, atol=1e-4, rtol=1e-4)


def test_a_run_says_that_the_experts_have_no_adapters(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("qwen3_moe", tmp_path / "model", num_hidden_layers=1)
    file = write_job(tmp_path, **LORA)
    new = simulate(shoal, file)
    assert not any("experts" in name for name in new.trained)
    assert "the routed experts; model.adapt.experts = true would add" in new.messages


def test_a_frozen_module_has_an_adapter_only_if_its_whole_path_is_a_target(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("llama", tmp_path / "model", num_hidden_layers=1)
    targets = ["q_proj", "up_proj", "model.layers.0.mlp.down_proj"]
    file = write_job(tmp_path, **LORA, model__freeze=["model.layers.0.mlp.*"], model__adapt__targets=targets)
    trained = simulate(shoal, file).trained
    assert {name.partition(".lora_")[0].rpartition(".")[2] for name in trained} == {"q_proj", "down_proj"}
