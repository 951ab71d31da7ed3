"""DPO against TRL's ``DPOTrainer`` on the same records, with an adapter that has learned something."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers

from shoal import job as jobs
from shoal.core import loading
from shoal.errors import UserError
from shoal.models import accuracy
from shoal.models.adapters import lora
from shoal.models.losses import IGNORE
from shoal.preparation.initial_weights import refuse_other_reference
from task_jobs import CASES, PREFERENCES, QUESTIONS, write_records

TEXTS = [{"prompt": each["question"], "chosen": f" {each['answer']}", "rejected": " oak"} for each in QUESTIONS]
EARLIER = [{"role": "system", "content": "a fish"}, *PREFERENCES[0]["prompt"], *PREFERENCES[0]["chosen"]]


def implicit(records: list[dict[str, Any]], before: Any) -> list[dict[str, Any]]:
    return [{name: before + each["prompt"] + each[name] for name in ("chosen", "rejected")} for each in records]


@pytest.mark.system
@pytest.mark.parametrize(
    ("records", "keys"),
    [
        (PREFERENCES, {}),
        (PREFERENCES[:4], {"data__sequence": 16, "model__kernels": "plain"}),
        (implicit(PREFERENCES, EARLIER), {"data__sequence": 48}),
        (TEXTS, {"data__template": "none"}),
        (implicit(TEXTS, ""), {}),  # type: ignore[arg-type]
    ],
    ids=["conversations", "truncated", "implicit prompt", "texts", "implicit texts"],
)
def test_ids_masks_loss_and_gradients_equal_those_of_trl(
    tmp_path: Path, records: list[Any], keys: dict[str, Any]
) -> None:
    import datasets
    import trl

    job = jobs.load(CASES["dpo"].write(tmp_path, model__dpo_beta=0.3, **keys))
    write_records(tmp_path / "data.jsonl", records)
    ours = loading.load(job)
    torch.manual_seed(0)
    for factor in lora.factors(ours.model)["B"]:
        torch.nn.init.normal_(factor, std=0.1)
    settings: dict[str, Any] = {"beta": 0.3, "max_length": job.data.sequence, "gradient_checkpointing": False}
    trainer: Any = trl.DPOTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model"),
        args=trl.DPOConfig(str(tmp_path / "trl"), use_cpu=True, bf16=False, report_to="none", **settings),
        train_dataset=datasets.Dataset.from_list(records),
        processing_class=transformers.AutoTokenizer.from_pretrained(tmp_path / "model"),
        peft_config=peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
    )
    trainer.model.load_state_dict(ours.model.state_dict())
    theirs, batch = trainer.data_collator(list(trainer.train_dataset)), ours.corpus.train.batch(range(len(records)))

    inputs, targets = (tensor.transpose(0, 1).flatten(0, 1) for tensor in batch)
    read = theirs["attention_mask"][:, 1:].bool()
    assert inputs[read].tolist() == theirs["input_ids"][:, :-1][read].tolist()
    assert targets.tolist() == theirs["input_ids"].masked_fill(theirs["completion_mask"] == 0, IGNORE)[:, 1:].tolist()

    with accuracy.counting() as counts:
        total, pairs = ours.loss(ours.model, batch)
    wanted = trainer.compute_loss(trainer.model.train(), theirs)
    assert (total / pairs).item() == pytest.approx(wanted.item(), abs=1e-5) and abs(wanted.item() - 0.6931) > 0.005
    assert [float(correct / count) for correct, count in counts] == pytest.approx(
        trainer._metrics["train"]["rewards/accuracies"]
    )
    (total / pairs + wanted).backward()
    gradients = [
        {name: p.grad for name, p in each.named_parameters() if p.requires_grad} for each in (ours.model, trainer.model)
    ]
    torch.testing.assert_close(*gradients, atol=1e-4, rtol=1e-3)


@pytest.mark.system
def test_the_reference_leaves_frozen_factors_frozen(tmp_path: Path) -> None:
    loaded = loading.load(jobs.load(CASES["dpo"].write(tmp_path, model__adapt__average="frozen-a")))
    loaded.loss(loaded.model, loaded.corpus.train.batch([0]))[0].backward()
    factors = lora.factors(loaded.model)
    assert not any(a.requires_grad for a in factors["A"]) and all(b.grad is not None for b in factors["B"])


@pytest.mark.system
def test_a_new_adapter_earns_no_reward_from_rounding_in_bfloat16(tmp_path: Path) -> None:
    file = CASES["dpo"].write(tmp_path)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model", attention_bias=True, mlp_bias=True)
    for name, parameter in model.named_parameters():
        if name.endswith("bias"):
            torch.nn.init.normal_(parameter)
    model.save_pretrained(tmp_path / "model")
    loaded = loading.load(jobs.load(file))
    with torch.autocast("cpu", torch.bfloat16):
        losses = [loaded.loss(loaded.model, loaded.corpus.train.batch([pair]))[0] for pair in range(6)]
    assert torch.stack(losses).tolist() == [torch.tensor(2.0).log().item()] * 6


@pytest.mark.system
def test_without_an_adapter_there_is_no_reference(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r'DPO needs an adapter.*write model\.adapt\.name = "lora"'):
        loading.load(jobs.load(CASES["dpo"].write(tmp_path, model__adapt__name="none")))


@pytest.mark.system
def test_no_new_run_continues_an_adapter_because_it_is_not_part_of_the_reference(tmp_path: Path) -> None:
    file = CASES["dpo"].write(tmp_path, model__pretrained="adapter")
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    adapted: Any = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear", init_lora_weights=False))
    adapted.save_pretrained(tmp_path / "adapter")
    with pytest.raises(UserError, match="export --merge"):
        refuse_other_reference(jobs.load(file))
    loaded = loading.load(jobs.load(file))  # as a stored run is resumed
    total, pairs = loaded.loss(loaded.model, loaded.corpus.train.batch(range(6)))
    wanted = CASES["dpo"].oracle(adapted, tmp_path)[0].item()
    assert (total / pairs).item() == pytest.approx(wanted, abs=1e-5) and abs(wanted - 0.6931) > 0.005
