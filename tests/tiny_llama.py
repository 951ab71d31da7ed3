"""A Llama of 48 MB with records for it, and the steps of tests in which real commands fine-tune it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from cli.test_joining import Machine, until
from miniatures import miniature
from shoal.data.tokenizer import save_bytes
from shoal.devices.heap import MEMBER_BYTES

OFFER = ("--memory", f"{MEMBER_BYTES + 51e6:.0f} B")
"""A pool needs two members with this memory on a CPU."""
POOL = ("--host", "--set", "plan.name=op-fence")
SETTINGS = (
    "name=tiny",
    "model.adapt.rank=4",
    "optimizer.lr=3e-4",
    "mixing.name=all-reduce",
    "compress.name=none",
    "batch.size=4",
    "run.precision=float32",
    "run.threads=1",
    "run.log_every=1",
    "run.sample=0",
    "run.eval_every=0",
    "run.checkpoint_every=4",
    'run.peer_deadline="20 s"',
)
RUN = "runs/tiny-open/1"


def write_inputs(folder: Path, *, words: int = 2, **sizes: int) -> None:
    """All records have the same length, of about 4 tokens for each of their `words`."""
    sizes = {"num_hidden_layers": 12, "hidden_size": 256, "intermediate_size": 1024, **sizes}
    model: Any = miniature("llama", vocab=256, max_position_embeddings=512, **sizes)
    model.save_pretrained(folder / "llama")
    save_bytes(folder / "llama")
    answers = {n: " ".join(str(n + k) for k in range(words)) for n in range(100, 164)}
    records = [{"prompt": f"{n}:", "completion": answer} for n, answer in answers.items()]
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))


def finetune(steps: int, *options: str) -> list[str]:
    settings = [word for setting in (*SETTINGS, "data.template=none") for word in ("--set", setting)]
    return ["finetune", "llama", "data.jsonl", "--steps", str(steps), "--json", *settings, *options]


def loss_alone(machine: Machine, steps: int) -> Any:
    """The held-out loss of one process on the CPU, to 1e-4."""
    loss = json.loads(machine.run(*finetune(steps)).splitlines()[-1])["held_out_loss"]
    return pytest.approx(loss, abs=1e-4)


def until_two_stages(program: Any) -> None:
    while len({*until(program, "plan")["layers"].values()}) < 2:
        pass
