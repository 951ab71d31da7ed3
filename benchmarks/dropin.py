"""Step time of the wrapper against torch's DistributedDataParallel and decent-dp, in one run on loopback.

    python benchmarks/dropin.py
    python benchmarks/dropin.py --workers 4        # four workers share two cores; adds one topology
    python benchmarks/dropin.py --workers 4 --only "all-reduce, auto" --pairs 60     # the default route; a minute
    python benchmarks/dropin.py --cpu-time --pairs 10                                # for tuning on a busy machine

Every row uses fresh single-threaded processes. Two contenders each wrap a copy of one model and alternate in turns of
six steps, swapping their order every time. The first step of a turn is not counted, because its messages had the other
contender's turn to arrive. Gossip is compared with decent-dp on each topology that both have, if it is installed
(``pip install decent-dp==0.2.3``). Prints medians, and the median ratio of adjacent turns with its 95 % bootstrap
interval. About three minutes.

Results for two processes and 1.6 M parameters. Relative to DDP, a step takes 0.97 with the default all-reduce (on an
EPYC), 1.04 with `collective="engine"` and 0.89 with gossip. Gossip takes 0.95 to 1.05 times as long as in decent-dp.
"""

from __future__ import annotations

import argparse
import importlib.util
import multiprocessing
import os
import random
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch import distributed, nn

import shoal
from shoal.systems.promise_to_practice.alternating_exponential_ring import AlternatingExponentialRing
from shoal.worlds.rendezvous import keep_store

WIDTH, LAYERS, BATCH = 512, 6, 64
WARMUP, PAIRS, TURN = 2, 80, 6

AGAINST_DDP = [
    ("all-reduce, auto", "DDP"),
    ("all-reduce, engine", "DDP"),
    ("all-reduce, ring", "DDP"),
    ("gossip one-peer-exponential", "DDP"),
]
AGAINST_DECENT_DP = [
    ("gossip complete", "decent-dp complete"),
    ("gossip ring", "decent-dp ring"),
    ("gossip one-peer-exponential", "decent-dp one-peer-exp"),
]
"""With more than two workers, decent-dp's ring has one neighbour per step."""

PAIRED = ("gossip alternating-exponential-ring", "decent-dp alternating-exp-ring")
"""Needs several machines: both contenders treat four workers as two machines of two."""


class TwoMachines(AlternatingExponentialRing):
    """Treats the first half of the workers as one machine and the second half as another."""

    def _islands(self, peers: Sequence[str], island: Mapping[str, int]) -> Any:
        return super()._islands(peers, _halves(tuple(peers)))


