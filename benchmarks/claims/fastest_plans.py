"""How fast the plans of ``auto`` are, by itself and with ``mixing.policy = "fastest"``. All times are simulated.

    python benchmarks/claims/fastest_plans.py gpt [1 2 3]       the table of docs/fusionllm.md: forty minutes
    python benchmarks/claims/fastest_plans.py llama [1 2 3]     its rows for Llama 8B's shapes: twenty minutes
    python benchmarks/claims/fastest_plans.py sites             six sites of two RTX 4090s, and one of them
    python benchmarks/claims/fastest_plans.py seeded [0 50]     auto against the parts of random clusters

The numbers name testbeds, or the first seed and the one after the last. All weights are trained for 10,000 steps of 64
samples of 1,024 tokens. Every planner has the devices' real memory, and may recompute or offload. *Worth* is the
speed-up over the best single device, divided by the steps that Shoal predicts for the loss of one exact step. It knows
no such cost for the recipe's codec, and counts it as exact.

Result of `seeded`: on 50 clusters of two or three islands, `auto` was never slower than the best single device, or than
its own plan for the best island.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

from fusionllm import BASELINES, FULL_SIZE, RECIPE, step_s
from rows import Row, job_of
from verdicts import HERE

from shoal import cluster as clusters
from shoal.analysis.predict import settle
from shoal.analysis.predict.planners import fitted
from shoal.cluster import Cluster
from shoal.data.tokenizer import save_bytes
from shoal.job import recipes
from shoal.mixing.pricing.explanation import description
from shoal.mixing.pricing.job_prices import steps_of
from shoal.planners.planning import DoesNotFit

AUTO = 'plan={name="auto"}'
FASTEST = 'mixing={policy="fastest"}'
GPT = replace(FULL_SIZE["GPT-2 medium"], steps=10_000).having('run.wait_deadline="24 h"')
LLAMA_8B = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
}
SITE = """
[[island]]
name = "site-{number}"
latency = "{latency}"
bandwidth = "{bandwidth}"
"""
DEVICES = """
[[device]]
name = "gpu-{name}"
island = "site-{number}"
count = {count}
speed = "{speed}"
memory = "{memory}"
memory_bandwidth = "{memory_bandwidth}"
"""
BETWEEN = 'defaults.between_islands = {{ latency = "{latency}", bandwidth = "{bandwidth}" }}\n'
MARGIN = 1.05


@dataclass(frozen=True)
class Planned:
    """A plan's simulated step, the `steps` that make the progress of an exact one, and the time to find it."""

    step_s: float
    steps: float
    devices: int
    replicas: int
    method: str
    cpu_s: float

    @property
    def cost_s(self) -> float:
        return self.step_s * self.steps


def planned(row: Row, cluster: Cluster) -> Planned:
    began = time.process_time()
    found = fitted(settle(job_of(row), cluster), cluster)
    plan = found.plan
    method = description(found.job, plan) + (f"; {plan.schedule}" if len(plan.peers) > len(plan.routes) else "")
    cpu_s = time.process_time() - began
    return Planned(step_s(plan), steps_of(found.job, plan), len(plan.peers), len(plan.routes), method, cpu_s)


def part_of(cluster: Cluster, names: Sequence[str]) -> Cluster:
    return replace(cluster, devices=tuple(map(cluster.device, names)))


def sites_of(cluster: Cluster) -> list[Cluster]:
    names: dict[int, list[str]] = {}
    for peer in cluster.peers:
        names.setdefault(cluster.island_of(peer), []).append(peer)
    return [part_of(cluster, each) for each in names.values()]


def best_of(row: Row, parts: Sequence[Cluster]) -> Planned | None:
    """Among the parts that can hold the model. Of those with equal devices and links, one is planned."""
    found = {}
    for part in parts:
        first, *others = part.peers
        devices = tuple(replace(device, name="", host="") for device in part.devices)
        kind = devices, tuple(part.link(first, other).bandwidth_bytes_per_s for other in others)
        if kind not in found:
            try:
                found[kind] = planned(row, part)
            except DoesNotFit:
                found[kind] = None
    return min(filter(None, found.values()), key=lambda each: each.cost_s, default=None)


def one_device(row: Row, cluster: Cluster) -> Planned | None:
    """By the default planner, which shares no search with ``auto``."""
    return best_of(row.having("plan={}"), [part_of(cluster, [peer]) for peer in cluster.peers])


def show(name: str, found: Planned | None, alone: Planned | None) -> None:
    if found is None:
        print(f"  {name:26} does not fit", flush=True)
        return
    worth = "" if alone is None else f"{alone.step_s / found.cost_s:.3g}"
    figures = f"{found.step_s:9.3g} s{found.steps:7.2f}{worth:>9}{found.devices:9}{found.replicas:10}{found.cpu_s:7.0f}"
    print(f"  {name:26}{figures}  {found.method}", flush=True)


def show_head(title: str) -> None:
    print(f"{title:28}{'step':>11}{'steps':>7}{'worth':>9}{'devices':>9}{'replicas':>10}{'CPU s':>7}")


