"""Multimodal models train their language model only; and checkpointing and float16 on the varied architectures."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel

from architectures.sweep import (
    assert_equals_transformers,
    plain_loss,
    plain_model,
    save_miniature,
    simulate,
    transformers,
    write_job,
)
from architectures.test_sweep import VARIED
from shoal import job as jobs
from shoal.core import loading
from shoal.core.checks import check_recomputation, trials
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import UserError
from shoal.hub import repositories
from shoal.job.stored import load_stored
from shoal.models import multimodal
from soak import some
from task_jobs import TEMPLATE, tokenizer

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

Shoal = Callable[..., Any]
WRAPPERS = ("gemma3", "mistral3", "qwen3_5", "llava", "qwen3_vl")
LORA = {"model__adapt__name": "lora"}


def save_wrapper(kind: str, folder: Path) -> None:
    save_miniature(kind, folder, auto="AutoModelForImageTextToText")


@pytest.mark.each_value_once
@pytest.mark.parametrize("plan", ["data-parallel", "even"])
@pytest.mark.parametrize(
    "kind", [k if k in WRAPPERS[:3] else pytest.param(k, marks=pytest.mark.slow) for k in WRAPPERS]
)
def test_a_wrapper_trains_its_language_model_with_checkpointing(
    shoal: Shoal, tmp_path: Path, kind: str, plan: str
) -> None:
    save_wrapper(kind, tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, **LORA, plan__name=plan, plan__recompute=True))
    assert_equals_transformers(step)
    adapters = {name: tensor for name, tensor in step.trained.items() if "lora_B" in name}
    assert adapters and all("language_model" in name and tensor.any() for name, tensor in adapters.items())

    for options in ((), ("--merge",)):
        ran = shoal("export", step.run, "--out", tmp_path / f"export{len(options)}", *options)
        assert ran.status == 0 and "checked it on" in ran.out, ran.err
    base = transformers.AutoModelForImageTextToText.from_pretrained(tmp_path / "model")
    loaded = PeftModel.from_pretrained(base, tmp_path / "export0")
    assert {name.replace(".default", "") for name, _ in loaded.named_parameters() if "lora_B" in name} == {
        name.replace(".default", "") for name in adapters
    }
    assert transformers.AutoConfig.from_pretrained(tmp_path / "export1").get_text_config().use_cache


def test_towers_stay_frozen_without_an_adapter_except_in_a_stored_run(tmp_path: Path) -> None:
    save_wrapper("gemma3", tmp_path / "model")
    file = write_job(tmp_path)
    model = loading.skeleton(jobs.load(file)).model
    assert multimodal.towers(model) == ["model.vision_tower", "model.multi_modal_projector"]
    assert all(p.requires_grad == ("language_model" in name) for name, p in model.named_parameters())
    assert all(p.requires_grad for p in loading.skeleton(load_stored(file)).model.parameters())


def test_a_template_is_read_from_the_processors_file(tmp_path: Path) -> None:
    saved = tokenizer("decoder")
    saved.chat_template = None
    saved.save_pretrained(tmp_path)
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": TEMPLATE}))
    assert load_tokenizer(str(tmp_path), tmp_path).templates == {"default": TEMPLATE}
    assert "chat_template.json" in repositories.TOKENIZER_FILES


@pytest.mark.parametrize("kind", some(VARIED, 3))
def test_a_checkpointed_step_in_float16_is_close_to_that_of_transformers(
    shoal: Shoal, tmp_path: Path, kind: str
) -> None:
    save_miniature(kind, tmp_path / "model")
    assert_equals_transformers(simulate(shoal, write_job(tmp_path, **LORA, plan__recompute=True)))
    step = simulate(shoal, write_job(tmp_path, **LORA, plan__recompute=True, run__precision="float16"))
    assert step.loss == pytest.approx(plain_loss(plain_model(step), step).item(), rel=1e-2)


def test_an_architecture_that_checkpointing_changes_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_miniature("llama", tmp_path / "model")
    monkeypatch.setattr(trials, "recomputing", lambda model: torch.autocast("cpu", torch.bfloat16))
    with pytest.raises(UserError, match=r"plan\.recompute.*checkpointing changes the results"):
        check_recomputation(jobs.load(write_job(tmp_path, **LORA)))
