"""The frameworks' examples run, and say what they have learned."""

from __future__ import annotations

import runpy
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import forks
from shoal.data.tokenizer import save_bytes
from wrapper.loops import Loops, example

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]

ROOT = Path(__file__).parent.parent.parent


def test_hugging_face(loops: Loops, tmp_path: Path) -> None:
    pytest.importorskip("accelerate")
    pytest.importorskip("transformers")
    told, _ = loops.run(2, example, "hugging_face.py", "--steps", "3", "--output", str(tmp_path))
    assert "'train_runtime'" in told and (tmp_path / "model.safetensors").is_file()


@pytest.mark.timeout(900)
def test_make_adapt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """For two steps, from a model that is there: LoRA on three workers, and what peft and transformers open of it."""
    pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    for part in ("examples/adapt", "docs"):
        shutil.copytree(ROOT / part, tmp_path / part, ignore=shutil.ignore_patterns("pretrained"))
    sizes = {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 64, "vocab_size": 256}
    net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))
    net.save_pretrained(pretrained := tmp_path / "examples" / "adapt" / "pretrained")
    save_bytes(pretrained)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["adapt.py", "--steps", "2"])
    main = runpy.run_path("examples/adapt/adapt.py")["main"]
    main.__globals__["subprocess"] = SimpleNamespace(run=lambda argv, check: forks.run(argv).check_returncode())
    main()
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[-3:]] == ["before", "peft", "merged"]
    assert (tmp_path / "runs" / "adapter" / "adapter_config.json").is_file()


def test_lightning(loops: Loops) -> None:
    pytest.importorskip("lightning")
    pytest.importorskip("sklearn")
    told, silent = loops.run(2, example, "lightning_module.py", "--epochs", "1")
    assert told.endswith(" % of the held-out digits right (mean model)\n") and silent == ""
