"""Experiments on planners and pipelines; see claims.toml."""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import geometric_mean

from comparisons import (
    CONTROL,
    SEEDS,
    Figures,
    fashion,
    halved,
    loss_ratio,
    measured,
    seeded,
    simulated_steps,
    speed_up,
)
from lab import measure_with_memory, second_core_half_occupied
from problems import problem
from rows import EXAMPLES, Row, at_once, hosts
from stragglers import PAIR
from verdicts import Figure

from shoal.systems.tag.tag import Options, Tree, explore

VGG = Row(mixing='name="all-reduce"', job=EXAMPLES / "vision" / "job.toml").having(
    'model={factory="workloads:VGG", loss="shoal.models.losses:classification"}',
    "data.args={size=64}",
    'run.wait_deadline="24 h"',
)
RESNET_50 = "model.args={depth=50, width=64}"
UNEQUAL_PAIR = """
defaults.within_island = { latency = "1 ms", bandwidth = "1 Gbps" }
device = [
  { name = "a-0", speed = "50 GFLOP/s", memory = "4 GB" },
  { name = "a-1", speed = "25 GFLOP/s", memory = "4 GB" },
]
"""
MIXED = """
defaults.within_host = { latency = "0.01 ms", bandwidth = "100 Gbps" }
defaults.within_island = { latency = "0.1 ms", bandwidth = "10 Gbps" }
device = [
  { name = "box", per_host = 2, speed = "2 TFLOP/s", memory = "16 GB", memory_bandwidth = "500 GB/s" },
  { name = "pc", count = 4, speed = "1 TFLOP/s", memory = "16 GB", memory_bandwidth = "500 GB/s" },
]
"""
ONE_HOST = """
defaults.within_host = { latency = "0.01 ms", bandwidth = "300 Gbps" }
device = [{ name = "gpu", per_host = 8, speed = "10 TFLOP/s", memory = "32 GB", memory_bandwidth = "900 GB/s" }]
"""
CHAIN = """
defaults.within_island = {{ latency = "1 us", bandwidth = "250 Gbps" }}
device = [{{ name = "d", count = {count}, speed = "500 GFLOP/s", memory = "64 GB", memory_bandwidth = "4 TB/s" }}]
"""
SIXTEEN = """
defaults.within_host = { latency = "0.01 ms", bandwidth = "100 Gbps" }
device = [{ name = "d", per_host = 16, speed = "50 GFLOP/s", memory = "16 GB", memory_bandwidth = "900 GB/s" }]
"""
UNSEEN_PROBLEMS = range(3000, 3040)
FEW_PLAYOUTS = 30
NO_FIT = 3.0
"""A search that finds nothing that fits counts as this many times as slow as the other."""


def _simulated_speed_up(row: Row, baseline: str) -> float:
    """Over the same job with the planner `baseline`."""
    found = simulated_steps({row.recipe: row, baseline: row.variant(f"plan.name={baseline}")})
    return found[baseline] / found[row.recipe]


def hexiscale() -> Figures:
    pair = replace(PAIR, cluster=UNEQUAL_PAIR, steps=11).with_recipe("hexiscale")
    with second_core_half_occupied():
        return {"speed-up of steps": speed_up(pair, pair.variant("plan.name=megatron"))}


def megatron() -> Figures:
    pair = Row(mixing="", steps=53, workers=2, near=("0.1 ms", "1 Gbps"), speed="50 GFLOP/s")
    sizes = ("model.args={layers=4, width=384, heads=4}", "data.sequence=128", "batch={size=4, micro=2}")
    pair = pair.having(*sizes, "run.eval_batches=1").with_recipe("megatron")
    return {"speed-up of steps": speed_up(pair, pair.variant("plan.schedule=1f1b", "plan.pipeline=2"))}


