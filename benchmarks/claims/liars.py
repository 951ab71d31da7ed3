"""What one of five workers can do to a mean by lying, and what it costs to look.

    python benchmarks/claims/liars.py            # how far the others end from the goal, simulated
    python benchmarks/claims/liars.py --model    # the same with a small GPT: held-out losses, simulated; three minutes
    python benchmarks/claims/liars.py --cost     # robust means beside a plain one, measured

All have the least loss at one point of 14 parameters, and noisy gradients that say so only in the mean; 60 steps, a
meeting every 4. Shown is what is left of the way there: the liar sends another vector than its own in every meeting.

The GPT learns Python by DiLoCo, 120 steps with a meeting every 6, and the liar sends three times the opposite.

Result of `--model`, with one seed: the loss is 2.98 with the plain mean, 2.54 with centred clipping and 2.56 with the
trimmed mean. Without the liar it is 2.61.
"""

from __future__ import annotations

import argparse
import importlib
import math
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import torch
from rows import Row, at_once, cluster_of, job_of
from torch import Tensor

from shoal import cluster as clusters
from shoal.core.world import Payload, Tag, World
from shoal.errors import ShoalError
from shoal.mixing._guard import Guard
from shoal.planners import planning
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.diloco import diloco
from shoal.systems.local_sgd import local_sgd
from shoal.systems.sparse_loco import sparse_loco
from shoal.worlds.settings import WorldSettings

TESTS = str(Path(__file__).parent.parent.parent / "tests")
MEANS = "plain", "centred-clipping", "trimmed-mean/0.2"
LIAR = "a-1"
ROWS: dict[str, tuple[Any, dict[str, Any]]] = {
    "local-sgd": (local_sgd, {}),
    "diloco": (diloco, {"outer_momentum": 0.5}),
    "sparse-loco": (sparse_loco, {"codec": "none"}),
}


def ways() -> None:
    """One row for each mixing and mean."""
    sys.path.append(TESTS)
    liars = importlib.import_module("mixing.test_byzantine")

    print("| mixing | mean |", " | ".join(liars.LIES), "|")
    for name, (mixing, options) in ROWS.items():
        for mean in MEANS:
            if name != "sparse-loco" or not mean.startswith("trimmed"):
                found = (f"{liars.left(mixing, mean, lie, **options):.2f}" for lie in liars.LIES)
                print(f"| {name} | {mean} |", " | ".join(found), "|", flush=True)


def learnt(case: tuple[str, bool]) -> float:
    """The held-out loss of the GPT with this mean, if one lies or nobody does; infinite where training breaks off."""
    mean, lies = case
    sys.path.append(TESTS)
    lying = importlib.import_module("mixing.harness").Lying
    mixing = f'name="diloco", period=6, outer_momentum=0.5, mean="{mean}"'
    row = Row(mixing=mixing, workers=5, steps=120, settings=("batch={size=40, micro=8}",))
    job, cluster = job_of(row), clusters.parse(cluster_of(row))
    plan = planning.plan(job, cluster)

    def spoil(tag: Tag, body: Payload) -> Payload:
        return replace(body, tensors=(-3.0 * body.tensors[0],)) if tag.kind == "outer" else body

    async def program(world: World) -> Outcome:
        return await work(cast(World, lying(world, spoil)) if lies and world.me == LIAR else world, job, plan)

    try:
        found = Simulation(cluster, WorldSettings.of(job)).run(program, peers=plan.peers)[plan.peers[0]].eval_loss
    except ShoalError:
        return math.inf
    assert found is not None
    return found


def model() -> None:
    """One row for each mean."""
    cases = [("plain", False), *((mean, True) for mean in MEANS)]
    losses = dict(zip(cases, at_once(learnt, cases), strict=True))
    for (mean, lies), loss in losses.items():
        print(f"| {mean}{'' if lies else ', nobody lies'} | {loss:.3f} | {loss / losses['plain', False]:.3f} |")


def cost(numel: int = 4_000_000, peers: int = 8, rounds: int = 15) -> None:
    """Of the mean of eight vectors on one core: interleaved rounds, medians, as multiples of the plain one."""
    torch.set_num_threads(1)
    vectors = {f"p{n}": torch.randn(numel) for n in range(peers)}
    reads, weights = {p: (lambda x=x: x) for p, x in vectors.items()}, dict.fromkeys(vectors, 1.0)
    centre = torch.zeros(numel)

    def plain() -> Tensor:
        total = torch.zeros(numel)
        for x in vectors.values():
            total.add_(x)
        return total.div_(peers)

    means: dict[str, Callable[[], Tensor]] = {"plain": plain}
    for mean in ("guarded", "centred-clipping", "trimmed-mean/0.2"):
        guard = Guard(cast(World, None), mean, lambda *found: None)
        means[mean] = lambda guard=guard: guard.mean(0, reads, weights, centre=centre)
    times: dict[str, list[float]] = {name: [] for name in means}
    for _ in range(rounds):
        for name, mean in means.items():
            began = time.perf_counter()
            mean()
            times[name].append(time.perf_counter() - began)
    least = statistics.median(times["plain"])
    for name, taken in times.items():
        print(f"| {name} | {statistics.median(taken) / least:.2f} |")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cost", action="store_true")
    parser.add_argument("--model", action="store_true")
    asked = parser.parse_args()
    cost() if asked.cost else model() if asked.model else ways()
