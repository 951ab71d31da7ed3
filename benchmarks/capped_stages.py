"""SmolLM2-360M with LoRA in four stages, under an enforced cap of 1 GB per process: train, resume and export.

    python benchmarks/capped_stages.py records.jsonl

Prints each process's peak memory, and the losses next to those of one plain transformers + peft process on the same
batches. Exits with 1 if a command fails or a loss differs by more than 1e-4. About four minutes on two cores.

Result, without compression: workers peak at 0.62 to 0.70 GB, and the losses of three steps are within 6e-6 of peft's.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import _memory

MODEL, CAP_BYTES, TOLERANCE = "HuggingFaceTB/SmolLM2-360M-Instruct", 1e9, 1e-4
STEPS, BATCH = 3, 4
CLUSTER = """
defaults.within_island = { latency = "20 ms", bandwidth = "50 Mbps" }
device = [{ name = "pc", count = 4, speed = "40 GFLOP/s", memory = "1 GB" }]
"""
JOB = """
cluster = "cluster.toml"
model = {{ pretrained = "{model}", adapt = {{ name = "lora" }} }}
data = {{ source = "records", files = [{data}], sequence = 256 }}
batch = {{ size = {batch}, micro = 1 }}
schedule = {{ name = "constant" }}
plan = {{ name = "op-fence" }}
compress = {{ name = "none" }}
run = {{ log_every = 1, eval_batches = 1, threads = 1, precision = "float32" }}
"""


def plain_losses(run: Path) -> list[float]:
    """Only the batches and the initial adapters are Shoal's."""
    import peft
    import torch
    import transformers

    from shoal.core import loading
    from shoal.data import samples_of
    from shoal.job import load

    job = load(run / "job.toml")
    ours = loading.skeleton(job)
    base: Any = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear")).train()
    trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
    for name, p in trained.items():
        p.data.copy_(ours.model.get_parameter(name))
    optimizer, losses = torch.optim.AdamW(trained.values(), lr=job.optimizer.lr, weight_decay=0.0), []
    for step in range(STEPS):
        inputs, targets, positions = ours.corpus.train.batch(samples_of(ours.corpus.train, 0, step, size=BATCH))
        logits = model(inputs, position_ids=positions, use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
        losses.append(loss.item())
        if step < STEPS - 1:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    return losses


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="JSON Lines with questions and answers")
    data = json.dumps(str(parser.parse_args().data.resolve()))
    with tempfile.TemporaryDirectory() as made:
        folder = Path(made)
        run = folder / "runs" / "job" / "1"
        (folder / "cluster.toml").write_text(CLUSTER)
        (folder / "job.toml").write_text(JOB.format(model=MODEL, data=data, batch=BATCH))
        commands = {
            "train": ["train", "job.toml", "--steps", str(STEPS - 1)],
            "resume": ["train", "job.toml", "--steps", str(STEPS), "--resume"],
            "export": ["export", str(run), "--layout", "huggingface", "--out", "adapter"],
            "export --merge": ["export", str(run), "--layout", "huggingface", "--merge", "--out", "merged"],
        }
        for name, words in commands.items():
            measured = _memory.run([sys.executable, "-m", "shoal", *words], cwd=folder, cap=CAP_BYTES)
            print(f"{name}: exit {measured.code} after {measured.seconds:.0f} s\n{measured.table()}\n", flush=True)
            if measured.code:
                print("\n".join(line for _, line in measured.lines[-20:]))
                return 1
        loads = json.loads((run / "plan.json").read_text())["prediction"]["loads"]
        print("planned:", ", ".join(f"{load['memory_bytes'] / 1e9:.2f} GB" for load in loads.values()))
        rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
        pairs = list(zip((row["loss"] for row in rows if row["kind"] == "step"), plain_losses(run), strict=True))
    for step, (ours, theirs) in enumerate(pairs, 1):
        print(f"step {step}: loss {ours:.6f}, peft {theirs:.6f}")
    return int(any(abs(ours - theirs) > TOLERANCE for ours, theirs in pairs))


if __name__ == "__main__":
    sys.exit(main())
