"""Added tokens, and adapters as the starting point of a run, against transformers and peft."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest
import torch

from architectures.sweep import Step, plain_loss, save_miniature, simulate, transformers, write_job
from shoal import job as jobs
from shoal.core import loading
from shoal.tensors import placeholders

peft = pytest.importorskip("peft", reason="needs shoal[hf]")
pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

Shoal = Callable[..., Any]
LORA = {"model__adapt__name": "lora", "optimizer__lr": 0.05}
TOKENS = ["Herring", " follows"]
IDS = torch.arange(240, 258)[None]


def save_model(kind: str, folder: Path, plan: str = "data-parallel", **changes: Any) -> Any:
    """A miniature whose embeddings are exactly as large as its tokenizer. Stages of modules need two layers."""
    save_miniature(kind, folder / "model", num_hidden_layers=2 if plan == "even" else 1, **changes)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "model")
    model.resize_token_embeddings(256)
    model.save_pretrained(folder / "model")
    return model.float()


def export(shoal: Shoal, step: Step, out: Path, *options: str) -> Path:
    ran = shoal("export", step.run, "--out", out, *options)
    assert ran.status == 0 and "checked it on" in ran.out, ran.err
    return out


@pytest.mark.parametrize(
    ("kind", "tied", "keys"),
    [("gemma", True, {**LORA, "plan__name": "even"}), ("phi", False, LORA), ("llama", True, {"optimizer__lr": 0.05})],
)
def test_added_tokens_are_trained_exported_and_trained_further(
    shoal: Shoal, tmp_path: Path, kind: str, tied: bool, keys: dict[str, Any]
) -> None:
    original = save_model(kind, tmp_path, keys.get("plan__name", "data-parallel"), tie_word_embeddings=tied)
    file = write_job(tmp_path, model__add_tokens=TOKENS, **keys)
    with pytest.warns(match="embeddings grow"):
        skeleton: Any = loading.skeleton(jobs.load(file)).model
    assert all(placeholders.is_placeholder(p) for name, p in skeleton.named_parameters() if "lora_" not in name)

    step = simulate(shoal, file)
    original.resize_token_embeddings(258)  # new rows lie within 1e-4 of the mean
    assert step.loss == pytest.approx(plain_loss(original, step).item(), rel=1e-3)

    adapted = "model__adapt__name" in keys
    whole = export(shoal, step, tmp_path / "whole", *["--merge"] * adapted)
    assert transformers.AutoTokenizer.from_pretrained(whole).encode("Herring follows") == [256, 257]
    merged = transformers.AutoModelForCausalLM.from_pretrained(whole, dtype=torch.float32)
    assert (merged.get_output_embeddings().weight is merged.get_input_embeddings().weight) == tied
    for end in ("input", "output"):
        before, after = (getattr(model, f"get_{end}_embeddings")().weight for model in (original, merged))
        assert (after[257] - before[257]).norm() > 2e-3
        assert torch.equal(after[:256], before[:256]) == adapted
    if adapted:
        with chdir(tmp_path):
            adapter = export(shoal, step, tmp_path / "adapter")
            loaded = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32)
        assert (loaded(IDS).logits - merged(IDS).logits).norm() < 0.03 * merged(IDS).logits.norm()  # 16-bit rounding
        further = simulate(shoal, write_job(tmp_path, model__pretrained="adapter", **keys))
        assert further.loss == pytest.approx(plain_loss(loaded, further).item(), rel=1e-4)
        assert further.loss < step.loss


def test_a_tokenizer_larger_than_the_embedding_trains(shoal: Shoal, tmp_path: Path) -> None:
    original = save_model("llama", tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    tokenizer.add_tokens(["Eels"])
    tokenizer.save_pretrained(tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, **LORA))
    assert "257 tokens and the model 256" in step.messages
    original.resize_token_embeddings(257)
    assert step.loss == pytest.approx(plain_loss(original, step).item(), rel=1e-3)
    assert sum("trainable_tokens_delta" in name for name in step.trained) == 2


@pytest.mark.parametrize(
    ("kind", "settings", "plan"),
    [
        ("llama", {"target_modules": r".*\.(q|v)_proj", "use_rslora": True, "modules_to_save": ["norm"]}, "even"),
        ("llama", {"target_modules": ["o_proj", "lm_head"]}, "data-parallel"),
        ("qwen3_moe", {"target_modules": "all-linear"}, "data-parallel"),
    ],
)
@pytest.mark.filterwarnings("ignore")
def test_an_adapter_of_peft_is_trained_further(
    shoal: Shoal, tmp_path: Path, kind: str, settings: dict[str, Any], plan: str
) -> None:
    config = peft.LoraConfig(r=3, lora_alpha=2, init_lora_weights=False, task_type="CAUSAL_LM", **settings)
    saved = peft.get_peft_model(save_model(kind, tmp_path, plan), config)
    for parameter in (p for name, p in saved.named_parameters() if "modules_to_save" in name or "lm_head.base" in name):
        parameter.data.mul_(1.5)
    saved.save_pretrained(tmp_path / "adapter")
    keys = {"model__pretrained": "adapter", "model__adapt__rank": 16, "plan__name": plan}
    step = simulate(shoal, write_job(tmp_path, **keys, **LORA))
    assert "keeps its own settings: rank = 3" in step.messages
    loss = plain_loss(saved, step)
    assert step.loss == pytest.approx(loss.item(), rel=2e-5)

    loss.backward()
    torch.optim.SGD([p for p in saved.parameters() if p.requires_grad], lr=LORA["optimizer__lr"]).step()
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model", dtype=torch.float32)
    exported = peft.PeftModel.from_pretrained(base, export(shoal, step, tmp_path / "further"))
    torch.testing.assert_close(exported(IDS % 256).logits, saved(IDS % 256).logits, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"use_dora": True}, "use_dora = True"),
        ({"base_model_name_or_path": "gone"}, "base model 'gone' is neither a folder"),
        ({"r": 5}, "does not fit the model"),
        ({"target_modules": ["q_proj", "k_proj"]}, "only one of them has"),
    ],
)
def test_an_unusable_adapter_is_named_as_the_cause(
    shoal: Shoal, tmp_path: Path, change: dict[str, Any], cause: str
) -> None:
    config = peft.LoraConfig(r=3, target_modules=["q_proj"])
    peft.get_peft_model(save_model("llama", tmp_path), config).save_pretrained(tmp_path / "adapter")
    file = tmp_path / "adapter" / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    step = simulate(shoal, write_job(tmp_path, model__pretrained="adapter"))
    assert step.run is None
    assert cause in step.messages
