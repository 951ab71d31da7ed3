"""LoRA on SmolLM2-135M: Shoal with one worker against a plain transformers + peft loop, and TRL's SFTTrainer.

    python benchmarks/lean_step.py RECORDS.jsonl [--steps 5] [--precision float32 bfloat16]

RECORDS has a "question" and an "answer" in each line, as GSM8K does. Every side is a process tree of its own with one
thread, and trains the same adapter on one window a step, with a loss on the answers only. The plain loop gets Shoal's
packed windows. TRL, where it is installed, packs the same records itself and runs without gradient checkpointing.
Where the CPU only emulates bfloat16, that part takes two steps of 128 tokens.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import re
import statistics
import sys
import tempfile
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import _memory

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LORA: dict[str, Any] = {"r": 8, "lora_alpha": 16, "target_modules": "all-linear"}


@dataclass(frozen=True)
class Setting:
    folder: str
    records: str
    precision: str
    sequence: int
    steps: int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("records", type=Path)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--sequence", type=int, default=512)
    parser.add_argument("--precision", nargs="+", choices=["float32", "bfloat16"], default=["float32", "bfloat16"])
    asked = parser.parse_args()
    if asked.steps < 2:
        parser.error("--steps must be at least 2: the first one includes the start")

    from huggingface_hub import snapshot_download

    from shoal.devices.hardware import cpu_has_bfloat16

    folder = snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "*.txt"], ignore_patterns=["*/*"])
    sides = ["peft", "shoal", *["trl"] * (importlib.util.find_spec("trl") is not None)]
    for precision in asked.precision:
        emulated = precision == "bfloat16" and not cpu_has_bfloat16()
        sequence, steps = (128, 2) if emulated else (asked.sequence, asked.steps)
        setting = Setting(folder, str(asked.records.resolve()), precision, sequence, steps)
        print(f"\n{precision}{' (emulated)' * emulated}, {steps} steps of {sequence} tokens; in brackets: ÷ peft")
        print(f"{'':<7}{'median step':>18}{'first step done':>18}{'peak memory':>18}{'mapped files':>18}")
        found = {}
        for side in sides:
            found[side] = measure(side, setting)
            cells = zip(found[side], found["peft"], ("s", "s", "GB", "GB"), strict=True)
            print(f"{side:<7}" + "".join(f"{f'{a:.2f} {unit} ({a / b:.2f})':>18}" for a, b, unit in cells), flush=True)


def measure(side: str, setting: Setting) -> tuple[float, float, float, float]:
    """Seconds of a step and until the first is done; GB of the largest process, anonymous and mapped."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        (work / "job.toml").write_text(job_of(setting))
        if side == "shoal":
            command = [sys.executable, "-m", "shoal", "train", "job.toml", "--workers", "1"]
        else:
            command = [sys.executable, str(Path(__file__).resolve()), "--side", side, json.dumps(vars(setting))]
        ran = _memory.run(command, cwd=work, env={"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""})
    ends = [at for at, line in ran.lines if re.match(r"step [1-9]\d*/\d+\s+loss", line)]
    if ran.code or len(ends) != setting.steps:
        sys.exit(f"{side} failed:\n{ran.output[-3000:]}")
    largest = max(ran.processes, key=lambda process: process.anonymous)
    return statistics.median(b - a for a, b in pairwise(ends)), ends[0], largest.anonymous / 1e9, largest.mapped / 1e9


def job_of(s: Setting) -> str:
    return (
        f'model = {{ pretrained = {json.dumps(s.folder)}, adapt.name = "lora" }}\n'
        f'data = {{ source = "records", files = [{json.dumps(s.records)}], sequence = {s.sequence} }}\n'
        "batch = { size = 1, micro = 1 }\n"
        f'run = {{ steps = {s.steps}, log_every = 1, eval_batches = 1, threads = 1, precision = "{s.precision}" }}\n'
    )


def load(s: Setting) -> Any:
    import transformers

    transformers.utils.logging.disable_progress_bar()
    return transformers.AutoModelForCausalLM.from_pretrained(s.folder, dtype=s.precision, use_cache=False)


def with_peft(s: Setting) -> None:
    import peft
    import torch

    from shoal import job
    from shoal.core import loading

    windows = loading.load_corpus(job.load("job.toml")).train
    model = peft.get_peft_model(load(s), peft.LoraConfig(**LORA)).train()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    for step, window in enumerate(torch.randperm(len(windows), generator=torch.manual_seed(0))[: s.steps].tolist()):
        inputs, targets, positions = windows.batch([window])
        with torch.autocast("cpu", torch.bfloat16, enabled=s.precision == "bfloat16"):
            loss = model(input_ids=inputs, position_ids=positions, labels=targets, shift_labels=targets).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"step {step + 1}/{s.steps}  loss {loss.item():.4f}")


def with_trl(s: Setting) -> None:
    import datasets
    import peft
    import transformers
    import trl

    class Steps(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **named: Any) -> None:
            print(f"\nstep {state.global_step}/{s.steps}  loss")

    rows = [json.loads(line) for line in Path(s.records).read_text().splitlines()]
    chats = [
        {
            "prompt": [{"role": "user", "content": row["question"]}],
            "completion": [{"role": "assistant", "content": row["answer"]}],
        }
        for row in rows
    ]
    config = trl.SFTConfig(  # pyright: ignore[reportPrivateImportUsage]
        output_dir="out",
        max_steps=s.steps,
        per_device_train_batch_size=1,
        max_length=s.sequence,
        packing=True,
        gradient_checkpointing=False,
        bf16=s.precision == "bfloat16",
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = trl.SFTTrainer(  # pyright: ignore[reportPrivateImportUsage]
        load(s),
        config,
        train_dataset=datasets.Dataset.from_list(chats),
        processing_class=transformers.AutoTokenizer.from_pretrained(s.folder),
        peft_config=peft.LoraConfig(**LORA),
        callbacks=[Steps()],
    )
    trainer.train()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--side"]:
        {"peft": with_peft, "trl": with_trl}[sys.argv[2]](Setting(**json.loads(sys.argv[3])))
    else:
        main()
