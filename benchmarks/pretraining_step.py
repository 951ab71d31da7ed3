"""The CPU time of a pretraining step in Shoal's trainer, against a plain transformers loop on the same model.

    python benchmarks/pretraining_step.py [--steps 12]

Two miniatures of LFM2 take steps of 3,072 tokens on one thread. All sides use plain SGD, so that the optimizer hardly
counts, and take turns in one process. The figures are medians of the process's CPU time, without the first two steps.

Results on one EPYC thread without bfloat16, in milliseconds:

                            Shoal  transformers
    3 layers of width 96    267    276
    4 layers of width 192   1044   1115
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections import defaultdict
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.cluster import local
from shoal.core.world import World
from shoal.devices import heap
from shoal.devices.hardware import cpu_has_bfloat16
from shoal.job import Job
from shoal.job.model import PRETRAINING
from shoal.models.pretraining import lfm2
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.worlds.process import run_process

TOKENS = 3072
SHAPES = ((3, 96, 1024, 128), (4, 192, 2048, 256))
"""Layers, width, vocabulary and window."""
WARM_UP = 2


def job_of(layers: int, width: int, vocab: int, window: int, precision: str) -> Job:
    args = {
        "vocab": vocab,
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": 8 * width // 3,
        "num_attention_heads": 3,
        "num_key_value_heads": 3,
    }
    tables = {
        "model": {"factory": PRETRAINING, "args": args, "kernels": "fused"},
        "data": {"sequence": window},
        "batch": {"size": TOKENS // window},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "run": {"precision": precision, "threads": 1},
    }
    return Job.model_validate(tables)


def plain_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: tuple[Tensor, ...], precision: str) -> None:
    with torch.autocast("cpu", enabled=precision == "bfloat16"):
        logits = model(batch[0]).logits
    F.cross_entropy(logits.flatten(0, 1).float(), batch[1].flatten()).backward()
    optimizer.step()
    optimizer.zero_grad()


async def measure(job: Job, steps: int, world: World) -> dict[str, float]:
    """Side → the CPU seconds of its step."""
    parts = assemble(world, job, planning.plan(job, local(1)))
    assert parts.loaded is not None
    model = lfm2(sequence=job.data.sequence, **job.model.args).train()
    optimizer = torch.optim.SGD(model.parameters(), lr=job.optimizer.lr)
    batch = parts.loaded.corpus.train.batch(range(job.batch.size))
    seconds = defaultdict[str, list[float]](list)
    for step in range(WARM_UP + steps):
        began = time.process_time()
        plain_step(model, optimizer, batch, job.run.precision)
        between = time.process_time()
        await parts.trainer.step(step)
        seconds["Shoal"].append(time.process_time() - between)
        seconds["transformers"].append(between - began)
    return {side: statistics.median(times[WARM_UP:]) for side, times in seconds.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=12)
    steps = parser.parse_args().steps
    (peer,) = local(1).peers
    for shape in SHAPES:
        for precision in ("float32", "bfloat16") if cpu_has_bfloat16() else ("float32",):
            with heap.retaining():
                seconds = run_process(
                    partial(measure, job_of(*shape, precision), steps), me=peer, peers=[peer], threads=1
                )
            sides = ", ".join(f"{side} {1e3 * each:.0f} ms" for side, each in seconds.items())
            print(f"{shape[0]} layers of width {shape[1]}, {precision}: {sides}")


if __name__ == "__main__":
    main()