def testbeds(row: Row, numbers: Sequence[int], *, with_sites: bool) -> None:
    for number in numbers or (1, 2, 3):
        cluster = clusters.load(HERE / "testbeds" / f"{number}.toml")
        show_head(f"testbed {number}")
        alone = one_device(row, cluster)
        show("one GPU", alone, alone)
        recipe = row.variant(*recipes.load(RECIPE).overrides)
        for planner in BASELINES:
            show(planner, best_of(recipe.variant(f'plan.name="{planner}"'), [cluster]), alone)
        show("the recipe", best_of(recipe, [cluster]), alone)
        show("fastest", best_of(row.having(AUTO, FASTEST), [cluster]), alone)
        if with_sites:
            show("fastest, on the best site", best_of(row.having(AUTO, FASTEST), sites_of(cluster)), alone)
            show("auto", best_of(row.having(AUTO), [cluster]), alone)
            show("auto, on the best site", best_of(row.having(AUTO), sites_of(cluster)), alone)


def llama(numbers: Sequence[int]) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "config.json").write_text(json.dumps(LLAMA_8B))
        save_bytes(folder)
        (folder / "text.txt").write_text("Some text. " * 100_000)
        model = f"model={{pretrained={json.dumps(name)}}}"
        data = f'data={{source="files", files=[{json.dumps(str(folder / "text.txt"))}], sequence=1024}}'
        testbeds(GPT.having(model, data, "batch.micro=1"), numbers, with_sites=False)


def six_sites(*, scale: float = 1.0, speed: str = "82 TFLOP/s", memory: str = "24 GiB") -> str:
    """A cluster file: two RTX 4090s at each site, with 1 Gbit/s within and 50 Mbit/s between them.

    Args:
        scale: a factor for all bandwidths.
    """
    text = BETWEEN.format(latency="15 ms", bandwidth=f"{50 * scale:f} Mbps")
    for number in range(6):
        text += SITE.format(number=number, latency="0.3 ms", bandwidth=f"{1000 * scale:f} Mbps")
        card = {"speed": speed, "memory": memory, "memory_bandwidth": f"{1008 * scale:f} GB/s"}
        text += DEVICES.format(name=number, number=number, count=2, **card)
    return text


def sites() -> None:
    cluster = clusters.parse(six_sites())
    row = GPT.having(AUTO, FASTEST)
    show_head("six sites of two RTX 4090s")
    alone = one_device(GPT, cluster)
    show("one GPU", alone, alone)
    show("one site", best_of(row, sites_of(cluster)), alone)
    show("all", planned(row, cluster), alone)


def random_cluster(random: Random) -> Cluster:
    """Two or three sites, each with one or two kinds of devices. Some have too little memory for the model."""
    text = BETWEEN.format(latency=f"{random.uniform(5, 50):.1f} ms", bandwidth=f"{10 ** random.uniform(1, 3):.0f} Mbps")
    for number in range(random.randint(2, 3)):
        bandwidth = f"{10 ** random.uniform(2, 4.5):.0f} Mbps"
        text += SITE.format(number=number, latency=f"{random.uniform(0.1, 1):.2f} ms", bandwidth=bandwidth)
        for kind in "ab"[: random.randint(1, 2)]:
            gflops = 10 ** random.uniform(1.5, 3)
            card = {"speed": f"{gflops:.0f} GFLOP/s", "memory_bandwidth": f"{gflops / 5:.0f} GB/s"}
            memory = random.choice(("40 MB", "80 MB", "1 GB"))
            count = random.randint(1, 3)
            text += DEVICES.format(name=f"{number}{kind}", number=number, count=count, memory=memory, **card)
    return clusters.parse(text)


def ratios(seeds: range) -> Iterator[float]:
    """The step of ``auto``, over that of the best single device or site."""
    small = ("model.args={layers=3, width=256, heads=4}", "data.sequence=128", "batch={size=16}")
    row = GPT.having(*small, AUTO)
    for seed in seeds:
        cluster = random_cluster(Random(seed))
        whole = planned(row, cluster)
        parts = {"device": one_device(row, cluster), "site": best_of(row, sites_of(cluster))}
        each = {name: whole.step_s / part.step_s for name, part in parts.items() if part is not None}
        shown = ", ".join(f"{ratio:.3f} of the best {name}" for name, ratio in each.items())
        print(f"seed {seed}: {whole.devices} of {len(cluster.peers)} devices; {shown}", flush=True)
        yield from each.values()


def seeded(first: int = 0, stop: int = 50) -> None:
    worst = max(ratios(range(first, stop)))
    print(f"worst: {worst:.3f}")
    if worst > MARGIN:
        sys.exit(f"auto loses to a part of a cluster by more than {MARGIN - 1:.0%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("gpt", "llama", "sites", "seeded"))
    parser.add_argument("numbers", nargs="*", type=int)
    options = parser.parse_args()
    match options.part:
        case "gpt":
            testbeds(GPT, options.numbers, with_sites=True)
        case "llama":
            llama(options.numbers)
        case "sites":
            sites()
        case _:
            seeded(*options.numbers)


if __name__ == "__main__":
    main()
