"""Pretrain a small GPT on Python, export it for Hugging Face, and adapt it to English on three heterogeneous workers.

    python examples/adapt/adapt.py          # or: make adapt
    python examples/adapt/adapt.py --steps 20

It writes two folders: ``adapter``, for `peft`, and ``merged``, for transformers.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

HERE = Path(__file__).parent


def shoal(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "shoal", *map(str, arguments)], check=True)


def write(model: torch.nn.Module, tokenizer, text: str) -> str:
    ids = tokenizer(text, return_tensors="pt").input_ids
    with torch.no_grad():
        for _ in range(60):
            ids = torch.cat([ids, model(ids[:, -64:]).logits[:, -1:].argmax(-1)], 1)
    return tokenizer.decode(ids[0])


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    options.add_argument("--steps", type=int, help="of either training (default: those of its job)")
    options.add_argument("--runs", type=Path, default=Path("runs"), help="folder of all runs")
    given = options.parse_args()
    steps = () if given.steps is None else ("--steps", given.steps)
    runs, pretrained = ("--runs", given.runs), HERE / "pretrained"

    if not (pretrained / "config.json").exists():
        shoal("train", HERE / "pretrain.toml", "--workers", 1, *runs, *steps)
        shoal("export", given.runs / "pretrain", "--layout", "huggingface", "--out", pretrained)
    shoal("train", HERE / "job.toml", *runs, *steps)
    adapter, merged = given.runs / "adapter", given.runs / "merged"
    shoal("export", given.runs / "adapt", "--out", adapter, "--force")
    shoal("export", given.runs / "adapt", "--merge", "--out", merged, "--force")

    tokenizer = AutoTokenizer.from_pretrained(merged)
    for name, model in {
        "before": AutoModelForCausalLM.from_pretrained(pretrained),
        "peft": PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(pretrained), adapter),
        "merged": AutoModelForCausalLM.from_pretrained(merged),
    }.items():
        print(f"{name:<8}{write(model.eval(), tokenizer, 'The workers ')!r}")


if __name__ == "__main__":
    main()
