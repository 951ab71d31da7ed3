"""What Shoal's pipeline costs on one machine: two stages on loopback against torch.distributed.pipelining.

    python benchmarks/pipeline_overhead.py               # 100 pairs of steps, about three minutes
    python benchmarks/pipeline_overhead.py --pairs 20

The same two halves of a GPT, 1F1B, four micro-batches of more than 20 ms of computation, AdamW, clipping by norm, one
thread per process, nothing slowed down. Two processes train with Shoal and two with torch; the pairs alternate step by
step so that both see the same machine load. A step ends when both processes of its pair report it. Prints medians, and
the median ratio of adjacent steps with its 95 % bootstrap interval.

Result of 80 pairs: Shoal's step takes 1.01 times torch's.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.core.world import World
from shoal.models.gpt import Block, rotations
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator, keep_store

WIDTH, HEADS, LAYERS, VOCAB, SEQUENCE = 256, 4, 4, 256, 64
BATCH, MICRO, PAIRS, WARMUP = 16, 4, 100, 3
PEERS = ("worker-0", "worker-1")
SETTINGS = (
    'model.factory="pipeline_overhead:Whole"',
    f"data.sequence={SEQUENCE}",
    f"batch={{size={BATCH}, micro={MICRO}}}",
    'optimizer={name="adamw", lr=1e-3, clip=1.0}',
    'mixing={name="all-reduce"}',
    f'plan={{name="manual", devices=["{PEERS[0]}", "{PEERS[1]}"], cuts=["blocks.{LAYERS // 2}"]}}',
    "run.threads=1",
)


class Half(nn.Module):
    """The blocks `first` to `last` of a GPT, the embedding before the first, the head after the last."""

    def __init__(self, first: int, last: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCAB, WIDTH) if first == 0 else None
        self.blocks = nn.ModuleList(Block(WIDTH, HEADS, 0.0) for _ in range(first, last))
        self.norm = nn.LayerNorm(WIDTH, bias=False) if last == LAYERS else None
        self.head = nn.Linear(WIDTH, VOCAB, bias=False) if last == LAYERS else None

    def forward(self, x: Tensor) -> Tensor:
        x = x if self.embed is None else self.embed(x)
        turns = rotations(x.shape[1], WIDTH // HEADS, like=x)
        for block in self.blocks:
            x = block(x, turns)
        return x if self.norm is None or self.head is None else self.head(self.norm(x))


class Whole(Half):
    def __init__(self) -> None:
        super().__init__(0, LAYERS)


def be_shoal(me: str, coordinator: Coordinator, folder: str, turn: Connection) -> None:
    """One of the two processes that train with Shoal."""
    torch.set_num_threads(1)
    (Path(folder) / "job.toml").write_text('name = "overhead"\n', encoding="utf-8")
    sys.path.insert(0, str(Path(__file__).parent))
    job = jobs.load(Path(folder) / "job.toml", SETTINGS)
    plan = planning.plan(job, clusters.local(2))

    async def program(world: World) -> None:
        parts = assemble(world, job, plan)
        t = 0
        while await asyncio.to_thread(turn.recv):
            await parts.trainer.step(t)
            turn.send(t)
            t += 1

    run_process(program, me=me, peers=PEERS, coordinator=coordinator, seed=0, threads=1)


def be_torch(rank: int, port: int, turn: Connection) -> None:
    """One of the two processes that train with torch."""
    torch.set_num_threads(1)
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "RANK": str(rank), "WORLD_SIZE": "2"}
    dist.init_process_group("gloo")
    part = Half(rank * LAYERS // 2, (rank + 1) * LAYERS // 2)
    stage = PipelineStage(part, rank, 2, torch.device("cpu"))
    schedule = Schedule1F1B(stage, BATCH // MICRO, loss_fn=lambda y, t: F.cross_entropy(y.flatten(0, 1), t.flatten()))
    optimizer = torch.optim.AdamW(part.parameters(), lr=1e-3)
    corpus = loading.load_corpus(jobs.load(JOB, (f"data.sequence={SEQUENCE}",)))
    t = 0
    while turn.recv():
        inputs, targets = corpus.train.batch([(t * BATCH + k) % len(corpus.train) for k in range(BATCH)])
        optimizer.zero_grad()
        if rank == 0:
            schedule.step(inputs)
        else:
            schedule.step(target=targets)
        torch.nn.utils.clip_grad_norm_(part.parameters(), 1.0)
        optimizer.step()
        turn.send(t)
        t += 1
    dist.destroy_process_group()


JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"


def take_turn(pair: Sequence[Connection]) -> float:
    """Seconds until both have done a step."""
    began = time.monotonic()
    for end in pair:
        end.send(True)
    for end in pair:
        end.recv()
    return time.monotonic() - began


def interval(ratios: Sequence[float], tries: int = 4000) -> tuple[float, float]:
    """The 95 % bootstrap interval of the median."""
    draw = random.Random(0)
    medians = sorted(statistics.median(draw.choices(ratios, k=len(ratios))) for _ in range(tries))
    return medians[round(0.025 * tries)], medians[round(0.975 * tries) - 1]


def main(arguments: Sequence[str]) -> int:
    pairs = int(arguments[arguments.index("--pairs") + 1]) if "--pairs" in arguments else PAIRS
    context = multiprocessing.get_context("spawn")
    with keep_store() as coordinator, tempfile.TemporaryDirectory() as folder, socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port = sock.getsockname()[1]
        sock.close()
        works: list[Any] = [partial(be_shoal, peer, coordinator, folder) for peer in PEERS]
        works += [partial(be_torch, rank, port) for rank in range(2)]
        ends, processes = [], []
        for work in works:
            ours, theirs = context.Pipe()
            ends.append(ours)
            processes.append(context.Process(target=work, args=(theirs,)))
            processes[-1].start()
        took = [(take_turn(ends[:2]), take_turn(ends[2:])) for _ in range(pairs + WARMUP)][WARMUP:]
        for end in ends:
            end.send(False)
        for process in processes:
            process.join(30)
            process.kill()
    ratios = [ours / theirs for ours, theirs in took]
    low, high = interval(ratios)
    for name, values in (("Shoal", [a for a, _ in took]), ("torch", [b for _, b in took])):
        print(f"{name}: {statistics.median(values):.4f} s a step [{min(values):.4f}, {max(values):.4f}]")
    print(f"ratio {statistics.median(ratios):.3f}, 95 % interval [{low:.3f}, {high:.3f}], {len(ratios)} pairs")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
