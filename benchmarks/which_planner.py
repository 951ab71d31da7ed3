"""Planners compared with the optimum and with the best plan of uniform parallel degrees, and their planning time.

    python benchmarks/which_planner.py quality              # 100 small problems, each solved exactly: some ten minutes
    python benchmarks/which_planner.py quality --count 10
    python benchmarks/which_planner.py clusters             # planners side by side on eight heterogeneous clusters
    python benchmarks/which_planner.py time                 # of planning for 16 to 1,024 devices

`quality`: random chains of at most 12 layers on at most 4 unequal devices on two islands, half of them short of memory.
An integer program looks for one pipeline that is faster than the planner's; the planner is as good as the best if there
is none that is faster by 0.01 % or more.

`clusters`: GPUs with their nominal GiB and TFLOP/s, of which a model reaches half; Shoal's GPT with 1.3 to 6.4 billion
parameters, 64 sequences of 2,048 tokens a step, in bfloat16 with activation checkpointing. Steps are simulated.

`time`: hosts of four kinds, on one island and on four; seconds of CPU for the search, and steps by its estimate.

Results:

* quality: the integer program found no faster pipeline than `op-fence` in 97 of 100 problems.
* clusters: the best planner is 1.0 to 1.6 times as fast as `megatron`: 1.26 on the GPUs of the HexiScale paper, and
  1.60 on Zorse's. `op-fence` is within 6 % of the best on all. For four PCs at 100 Mbit/s, one PC that offloads beats
  every plan.
* time: `auto` searches for 2 to 19 s.
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.planners import candidates
from shoal.cluster import Cluster
from shoal.core.graph import OpGraph
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem
from shoal.systems.dlplacer.placing import Placing
from shoal.systems.shared.layer_units import units
from shoal.utils import registry

sys.path.insert(0, str(Path(__file__).parent.parent / "tests"))
from planners.graphs import random_chain, random_cluster, transformer, with_regions  # pyright: ignore[reportMissingImports]


def plan(name: str, problem: Problem, **options: object) -> Draft | None:
    """None if the planner finds no plan that fits."""
    given = registry.options("planners", {"name": name, **options})
    try:
        return registry.strategy("planners", name)(problem, given, Estimator(problem))
    except UserError:
        return None


def quality(count: int) -> Iterator[str]:
    for name in ("op-fence",):
        good = sum(_is_best(name, _small(seed)) for seed in range(count))
        yield f"{name:16} optimal in {good} of {count}"


def _small(seed: int) -> Problem:
    random = Random(seed)
    graph, where = random_chain(random, random.randint(4, 12)), random_cluster(random, random.randint(2, 4))
    if seed % 2:
        need = sum(16 * layer.trainable_numel + 4 * layer.saved_bytes for layer in graph.layers)
        small = (replace(device, memory_bytes=need * random.uniform(0.5, 1.5)) for device in where.devices)
        where = replace(where, devices=tuple(small))
    micro, schedule = random.choice([1, 2, 4]), random.choice(["1f1b", "gpipe"])
    return Problem(graph=graph, cluster=where, batch=random.choice([4, 8, 16]), micro=micro, schedule=schedule)


def _is_best(name: str, problem: Problem) -> bool:
    score, found = Estimator(problem), plan(name, problem, replicas=1)
    least = math.inf if found is None else score(found).step_s
    placing = Placing(score, problem.cluster.peers, units(score.chain, 12), problem.batch, problem.micro)
    if found is not None:
        placing.below(least)
    for placed in placing.best():
        better = score(Draft(routes=((problem.batch, placed.stages),), micro=min(problem.micro, problem.batch)))
        if not better.overfull and better.step_s < least * (1 - 1e-4):
            return False
        if placed.least_s >= least:
            break
    return True


A800, H100, A100 = (312, 80), (990, 80), (312, 40)
RTX4090, RTX3090, V100, A10G, T4 = (165, 24), (71, 24), (125, 16), (70, 24), (65, 16)
Boxes = Sequence[tuple[int, tuple[int, int]]]
"""(GPUs of a host, (TFLOP/s, GiB) of each)."""

CLUSTERS: dict[str, tuple[Boxes, str, str, int]] = {
    "3 A800, 3 4090, 2 3090": ([(3, A800), (3, RTX4090), (2, RTX3090)], "200 Gbps", "10 Gbps", 32),
    "4 H100, 16 A100": ([(4, H100), (8, A100), (8, A100)], "2400 Gbps", "100 Gbps", 32),
    "8 A100, 8 V100, 8 A10G": ([(8, A100), (8, V100), (4, A10G), (4, A10G)], "600 Gbps", "25 Gbps", 32),
    "8 A10G, 8 T4": ([(4, A10G), (4, A10G), (4, T4), (4, T4)], "100 Gbps", "10 Gbps", 24),
    "box of 4 4090, 3 PCs": ([(4, RTX4090), (1, RTX4090), (1, RTX3090), (1, RTX3090)], "200 Gbps", "1 Gbps", 24),
    "4 PCs, far apart": ([(1, RTX4090), (1, RTX4090), (1, RTX3090), (1, RTX3090)], "200 Gbps", "100 Mbps", 24),
    "2 boxes of 4090, 2 of 3090": ([(4, RTX4090), (4, RTX4090), (4, RTX3090), (4, RTX3090)], "200 Gbps", "10 Gbps", 24),
    "1 A100, 4 T4": ([(1, A100), (4, T4)], "100 Gbps", "10 Gbps", 16),
}
"""Hosts, the links inside and between them, and the model's blocks."""
PLANNERS = ("megatron", "op-fence", "hexiscale", "zorse", "tag", "asa")
JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
SETTINGS = (
    "data.sequence=2048",
    "batch={size=64, micro=1}",
    'mixing={name="all-reduce", bucket="256 MiB"}',
    "plan.recompute=true",
    "run.precision=bfloat16",
)


