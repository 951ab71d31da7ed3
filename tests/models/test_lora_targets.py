"""Which modules get adapters, and which parameters start afresh."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from miniatures import BATCH, loss_and_gradients, miniature
from shoal.errors import Notice
from shoal.models import hugging_face, lora

peft = pytest.importorskip("peft", reason="needs shoal[hf]")


def adapt(model: nn.Module, **settings: Any) -> Any:
    return lora.adapt(model, **{"rank": 2, "alpha": 2.0, "dropout": 0.0, "targets": None, "freeze_a": False} | settings)


def adapted(model: nn.Module) -> set[str]:
    return {path.rpartition(".")[2] for path, module in model.named_modules() if hasattr(module, "lora_A")}


def test_mamba_has_default_targets() -> None:
    assert adapted(adapt(miniature("mamba"))) == {"in_proj", "x_proj", "dt_proj"}


@pytest.mark.system
@pytest.mark.parametrize("family", ["qwen3_moe", "phimoe"])
def test_routers_stay_frozen_and_experts_allow_dropout(family: str, tmp_path: Path) -> None:
    model = adapt(miniature(family), dropout=0.5)
    assert not adapted(model) & {"gate", "router"} and "q_proj" in adapted(model)
    assert adapted(adapt(miniature(family), routers=True)) & {"gate", "router"}
    for factor in lora.factors(model)["B"]:
        nn.init.normal_(factor, std=0.1)
    assert loss_and_gradients(model.train())["loss"] != loss_and_gradients(model.eval())["loss"]
    model.save_pretrained(tmp_path)
    loaded = peft.PeftModel.from_pretrained(miniature(family), tmp_path)
    assert adapted(loaded) == adapted(model)
    torch.testing.assert_close(loaded(BATCH[0]).logits, model(BATCH[0]).logits)


def test_a_target_that_matches_nothing_is_named() -> None:
    with pytest.warns(Notice, match="no module matches 'v_prj'; linear layers end with .*v_proj"):
        adapt(miniature("llama"), targets=["q_proj", "v_prj"])


@pytest.mark.system
@pytest.mark.filterwarnings("error::shoal.errors.Notice")
def test_targets_that_name_stacked_experts_match() -> None:
    assert "experts" in adapted(adapt(miniature("qwen3_moe"), targets=["q_proj", "gate_proj", "up_proj"]))


@pytest.mark.system
def test_a_fresh_parameter_of_unchanged_shape_is_initialised(tmp_path: Path) -> None:
    saved: Any = miniature("qwen3")
    saved.save_pretrained(tmp_path)
    model = hugging_face.pretrained(tmp_path, fresh=["lm_head.*", "model.norm.weight"])
    changed = {name for name, p in model.named_parameters() if not torch.equal(p, saved.get_parameter(name))}
    assert changed == {"lm_head.weight", "model.norm.weight"}
    assert model.get_parameter("lm_head.weight").std().item() == pytest.approx(saved.config.initializer_range, rel=0.1)
    tied: Any = miniature("llama")
    tied.save_pretrained(tmp_path)
    with pytest.warns(Notice, match="lm_head.weight keeps its values"):
        assert torch.equal(
            hugging_face.pretrained(tmp_path, fresh=["lm_head.*"]).get_parameter("lm_head.weight"), tied.lm_head.weight
        )
