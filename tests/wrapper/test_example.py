"""The example trains, and resumes from its checkpoint: bit-identically, or at another world size."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from wrapper.loops import Loops, example

pytestmark = pytest.mark.system


def test_the_example_learns_and_resumes(loops: Loops, tmp_path: Path) -> None:
    pytest.importorskip("sklearn")
    whole, cut = str(tmp_path / "whole.pt"), str(tmp_path / "cut.pt")
    told, silent = loops.run(2, example, "train.py", "--checkpoint", whole, "--epochs", "2")
    assert silent == "" and "epoch 2: " in told and float(told.split("epoch 2: ")[1].split(" %")[0]) > 85
    saved = torch.load(f"{whole}.0", weights_only=True)
    assert saved["training"]["steps"] == [2 * 22]
    loops.run(2, halfway, cut)
    loops.run(2, example, "train.py", "--checkpoint", cut, "--epochs", "2", "--resume")
    for rank in range(2):
        a, b = (torch.load(f"{path}.{rank}", weights_only=True)["model"] for path in (whole, cut))
        assert all(torch.equal(a[name], b[name]) for name in a)
    for n, epochs in ((3, "3"), (1, "4")):
        told, *_ = loops.run(n, example, "train.py", "--checkpoint", cut, "--epochs", epochs, "--resume")
        assert told.startswith(f"epoch {epochs}: ") and float(told.split(": ")[1].split(" %")[0]) > 85


def halfway(rank: int, cut: str) -> None:
    """Run the example, but keep the checkpoint of its first epoch."""
    real = torch.save

    def keep_first(parts: dict[str, object], path: str) -> None:
        if parts["epoch"] == 1:
            real(parts, f"{path}.first")
        shutil.copy(f"{path}.first", path)

    torch.save = keep_first
    try:
        example(rank, "train.py", "--checkpoint", cut, "--epochs", "2")
    finally:
        torch.save = real