def cluster(boxes: Boxes, inside: str, between: str, islands: int = 1) -> Cluster:
    text = f'[defaults.within_host]\nlatency = "0.01 ms"\nbandwidth = "{inside}"\n'
    text += f'[defaults.within_island]\nlatency = "0.1 ms"\nbandwidth = "{between}"\n'
    text += '[defaults.between_islands]\nlatency = "20 ms"\nbandwidth = "1 Gbps"\n' if islands > 1 else ""
    text += "".join(f'[[island]]\nname = "i{n}"\n' for n in range(islands))
    for n, (count, (speed, memory)) in enumerate(boxes):
        text += f'[[host]]\nname = "box{n}"\nisland = "i{n * islands // len(boxes)}"\n'
        text += f'[[device]]\nname = "card{n}"\nhost = "box{n}"\ncount = {count}\nkind = "cuda"\n'
        text += f'speed = "{speed / 2} TFLOP/s"\nmemory = "{memory} GiB"\nmemory_bandwidth = "1000 GB/s"\n'
    return clusters.parse(text)


def gpt(blocks: int, width: int) -> OpGraph:
    graph = transformer(blocks, width=width, vocab=32_000, positions=2048)
    return with_regions(graph, dict.fromkeys(range(1, 2 * blocks + 1), width // 128))


def table(count: int) -> Iterator[str]:
    yield f"{'':28}" + "".join(f"{name:>12}" for name in PLANNERS) + "   least / megatron"
    for label, (boxes, inside, between, blocks) in list(CLUSTERS.items())[:count]:
        width = 4096 if blocks == 32 else 2560
        job = jobs.load(JOB, [*SETTINGS, f"model.args={{layers={blocks}, width={width}, heads=32}}"])
        found = candidates(job, cluster(boxes, inside, between), PLANNERS).all
        known = {each.planner: each.prediction.step_s for each in found}
        steps = [known.get(name, math.inf) for name in PLANNERS]
        yield f"{label:28}" + "".join(f"{step:10.4g} s" for step in steps) + f"{steps[0] / min(steps):8.2f} x"


def planning_time(count: int) -> Iterator[str]:
    for devices in (16, 64, 256, 1024)[:count]:
        boxes = [(4, A100), (4, A800), (4, RTX4090), (4, RTX3090)] * (devices // 16)
        for islands in (1, 4):
            where = cluster(boxes, "400 Gbps", "25 Gbps", islands)
            problem = Problem(graph=gpt(32, 4096), cluster=where, batch=2 * devices, micro=1, recompute=True)
            for name in ("hexiscale", "auto"):
                began = time.process_time()
                step_s = _step_s(name, problem)
                took = time.process_time() - began
                yield f"{devices:5} devices, {islands} islands, {name:10}{took:6.1f} s; a step {step_s:.3g} s"


def _step_s(name: str, problem: Problem) -> float:
    found = plan(name, problem)
    return math.inf if found is None else Estimator(problem)(found).step_s


def main() -> None:
    known: dict[str, Callable[[int], Iterator[str]]] = {"quality": quality, "clusters": table, "time": planning_time}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="?", default="clusters", choices=known)
    parser.add_argument("--count", type=int, default=100)
    given = parser.parse_args()
    for line in known[given.what](given.count):
        print(line, flush=True)


if __name__ == "__main__":
    main()
