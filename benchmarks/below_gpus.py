"""Offloading choices, and their cost, for GPTs that may not fit on one GPU; see docs/large-models.md.

    python benchmarks/below_gpus.py    # predicted, without a GPU: a minute or two

Prints each choice and its step time relative to computation alone.

Results: GPTs of up to 1.2 billion parameters that offload from 8 GiB take 1.2 to 1.3 times their computation. One of
6.4 billion on 24 GiB takes 2.9 times.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.step import step_time
from shoal.errors import UserError
from shoal.planners import planning

MODELS = {
    "85 million": (12, 768, 12),
    "302 million": (24, 1024, 16),
    "1.2 billion": (24, 2048, 16),
    "6.4 billion": (32, 4096, 32),
}
"""Layers, width, heads."""
CARDS = {
    "8 GiB, 20 TFLOP/s": ("400 GB/s", "64 GiB", "12 GB/s"),
    "24 GiB, 60 TFLOP/s": ("900 GB/s", "128 GiB", "12 GB/s"),
    "80 GiB, 300 TFLOP/s": ("2000 GB/s", "512 GiB", "25 GB/s"),
}
"""GPU memory bandwidth; the offload tier and the link to it."""
JOB = """
model.args = {{ layers = {}, width = {}, heads = {} }}
data = {{ source = "files", files = ["text.txt"], sequence = 1024 }}
batch = {{ size = 32, micro = 4 }}
run = {{ precision = "bfloat16", wait_deadline = "24 h" }}
"""
CLUSTER = """
[[device]]
name = "gpu"
kind = "cuda"
memory = "{}"
speed = "{}"
memory_bandwidth = "{}"
below = "{}"
below_bandwidth = "{}"
"""


def chosen(folder: Path, model: str, card: str) -> str:
    (folder / "job.toml").write_text(JOB.format(*MODELS[model]), encoding="utf-8")
    job, on = jobs.load(folder / "job.toml"), clusters.parse(CLUSTER.format(*card.split(", "), *CARDS[card]))
    try:
        plan = planning.plan(job, on)
    except UserError as refused:
        return f"refused: {refused}"
    (segment,) = plan.routes[0].segments
    work, device = plan.work(segment), on.devices[0]
    alone = job.batch.size * sum(device.seconds(*work.cost(kind, 1)) for kind in "FB")
    again = ", recomputed" if segment.recompute else ""
    return f"{segment.memory}{again}, {step_time(job, on, plan, 'formula').step_s / alone:.2f} x"


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        (folder / "text.txt").write_text("fish swim in a shoal\n" * 2000, encoding="utf-8")
        for model in MODELS:
            for card in CARDS:
                print(f"{model:12} {card:20} {chosen(folder, model, card)}", flush=True)


if __name__ == "__main__":
    main()