@cache
def _halves(peers: Sequence[str]) -> dict[str, int]:
    return {peer: 2 * k // len(peers) for k, peer in enumerate(peers)}


def model() -> nn.Module:
    torch.manual_seed(0)
    layers = [layer for _ in range(LAYERS) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    return nn.Sequential(*layers, nn.Linear(WIDTH, 10))


def contender(kind: str) -> Callable[[], None]:
    """One step of a loop under `kind` of wrapper."""
    inner = model()
    optimizer = torch.optim.AdamW(inner.parameters(), lr=1e-3)
    name, _, rest = kind.partition(" ")
    wrapper: Any
    if kind == "DDP":
        wrapper = nn.parallel.DistributedDataParallel(inner)
    elif name == "decent-dp":
        return _decent_dp(inner, rest)
    elif kind == PAIRED[0]:
        wrapper = shoal.DecentralizedDataParallel(inner, optimizer, mixing="gossip", topology=TwoMachines())
    elif name == "gossip":
        wrapper = shoal.DecentralizedDataParallel(inner, optimizer, mixing="gossip", topology=rest)
    else:
        collective: Any = rest
        wrapper = shoal.DecentralizedDataParallel(inner, optimizer, mixing="all-reduce", collective=collective)
    x, y = torch.randn(BATCH, WIDTH), torch.randint(0, 10, (BATCH,))

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.cross_entropy(wrapper(x), y).backward()
        optimizer.step()

    return step


def _decent_dp(inner: nn.Module, topology: str) -> Callable[[], None]:
    """Its optimizer steps during the backward pass, one bucket at a time, and zeroes the gradients."""
    from decent_dp.ddp import DecentralizedDataParallel  # type: ignore[import-not-found]  # not a dependency
    from loguru import logger  # type: ignore[import-not-found]

    logger.remove()
    wrapper = DecentralizedDataParallel(  # LOCAL_WORLD_SIZE says how many workers share a machine
        inner, lambda named: torch.optim.AdamW([p for _, p in named], lr=1e-3), topology=topology, bucket_size_in_mb=4
    )
    x, y = torch.randn(BATCH, WIDTH), torch.randint(0, 10, (BATCH,))

    def step() -> None:
        nn.functional.cross_entropy(wrapper(x), y).backward()

    return step


def turn(step: Callable[[], None], clock: Callable[[], float]) -> float:
    """Seconds per step."""
    distributed.barrier()
    step()
    began = clock()
    for _ in range(TURN - 1):
        step()
    return (clock() - began) / (TURN - 1)


def work(
    rank: int, asked: argparse.Namespace, kind: str, other: str, environment: dict[str, str], results: Any
) -> None:
    workers, clock = asked.workers, time.process_time if asked.cpu_time else time.perf_counter
    torch.set_num_threads(1)
    os.environ.update(environment, RANK=str(rank), WORLD_SIZE=str(workers), LOCAL_WORLD_SIZE=str(workers // 2))
    distributed.init_process_group("gloo")
    base, ours = contender(other), contender(kind)
    for _ in range(WARMUP):
        turn(base, clock)
        turn(ours, clock)
    pairs = []
    for k in range(asked.pairs):
        first, second = (base, ours) if k % 2 else (ours, base)
        times = turn(first, clock), turn(second, clock)
        pairs.append(times if k % 2 else times[::-1])
    if rank == 0:
        results.put(pairs)
    distributed.barrier()


def measure(kind: str, other: str, asked: argparse.Namespace) -> list[tuple[float, float]]:
    """Seconds per step of (the baseline, Shoal) for each turn, in dedicated processes."""
    context = multiprocessing.get_context("spawn")
    results = context.Queue()
    with keep_store() as where:
        arguments = asked, kind, other, where.environment(), results
        processes = [context.Process(target=work, args=(rank, *arguments)) for rank in range(asked.workers)]
        for process in processes:
            process.start()
        pairs = results.get(timeout=300)
        for process in processes:
            process.join()
    return pairs


def interval(ratios: Sequence[float], tries: int = 4000) -> tuple[float, float]:
    """The 95 % bootstrap interval of the median."""
    dice = random.Random(0)
    medians = sorted(statistics.median(dice.choices(ratios, k=len(ratios))) for _ in range(tries))
    return medians[int(0.025 * tries)], medians[int(0.975 * tries)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--only", nargs="+", metavar="ROW", help="measure only these contenders")
    parser.add_argument("--pairs", type=int, default=PAIRS)
    parser.add_argument("--cpu-time", action="store_true", help="the first process's CPU time, not wall-clock time")
    asked = parser.parse_args()
    workers = asked.workers
    rows = list(AGAINST_DDP)
    if importlib.util.find_spec("decent_dp") is not None:
        rows += [*AGAINST_DECENT_DP, *([PAIRED] if workers == 4 else [])]
    else:
        print("decent-dp is not installed: its rows are left out")
    size = sum(p.numel() for p in model().parameters())
    print(f"{size:,} parameters, batch {BATCH}, {workers} processes on loopback; step time ÷ the other's")
    for kind, other in rows:
        if asked.only and kind not in asked.only:
            continue
        pairs = measure(kind, other, asked)
        ratios = [ours / base for base, ours in pairs]
        low, high = interval(ratios)
        base, ours = (1e3 * statistics.median(column) for column in zip(*pairs, strict=True))
        print(
            f"{kind:28} {ours:6.1f} ms, {other:22} {base:6.1f} ms, ratio {statistics.median(ratios):.3f}, "
            f"95 % interval [{low:.3f}, {high:.3f}], {len(pairs)} pairs",
            flush=True,
        )


if __name__ == "__main__":
    main()
