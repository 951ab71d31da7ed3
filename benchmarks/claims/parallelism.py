"""Experiments on planners and pipelines; see claims.toml."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import geometric_mean, median

from comparisons import Figures, fashion, measured, seeded, sooner, speed_up, step_s, tuned
from lab import measure_with_memory, second_core_half_occupied
from problems import problem
from rows import EXAMPLES, LAN, Row, at_once, cluster_of, job_of
from stragglers import PAIR

from shoal import cluster as clusters
from shoal.analysis.predict.planners import predicted
from shoal.job import recipes
from shoal.planners.tag import Options, Tree, explore

VGG = Row(mixing='name="all-reduce"', job=EXAMPLES / "vision" / "job.toml").having(
    'model={factory="workloads:VGG", loss="shoal.models.losses:classification"}',
    "data.args={size=64}",
    'run.wait_deadline="24 h"',
)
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
UNSEEN_PROBLEMS = range(2000, 2040)
FEW_PLAYOUTS = 30
NO_FIT = 3.0
"""A search that finds nothing that fits counts as this many times as slow as the other."""


def simulated_step_s(row: Row) -> float:
    prediction = predicted(job_of(row), clusters.parse(cluster_of(row))).prediction
    assert prediction is not None
    return prediction.step_s


def _planned(row: Row, planners: Sequence[str], *settings: str) -> dict[str, float]:
    """Planner → the simulated step of its plan."""
    rows = [row.having(f'plan={{name="{name}"}}', *settings) for name in planners]
    found = dict(zip(planners, at_once(simulated_step_s, rows), strict=True))
    print(f"  steps: {found}", flush=True)
    return found


def hexiscale() -> Figures:
    pair = replace(PAIR, cluster=UNEQUAL_PAIR, steps=11)
    with second_core_half_occupied():
        return {"speed-up of steps": speed_up(*(pair.having(f"plan.name={n}") for n in ("hexiscale", "megatron")))}


def megatron() -> Figures:
    pair = Row(mixing='name="all-reduce"', steps=53, workers=2, near=("0.1 ms", "1 Gbps"), speed="50 GFLOP/s")
    sizes = ("model.args={layers=4, width=384, heads=4}", "data.sequence=128", "batch={size=4, micro=2}")
    pair = pair.having(*sizes, "run.eval_batches=1")
    plain = 'plan={name="manual", devices=["a-0", "a-1"], cuts=["blocks.2"]}'
    cuts = 'devices=["a-0", "a-1", "a-0", "a-1"], cuts=["blocks.1", "blocks.2", "blocks.3"]'
    interleaved = f'plan={{name="manual", schedule="interleaved", {cuts}}}'
    return {"speed-up of steps": speed_up(pair.having(interleaved), pair.having(plain))}


def mzhybrid() -> Figures:
    four = Row(mixing='name="zero"', steps=40, workers=4, islands=2, near=LAN, far=("1 ms", "20 Mbps"))
    degrees = 'plan={name="megatron", pipeline=2, tensor=1}'
    sizes = ("batch={size=16, micro=4}", "schedule.warmup=5", "run.eval_batches=8")
    sides = {"dense": four, "compressed": four.having(*recipes.load("mzhybrid").overrides)}
    found = measured({name: row.having(degrees, *sizes) for name, row in sides.items()})
    return {
        "speed-up of steps": step_s(found["dense"]) / step_s(found["compressed"]),
        "loss ÷ baseline's": median(a.loss / b.loss for a, b in zip(found["compressed"], found["dense"], strict=True)),
    }


def fpdeep() -> Figures:
    row = VGG.having("batch={size=256, micro=1}")
    schedule = 'plan.schedule="zero-bubble"'
    few = _planned(replace(row, cluster=CHAIN.format(count=4)), ["fpdeep"], schedule)
    many = _planned(replace(row, cluster=CHAIN.format(count=32)), ["fpdeep", "equal-compute"], schedule)
    return {
        "efficiency of 32 devices ÷ 4": few["fpdeep"] * 4 / (many["fpdeep"] * 32),
        "speed-up over whole layers": many["equal-compute"] / many["fpdeep"],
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
    found = _planned(replace(VGG, cluster=MIXED).having("batch={size=64, micro=4}"), ["data-parallel", "tag"])
    pair = replace(VGG, steps=6, rate=1e-4, workers=2, near=("1 ms", "250 Mbps"), speed="50 GFLOP/s", memory="8 GiB")
    pair = pair.having("batch={size=16, micro=4}", "run.eval_batches=1")
    sides = (pair.having(f'plan={{name="{name}"}}') for name in ("tag", "data-parallel"))
    return {
        "speed-up on two workers": speed_up(*sides, rounds=1),
        "speed-up over data parallelism": found["data-parallel"] / found["tag"],
        "gain from the learned prior": geometric_mean(at_once(_gain_of_prior, UNSEEN_PROBLEMS)),
    }


def asa() -> Figures:
    row = Row(mixing='name="all-reduce"', cluster=ONE_HOST)
    row = row.having("model.args={layers=12, width=768, heads=12}", "data.sequence=197", "batch={size=128, micro=4}")
    found = _planned(row, ["megatron", "asa"])
    return {"speed-up over the best hybrid": found["megatron"] / found["asa"]}


def dlplacer() -> Figures:
    steps = {}
    sides = {}
    for ways in (1, 2):
        row = fashion('name="all-reduce"', steps=200 * ways, workers=1)
        row = row.having("model.args={width=256, layers=4}", 'schedule={name="constant", warmup=10}')
        size = 128 * 16 // ways
        sides[f"{ways}-way"] = row.having(
            f"batch={{size={size}, micro=1000}}", f"run.eval_every={10 * ways}", "run.eval_batches=10"
        )
        placed = row.having(f"batch={{size={size}, micro=32}}", f'plan={{name="dlplacer", ways={ways}}}')
        steps[ways] = simulated_step_s(replace(placed, cluster=SIXTEEN))
    found = seeded(tuned(sides))
    print(f"  steps: {steps}")
    return {"sooner to a loss": sooner(found["2-way"], found["1-way"]) * steps[1] / steps[2]}


def out_of_core() -> Figures:
    row = Row(mixing='name="all-reduce"', steps=4, workers=1, job=VGG.job, speed="50 GFLOP/s", memory="16 GiB")
    row = row.having(
        "model.args={depth=50, width=64}", "data.args={size=32}", 'plan={name="data-parallel"}', "run.eval_batches=1"
    )
    offloaded = row.having(*recipes.load("out-of-core").overrides, "batch={size=120, micro=120}")
    small, resident_bytes = measure_with_memory(row.having("batch={size=16, micro=16}"))
    large, offloaded_bytes = measure_with_memory(offloaded)
    print(f"  peaks: {resident_bytes:,} and {offloaded_bytes:,} bytes")
    print(f"  steps: {small.steady_s:.2f} and {large.steady_s:.2f} s")
    return {
        "memory ÷ baseline's": offloaded_bytes / resident_bytes,
        "samples per second ÷ baseline's": large.samples_per_s / small.samples_per_s,
    }
