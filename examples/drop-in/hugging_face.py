"""A Hugging Face Trainer on the standard library's source code, made decentralised by two lines.

    torchrun --nproc-per-node 2 examples/drop-in/hugging_face.py
    torchrun --nproc-per-node 2 examples/drop-in/hugging_face.py --mixing all-reduce

Needs the extra ``hf``; downloads nothing. The two lines that a plain script does not have are marked.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

from shoal.integrations.hugging_face import decentralized  # 1

LENGTH = 64


def texts() -> tuple[list[dict[str, Tensor]], list[dict[str, Tensor]]]:
    """Bytes of Python's own modules, for training and held out."""
    folder = Path(tempfile.__file__).parent
    source = b"".join(path.read_bytes() for path in sorted(folder.glob("*.py"))[:60])
    rows = torch.frombuffer(bytearray(source), dtype=torch.uint8).long()
    cut = [{"input_ids": row, "labels": row} for row in rows[: len(rows) // LENGTH * LENGTH].split(LENGTH)]
    return cut[128:], cut[:128]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mixing", default="gossip")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--output", default=tempfile.mkdtemp())
    asked = parser.parse_args()
    torch.manual_seed(0)
    model = GPT2LMHeadModel(
        GPT2Config(n_layer=2, n_embd=64, n_head=4, vocab_size=256, n_positions=LENGTH, bos_token_id=0, eos_token_id=0)
    )
    train, held_out = texts()
    args = TrainingArguments(
        asked.output, per_device_train_batch_size=16, learning_rate=3e-3, max_steps=asked.steps, logging_steps=50,
        eval_strategy="steps", eval_steps=100, report_to=[], disable_tqdm=True, dataloader_pin_memory=False,
    )  # fmt: skip
    data: dict[str, Any] = {"train_dataset": train, "eval_dataset": held_out}
    trainer = decentralized(Trainer, mixing=asked.mixing)(model=model, args=args, **data)  # 2
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
