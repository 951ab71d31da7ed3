"""A CPU worker that offloads asks torch for huge pages, early enough for that to take effect."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import forks

JOB = """
name = "pages"
model = { factory = "model:gpt", args = { layers = 1, width = 32, heads = 2 } }
data = { source = "files", files = ["text.txt"], sequence = 16 }
batch = { size = 2, micro = 2 }
run = { steps = 1, threads = 1, eval_batches = 1, sample = 0 }
"""
MODEL = """
import os
from pathlib import Path

import torch

from shoal.models.gpt import GPT


def gpt(vocab, sequence, layers, width, heads):
    def advised():
        return Path("/proc/self/smaps").read_text().count(" hg")

    before = advised()
    large = torch.empty(1 << 26, device="cpu")
    if advised() > before:
        Path(__file__).with_name("advised").touch()
    if "THP_MEM_ALLOC_ENABLE" in os.environ:
        Path(__file__).with_name("asked").touch()
    return GPT(vocab, sequence, layers=layers, width=width, heads=heads)
"""


@pytest.mark.system
@pytest.mark.skipif(not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="needs transparent huge pages")
@pytest.mark.parametrize("memory", ["resident", "window"])
def test_only_a_worker_that_offloads_uses_huge_pages(memory: str, tmp_path: Path) -> None:
    for name, text in {"job.toml": JOB, "model.py": MODEL, "text.txt": "fish swim in a shoal\n" * 200}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "shoal", "train", "job.toml", "--workers", "1", "--set", f"memory.name={memory}"]
    if memory == "window":  # torch reads the setting only once, so the interpreter must be new
        subprocess.run(command, cwd=tmp_path, check=True, timeout=120)
    else:
        forks.run(command, cwd=tmp_path).check_returncode()
    assert (tmp_path / "asked").exists() == (tmp_path / "advised").exists() == (memory == "window")