def mzhybrid() -> Figures:
    four = Row(mixing="", steps=40, cluster=hosts(2, devices=2, uplink="20 Mbps")).with_recipe("mzhybrid")
    four = four.having("batch={size=16, micro=4}", "schedule.warmup=5", "run.eval_batches=8")
    dense = four.variant("compress={}", 'mixing={name="zero"}')
    control = seeded({CONTROL: halved(dense)})[CONTROL]
    faster = speed_up(four, dense)
    found = measured({"dense": dense, "compressed": four})
    return {"speed-up of steps": faster, "loss ÷ baseline's": loss_ratio(found["compressed"], found["dense"], control)}


def fpdeep() -> Figures:
    row = VGG.having("batch={size=256, micro=1}").with_recipe("fpdeep")
    few, many = (replace(row, cluster=CHAIN.format(count=count)) for count in (4, 32))
    found = simulated_steps({"few": few, "many": many, "whole layers": many.variant("plan.name=equal-compute")})
    return {
        "efficiency of 32 devices ÷ 4": found["few"] * 4 / (found["many"] * 32),
        "speed-up over whole layers": found["whole layers"] / found["many"],
    }


def _gain_of_prior(seed: int) -> float:
    """On a random problem, how many times faster the best candidate of a short search is with the learned prior."""
    best = {}
    for prior in ("uniform", "learned"):
        tree = Tree(problem(seed), Options(prior=prior))
        explored = explore(len(tree.groups), tree.prior, tree.value, FEW_PLAYOUTS)
        costs = (tree.pooling.cost(tree.pooled(each)) for each in explored)
        best[prior] = min(math.inf if lacking else seconds for lacking, seconds in costs)
    if best["uniform"] == best["learned"]:
        return 1.0
    return min(NO_FIT, max(1 / NO_FIT, best["uniform"] / best["learned"]))


def tag() -> Figures:
    row = replace(VGG, cluster=MIXED).having("batch={size=64, micro=4}").with_recipe("tag")
    return {
        "speed-up over data parallelism": _simulated_speed_up(row, "data-parallel"),
        "gain from the learned prior": geometric_mean(at_once(_gain_of_prior, UNSEEN_PROBLEMS)),
    }


def asa() -> Figures:
    row = Row(mixing="", cluster=ONE_HOST).having("batch={size=128, micro=4}").with_recipe("asa")
    models = {
        "ResNet-50": replace(row, job=VGG.job).having(RESNET_50, "data.args={size=32}"),
        "the transformer": row.having("model.args={layers=12, width=768, heads=12}", "data.sequence=197"),
    }
    return {f"speed-up on {name}": _simulated_speed_up(each, "megatron") for name, each in models.items()}


def dlplacer() -> Figures:
    row = replace(fashion(""), cluster=SIXTEEN).having(
        "model.args={width=256, layers=4}", "batch={size=2048, micro=32}"
    )
    return {"speed-up of steps": _simulated_speed_up(row.with_recipe("dlplacer"), "data-parallel")}


def out_of_core() -> Figures:
    row = Row(mixing='name="all-reduce"', steps=4, workers=1, job=VGG.job, speed="50 GFLOP/s", memory="16 GiB")
    row = row.having(RESNET_50, "data.args={size=32}", 'plan={name="data-parallel"}', "run.eval_batches=1")
    offloaded = row.having("batch={size=120, micro=120}").with_recipe("out-of-core")
    memory_ratios = []
    speed_ratios = []
    for seed in SEEDS:
        small, resident_bytes = measure_with_memory(row.having("batch={size=16, micro=16}"), seed)
        large, offloaded_bytes = measure_with_memory(offloaded, seed)
        print(f"  peaks: {resident_bytes:,} and {offloaded_bytes:,} bytes")
        print(f"  steps: {small.steady_s:.2f} and {large.steady_s:.2f} s")
        memory_ratios.append(offloaded_bytes / resident_bytes)
        speed_ratios.append(large.samples_per_s / small.samples_per_s)
    return {"memory ÷ baseline's": Figure(memory_ratios), "samples per second ÷ baseline's": Figure(speed_ratios)}
