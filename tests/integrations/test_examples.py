"""The frameworks' examples run, and say what they have learned."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dropin.loops import Loops, example
from shoal.data.tokenizer import save_bytes

pytestmark = pytest.mark.system

ROOT = Path(__file__).parent.parent.parent


def test_hugging_face(loops: Loops, tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers")
    told, _ = loops.run(2, example, "hugging_face.py", "--steps", "3", "--output", str(tmp_path))
    assert "'train_runtime'" in told and (tmp_path / "model.safetensors").is_file()


@pytest.mark.timeout(900)
def test_make_adapt(tmp_path: Path) -> None:
    """For two steps, from a model that is there: LoRA on three workers, and what peft and transformers open of it."""
    pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    for part in ("examples/adapt", "docs"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("pretrained"))
    sizes = {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 64, "vocab_size": 256}
    net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))
    net.save_pretrained(pretrained := tmp_path / "examples" / "adapt" / "pretrained")
    save_bytes(pretrained)
    script = [sys.executable, "examples/adapt/adapt.py", "--steps", "2"]
    done = subprocess.run(script, check=False, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert [line.split()[0] for line in done.stdout.splitlines()[-3:]] == ["before", "peft", "merged"]
    assert (tmp_path / "runs" / "adapter" / "adapter_config.json").is_file()


def test_lightning(loops: Loops) -> None:
    pytest.importorskip("lightning")
    pytest.importorskip("sklearn")
    told, silent = loops.run(2, example, "lightning_module.py", "--epochs", "1")
    assert told.endswith(" % of the held-out digits right (mean model)\n") and silent == ""
