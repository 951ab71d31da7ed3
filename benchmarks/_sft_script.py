"""The user's script of `own_script.py`: `SFTTrainer` with LoRA of rank 16, in float32, eight records in a step.

It writes result.json. Its CPU times are of the steps from `SETTLED` on.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import psutil
import torch
import transformers
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer  # pyright: ignore[reportPrivateImportUsage]

SETTLED = 10


class CpuTimes(transformers.TrainerCallback):
    """Those of this process and of its descendants, as each step begins."""

    def __init__(self) -> None:
        self.times: list[tuple[float, float]] = []

    def on_step_begin(self, *_: object, **__: object) -> None:
        children = psutil.Process().children(recursive=True)
        self.times.append((time.process_time(), sum(sum(child.cpu_times()[:2]) for child in children)))

    def per_step(self, column: int) -> float:
        settled = [times[column] for times in self.times[SETTLED:]]
        return (settled[-1] - settled[0]) / (len(settled) - 1)


def records(file: Path) -> Dataset:
    rows = [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
    return Dataset.from_list([{"prompt": row["question"], "completion": f"\n{row['answer']}"} for row in rows])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("data", type=Path, help="a folder with train.jsonl and held-out.jsonl")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--share", action="store_true")
    parser.add_argument("--relay", default=())
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.set_seed(0)
    settings = SFTConfig(
        output_dir="out",
        max_steps=options.steps,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=4,
        learning_rate=options.rate,
        warmup_steps=5,
        logging_steps=1,
        model_init_kwargs={"dtype": "float32"},
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        disable_tqdm=True,
    )
    clock = CpuTimes()
    trainer = SFTTrainer(
        options.model,
        args=settings,
        train_dataset=records(options.data / "train.jsonl"),
        eval_dataset=records(options.data / "held-out.jsonl"),
        peft_config=LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        callbacks=[clock],
    )
    if options.share:
        import shoal

        shoal.share(trainer, relays=options.relay)
    trainer.train()
    trainer.save_model()
    result = {
        "losses": [entry["loss"] for entry in trainer.state.log_history if "loss" in entry],
        "held_out": trainer.evaluate()["eval_loss"],
        "own_cpu_s": clock.per_step(0),
        "children_cpu_s": clock.per_step(1),
        "start_cpu_s": clock.times[SETTLED][1],
    }
    Path("result.json").write_text(json.dumps(result), encoding="utf-8")


if __name__ == "__main__":
    main()
