"""A two-way tensor-parallel step in Shoal against torch's own `parallelize_module`, on the same model.

    python benchmarks/tensor_parallel.py              # 50 rounds, about two minutes on two idle cores
    python benchmarks/tensor_parallel.py --rounds 20

A Llama-shaped model in float32 with AdamW, one thread per process. Three pairs of processes train it from the same
weights on the same samples: Shoal on its default path for CPUs, Shoal over Gloo (``run.fast_links = "always"``), and
torch with Megatron's column- and row-wise plan over Gloo. Shoal's planner chooses its micro-batches; torch takes the
whole batch at once, which is its fastest setting. The pairs take turns step by step, so that all see the same machine
load. Prints medians, and the median ratio of adjacent steps with its 95 % bootstrap interval.

Result of 25 rounds on an EPYC: Shoal's step takes 0.87 times torch's.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from pipeline_overhead import JOB, interval
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.data import step_samples
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.transport.engines import TCPStore
from shoal.worlds.fast_links import Site
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator, keep_store

WIDTH, HEAD, HIDDEN, LAYERS, VOCAB, SEQUENCE = 384, 48, 1024, 4, 256, 128
BATCH, RATE, WARMUP = 8, 1e-4, 2
PEERS = ("worker-0", "worker-1")
SETTINGS = (
    'model={factory="tensor_parallel:Decoder"}',
    f"data.sequence={SEQUENCE}",
    f"batch={{size={BATCH}}}",
    f'optimizer={{name="adamw", lr={RATE}, weight_decay=0.0, betas=[0.9, 0.95]}}',
    'schedule={name="constant", warmup=0}',
    'mixing={name="all-reduce"}',
    'plan={name="megatron", tensor=2, pipeline=1}',
    "run.threads=1",
)
COLUMNS, ROWS = ("query", "key", "value", "gate", "up"), ("out", "down")


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attend_norm, self.feed_norm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))
        self.gate, self.up = (nn.Linear(WIDTH, HIDDEN, bias=False) for _ in range(2))
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        (batch, length, _), normed = x.shape, self.attend_norm(x)
        heads = (f(normed).view(batch, length, -1, HEAD).transpose(1, 2) for f in (self.query, self.key, self.value))
        attended = F.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, -1))
        normed = self.feed_norm(x)
        return x + self.down(F.silu(self.gate(normed)) * self.up(normed))


class Decoder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCAB, WIDTH)
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))
        self.norm, self.head = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, VOCAB, bias=False)

    def forward(self, ids: Tensor) -> Tensor:
        x = self.embed(ids)
        for layer in self.layers:
            x = layer(x)
        return self.head(self.norm(x))


class Step(NamedTuple):
    """A pair's step: wall-clock time, the CPU time of both processes and of the busier one, and the mean loss."""

    wall_s: float
    cpu_s: float
    busiest_s: float
    loss: float


def be_shoal(me: str, plan: Plan, site: Site | None, coordinator: Coordinator, turn: Connection) -> None:
    job = jobs.load(JOB, SETTINGS)

    async def program(world: World) -> None:
        parts, t = assemble(world, job, plan), 0
        while await asyncio.to_thread(turn.recv):
            began = time.process_time()
            tally = await parts.trainer.step(t)
            turn.send((time.process_time() - began, tally.loss / tally.weight if tally.weight else 0.0))
            t += 1

    run_process(program, me=me, peers=PEERS, coordinator=coordinator, site=site, seed=job.run.seed, peer_deadline=300)


def be_torch(rank: int, coordinator: Coordinator, turn: Connection) -> None:
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", store=TCPStore(coordinator.host, coordinator.port), rank=rank, world_size=2)
    job = jobs.load(JOB, SETTINGS)
    loaded = loading.load(job)
    model, samples, mesh = loaded.model, loaded.corpus.train, init_device_mesh("cpu", (2,))
    styles = {name: ColwiseParallel() for name in COLUMNS} | {name: RowwiseParallel() for name in ROWS}
    parallelize_module(model, mesh, {f"layers.*.{name}": style for name, style in styles.items()})
    optimizer, t = torch.optim.AdamW(model.parameters(), lr=RATE, weight_decay=0.0, betas=(0.9, 0.95)), 0
    while turn.recv():
        began = time.process_time()
        inputs, targets = samples.batch(step_samples(job.run.seed, t, samples=len(samples), size=BATCH))
        optimizer.zero_grad()
        loss = F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())
        loss.backward()
        optimizer.step()
        turn.send((time.process_time() - began, loss.item()))
        t += 1
    dist.destroy_process_group()


def take_turn(pair: Sequence[Connection]) -> Step:
    began = time.monotonic()
    for end in pair:
        end.send(True)
    seconds, losses = zip(*(end.recv() for end in pair), strict=True)
    return Step(time.monotonic() - began, sum(seconds), max(seconds), max(losses))


def measure(plan: Plan, rounds: int) -> dict[str, list[Step]]:
    context, pairs = multiprocessing.get_context("forkserver"), dict[str, list[Connection]]()
    context.set_forkserver_preload(["tensor_parallel"])
    with ExitStack() as stack:
        stores = [stack.enter_context(keep_store()) for _ in range(3)]
        sides = {
            "Shoal": [partial(be_shoal, peer, plan, None, stores[0]) for peer in PEERS],
            "Shoal over Gloo": [partial(be_shoal, peer, plan, Site(gloo=True), stores[1]) for peer in PEERS],
            "torch": [partial(be_torch, rank, stores[2]) for rank in range(2)],
        }
        for name, works in sides.items():
            for work in works:
                ours, theirs = context.Pipe()
                process = context.Process(target=work, args=(theirs,))
                process.start()
                theirs.close()
                stack.callback(process.kill)
                stack.callback(process.join, 30)
                pairs.setdefault(name, []).append(ours)
        steps = [{name: take_turn(pair) for name, pair in pairs.items()} for _ in range(WARMUP + rounds)]
        for end in (end for pair in pairs.values() for end in pair):
            end.send(False)
    return {name: [step[name] for step in steps[WARMUP:]] for name in pairs}


def main() -> None:
    parser = argparse.ArgumentParser(description="Two-way tensor parallelism against parallelize_module.")
    parser.add_argument("--rounds", type=int, default=50)
    rounds = parser.parse_args().rounds
    plan = planning.plan(jobs.load(JOB, SETTINGS), clusters.local(2))
    steps = measure(plan, rounds)
    print(f"{rounds} rounds of {BATCH} x {SEQUENCE} tokens; Shoal's micro-batches have {plan.micro} samples")
    for name, own in steps.items():
        wall_s, cpu_s, busiest_s = (statistics.median(step[k] for step in own) for k in range(3))
        print(f"{name}: {wall_s:.3f} s a step; CPU {cpu_s:.3f} s, {busiest_s:.3f} s in the busier process")
        if name != "torch":
            ratios = [ours.wall_s / theirs.wall_s for ours, theirs in zip(own, steps["torch"], strict=True)]
            low, high = interval(ratios)
            print(f"  ratio {statistics.median(ratios):.3f}, 95 % interval [{low:.3f}, {high:.3f}]")
    losses = [own[-1].loss for own in steps.values()]
    if max(losses) - min(losses) > 1e-3:
        raise SystemExit(f"the sides did not train alike: their last losses are {losses}")


if __name__ == "__main__":
    main()
