"""Peak memory and checkpoint size of TRL's SFTTrainer with LoRA, under the wrapper and under DDP.

    python benchmarks/dropin_lora.py
    python benchmarks/dropin_lora.py --steps 2 --rows ddp gossip
    python benchmarks/dropin_lora.py --steps 6 --rows diloco --period 4     # before, at and after an outer step

Each row starts two fresh single-threaded processes, which train SmolLM2-135M in float32 with adapters of rank 8, and
save a checkpoint every two steps. Memory is the larger of their peak resident sizes. A checkpoint is its whole folder,
with the files of all processes. Needs Linux and ``pip install trl``. About two minutes.

Results on an EPYC: the wrapper peaks at 0.76 times DDP's memory. A checkpoint takes 5 times the adapter's size under
DDP and all-reduce, and 9 to 11 times under gossip and DiLoCo.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import datasets  # type: ignore[import-not-found]  # comes with trl
import peft
import torch
import transformers
from trl import SFTConfig, SFTTrainer  # type: ignore[import-not-found]  # not a dependency

from shoal.integrations.hugging_face import decentralized
from shoal.worlds.rendezvous import keep_store

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WORKERS, LENGTH = 2, 32
ROWS = ("ddp", "all-reduce", "gossip", "diloco")


def train(rank: int, row: str, asked: argparse.Namespace, folder: str, environment: dict[str, str]) -> int:
    """Returns the peak resident size in bytes."""
    steps, algorithm = asked.steps, {"period": asked.period} if row == "diloco" else {}
    torch.set_num_threads(1)
    os.environ.update(environment, RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(WORKERS), OMP_NUM_THREADS="1")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    datasets.disable_progress_bars()
    texts = [f"The square of {k} is {k * k}, and its cube is {k**3}. " * 3 for k in range(WORKERS * steps)]
    options = SFTConfig(
        folder, per_device_train_batch_size=1, max_steps=steps, max_length=LENGTH, save_steps=2, use_cpu=True,
        bf16=False, gradient_checkpointing=False, logging_strategy="no", report_to=[], disable_tqdm=True,
    )  # fmt: skip
    kind: Any = SFTTrainer if row == "ddp" else decentralized(SFTTrainer, mixing=row, options=algorithm)
    trainer = kind(
        model=transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32),
        args=options,
        train_dataset=datasets.Dataset.from_dict({"text": texts}),
        peft_config=peft.LoraConfig(r=8, task_type="CAUSAL_LM"),
    )
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    trainer.accelerator.wait_for_everyone()
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return 1024 * int(status["VmHWM"].split()[0])


def measure(row: str, asked: argparse.Namespace) -> tuple[int, dict[int, int], int]:
    """Bytes of peak memory, of the checkpoint of each step, and of an adapter."""
    context = multiprocessing.get_context("fork")  # this process has only imported libraries
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(WORKERS, context) as pool:
        pool.submit(int).result()  # fork before the store starts a thread
        with keep_store() as where:
            runs = [pool.submit(train, rank, row, asked, folder, where.environment()) for rank in range(WORKERS)]
            peak = max(run.result(timeout=900) for run in runs)
        folders = {step: Path(folder, f"checkpoint-{step}") for step in range(2, asked.steps + 1, 2)}
        sizes = {step: sum(file.stat().st_size for file in each.iterdir()) for step, each in folders.items()}
        return peak, sizes, (folders[2] / "adapter_model.safetensors").stat().st_size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=4, help="at least 2")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="the first is the baseline")
    parser.add_argument("--period", type=int, default=100, help="DiLoCo's steps between outer steps")
    asked = parser.parse_args()
    baseline = None
    for row in asked.rows:
        peak, checkpoints, adapter = measure(row, asked)
        baseline = baseline or peak
        print(f"{row:10} peak {peak / 1e6:5.0f} MB, {peak / baseline:.3f} x {asked.rows[0]}")
        for step, size in checkpoints.items():
            print(f"  checkpoint of step {step}: {size / 1e6:5.1f} MB, {size / adapter:.2f} x the adapter", flush=True)


if __name__ == "__main__":
    main()
