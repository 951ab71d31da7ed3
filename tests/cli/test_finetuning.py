"""The README's fine-tuning example, in real processes, against a plain transformers and peft loop."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest
import torch

import forks
from shoal.core import loading
from shoal.data import samples_of
from shoal.preparation.prepare import read
from shoal.runtime.worker import RunFolder

EXAMPLE = Path(__file__).parent.parent.parent / "examples" / "finetune"
CAPPED = """
import resource
from shoal.cli.main import main
from shoal.devices.heap import build_data_bytes
limit = int(1e9 + build_data_bytes())
resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
main()
"""
SHORT = ("batch.size=1", "run.log_every=1", "run.eval_batches=1", 'compress.name="none"')
FIXED = ('run.precision="float32"', 'schedule={name="constant"}', "run.threads=1")


def shoal(folder: Path, *words: str) -> str:
    """Run a command, each of whose processes may allocate 1 GB beside a GPU's libraries."""
    done = forks.run([sys.executable, "-c", CAPPED, *words], cwd=folder, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def plain_losses(run: Path, steps: int) -> list[float]:
    """Of the same batches and initial adapters, with nothing of Shoal in the model or the loss."""
    import peft
    import transformers

    job = read(RunFolder(run)).job
    ours = loading.skeleton(job)
    base = transformers.AutoModelForCausalLM.from_pretrained(job.model.pretrained, dtype=torch.float32)
    model = peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear")).train()
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    for name, p in trained.items():
        p.data.copy_(ours.model.get_parameter(name))
    optimizer, losses = torch.optim.AdamW(trained.values(), lr=job.optimizer.lr, weight_decay=0.0), []
    for step in range(steps):
        inputs, targets, positions = ours.corpus.train.batch(samples_of(ours.corpus.train, 0, step, size=1))
        logits = model(inputs, position_ids=positions, use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
        losses.append(loss.item())
        if len(losses) < steps:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    return losses


@pytest.mark.system
@pytest.mark.timeout(900)
def test_two_stages_of_1_gb_train_resume_and_export_what_peft_trains(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True)
    train = ("train", "job.toml", *(word for each in (*SHORT, *FIXED) for word in ("--set", each)))
    said = shoal(tmp_path, *train, "--steps", "2", "--set", "run.sample=2")
    assert "2 workers" in said and "before training" in said
    assert {"prompt", "before", "after"} <= set(said.splitlines())
    shoal(tmp_path, *train, "--steps", "3", "--resume", "--set", "run.sample=0")
    run = tmp_path / "runs" / "finetune" / "1"
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    losses = [row["loss"] for row in rows if row["kind"] == "step"]
    assert losses == pytest.approx(plain_losses(run, 3), abs=1e-4)
    shoal(tmp_path, "export", str(run), "--layout", "huggingface", "--out", "adapter")
    assert {"adapter_model.safetensors", "tokenizer.json"} <= {path.name for path in (tmp_path / "adapter").iterdir()}
