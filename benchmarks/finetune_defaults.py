"""`shoal finetune` with its defaults against TRL's SFTTrainer with LoRA: held-out loss and time after equal samples.

    python benchmarks/finetune_defaults.py RECORDS.jsonl [--train 128] [--held-out 24]

RECORDS has a "question" and an "answer" in each line, as GSM8K does. Both sides train SmolLM2-135M-Instruct for one
epoch in a process of their own with all cores, and evaluate before and after. TRL gets the adapter, learning rate,
schedule and precision that Shoal chose, and no gradient checkpointing; it runs with padded batches and with packing.
Time is that of the whole command. Plain transformers and peft then measure each adapter on the held-out answers.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RECORDS_PER_STEP = 8


def chats(path: Path) -> list[dict[str, Any]]:
    rows = map(json.loads, path.read_text(encoding="utf-8").splitlines())
    roles = {"prompt": ("user", "question"), "completion": ("assistant", "answer")}
    return [{part: [{"role": role, "content": row[key]}] for part, (role, key) in roles.items()} for row in rows]


def with_trl(mode: str) -> None:
    import datasets
    import peft
    import transformers
    import trl

    job = tomllib.loads(Path("runs/train/1/job.toml").read_text(encoding="utf-8"))
    adapt, packing = job["model"]["adapt"], mode == "packed"
    record_tokens = json.loads(Path("runs/train/1/plan.json").read_text(encoding="utf-8"))["tokens_per_sample"]
    windows = max(1, job["batch"]["size"] * record_tokens // job["data"]["sequence"])
    config = trl.SFTConfig(  # pyright: ignore[reportPrivateImportUsage]
        output_dir=mode,
        num_train_epochs=1,
        learning_rate=job["optimizer"]["lr"],
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": job["schedule"]["floor"]},
        warmup_steps=job["schedule"]["warmup"],
        per_device_train_batch_size=1 if packing else RECORDS_PER_STEP,
        gradient_accumulation_steps=windows if packing else 1,
        packing=packing,
        eval_packing=False,
        max_length=job["data"]["sequence"],
        bf16=job["run"]["precision"] == "bfloat16",
        use_cpu=True,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to="none",
    )
    trainer = trl.SFTTrainer(  # pyright: ignore[reportPrivateImportUsage]
        transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=job["run"]["precision"]),
        config,
        train_dataset=datasets.Dataset.from_list(chats(Path("train.jsonl"))),
        eval_dataset=datasets.Dataset.from_list(chats(Path("held.jsonl"))),
        peft_config=peft.LoraConfig(r=adapt["rank"], lora_alpha=adapt["alpha"], target_modules="all-linear"),
    )
    trainer.evaluate()
    trainer.train()
    trainer.evaluate()
    trainer.save_model(mode)


def held_out_loss(adapter: Path | None, records: Path) -> float:
    import peft
    import torch
    import transformers

    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(MODEL)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    if adapter is not None:
        model = peft.PeftModel.from_pretrained(model, adapter).merge_and_unload()
    total = count = 0.0
    for chat in chats(records):
        start = len(tokenizer.apply_chat_template(chat["prompt"], add_generation_prompt=True)["input_ids"])
        ids = torch.tensor([tokenizer.apply_chat_template(chat["prompt"] + chat["completion"])["input_ids"]])
        with torch.no_grad():
            loss = model(input_ids=ids, labels=ids.masked_fill(torch.arange(ids.shape[1]) < start, -100)).loss
        total, count = total + float(loss) * (ids.shape[1] - start), count + ids.shape[1] - start
    return total / count


def timed(command: list[str], work: Path) -> float:
    began = time.monotonic()
    done = subprocess.run([sys.executable, *command], cwd=work, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{(done.stdout + done.stderr)[-3000:]}")
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("records", type=Path)
    parser.add_argument("--train", type=int, default=128)
    parser.add_argument("--held-out", type=int, default=24)
    parser.add_argument("--modes", nargs="*", choices=["padded", "packed"], default=["padded", "packed"])
    asked = parser.parse_args()
    lines = asked.records.read_text(encoding="utf-8").splitlines(keepends=True)
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        (work / "train.jsonl").write_text("".join(lines[: asked.train]), encoding="utf-8")
        (work / "held.jsonl").write_text("".join(lines[-asked.held_out :]), encoding="utf-8")
        print(f"{'untrained':<14}{held_out_loss(None, work / 'held.jsonl'):8.4f}", flush=True)  # also downloads it
        command = ["-m", "shoal", "finetune", MODEL, "train.jsonl", "--validation=held.jsonl", "--epochs=1"]
        ours = timed(command, work)
        timed(["-m", "shoal", "export", "runs/train", "--out", "shoal"], work)
        precision = tomllib.loads((work / "runs/train/1/job.toml").read_text(encoding="utf-8"))["run"]["precision"]
        loss = held_out_loss(work / "shoal", work / "held.jsonl")
        print(f"{'Shoal':<14}{loss:8.4f}{ours:8.0f} s   {precision}", flush=True)
        for mode in asked.modes:
            theirs = timed([str(Path(__file__).resolve()), "--trl", mode], work)
            loss = held_out_loss(work / mode, work / "held.jsonl")
            print(f"{f'TRL, {mode}':<14}{loss:8.4f}{theirs:8.0f} s   {theirs / ours:.2f} × Shoal's time", flush=True)


if __name__ == "__main__":
    with_trl(sys.argv[2]) if sys.argv[1:2] == ["--trl"] else main()
