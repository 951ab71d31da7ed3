"""The scenario of benchmarks/pooled_friends.py with a miniature Llama: routers, a relay, LoRA and failures."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

import friends
from miniature import TEXT
from pacing import Gate
from shoal.data.tokenizer import save_bytes
from shoal.devices.heap import MEMBER_BYTES
from shoal.hub.pieces import PIECE_BYTES
from simulation.lab.conftest import own_labs

pytestmark = pytest.mark.system

__all__ = ["own_labs"]

JOB = """
name = "pooled"
model = { pretrained = "model", adapt.name = "lora" }
data = { source = "files", files = ["text.txt"], sequence = 16, held_out = 0.2 }
batch = { size = 2, micro = 1 }
plan.name = "op-fence"
compress.name = "none"
[run]
steps = 9
log_every = 1
eval_batches = 1
checkpoint_every = 2
sample = 0
threads = 1
precision = "float32"
peer_deadline = "5 s"
"""
STAGE_BYTES = 600e3
"""Four members with this much can hold the model, and three cannot."""


@pytest.mark.timeout(600)
def test_friends_finish_although_members_fail_join_and_sleep(
    own_labs: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    sizes = {"num_hidden_layers": 4, "hidden_size": 32, "intermediate_size": 248, "num_attention_heads": 2}
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes)).save_pretrained(tmp_path / "model")
    weights = tmp_path / "model" / "model.safetensors"
    assert weights.stat().st_size < 2 * PIECE_BYTES, "no piece may leave the run with the host"
    save_bytes(tmp_path / "model")
    (tmp_path / "text.txt").write_text(TEXT * 100)
    (job := tmp_path / "job.toml").write_text(JOB)
    monkeypatch.setattr(friends, "PATIENCE_S", 240.0)
    gate = Gate(tmp_path)
    gate.hold(3)
    later_holds = iter([5, 9])

    with friends.homes(tmp_path, "10 Mbps", forked=True) as start:
        flags = ("--memory", f"{MEMBER_BYTES + STAGE_BYTES:.0f} B", "--threads", "1")
        fifth, loss = friends.scenario(
            start, job, suspend_s=8.0, flags=flags, on_failure=lambda: gate.hold(next(later_holds))
        )

    found = friends.check(fifth, job, str(tmp_path / "model"))
    assert loss == pytest.approx(found.alone, rel=1e-5)
    assert found.trained and all(found.trained)
    explained = json.loads(fifth.run("explain", friends.RUN, "--json"))
    assert len(explained["workers"]) == 4 and explained["waited_for"]
