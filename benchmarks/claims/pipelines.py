"""Experiments on pipelines over slow links; see claims.toml."""

from __future__ import annotations

from dataclasses import replace
from statistics import median

from comparisons import Figures, fashion, mean_loss, measured, published, seeded, speed_up, step_s, tuned
from rows import LAN, Result, Row, cluster_of, job_of

from shoal import cluster as clusters
from shoal.job import recipes
from shoal.planners import planning
from shoal.simulation.jobs import judge

ALL_REDUCE = 'name="all-reduce"'
FACTORS = (4, 16, 100)
TWO_KINDS = """
defaults.within_host = { latency = "0.01 ms", bandwidth = "200 Gbps" }
defaults.within_island = { latency = "0.1 ms", bandwidth = "25 Gbps" }
device = [
  { name = "fast", per_host = 4, kind = "cuda", speed = "150 TFLOP/s", memory = "40 GB", memory_bandwidth = "2 TB/s" },
  { name = "slow", per_host = 4, kind = "cuda", speed = "35 TFLOP/s", memory = "24 GB", memory_bandwidth = "600 GB/s" },
]
"""


def _halves(cut: str) -> str:
    return f'plan={{name="manual", devices=["a-0", "a-1"], cuts=["{cut}"]}}'


def _steps_ratio(results: list[Result], baseline: list[Result]) -> float:
    """The baseline's steps ÷ a side's, to the loss that the baseline has half-way; 0 if the side never has it."""
    ratios = []
    for own, other in zip(results, baseline, strict=True):
        target = other.losses[len(other.losses) // 2][1]
        ratios.append(other.steps_to(target) / own.steps_to(target))
    return median(ratios)


def fusionllm() -> Figures:
    pair = replace(published(ALL_REDUCE, steps=16, workers=2), near=("25 ms", "1 Mbps"))
    pair = pair.having(_halves("base_model.model.transformer.h.4"))
    codecs = {"dense": '{name="none"}', "rotated, factor 4": '{policy="adaptive", name="rotated", factor=4.0}'}
    for factor in FACTORS:
        codecs[f"top-k, factor {factor}"] = f'{{policy="adaptive", name="top-k", gradients="top-k", factor={factor}}}'
    sides = {name: pair.having(f"compress={codec}") for name, codec in codecs.items()}
    evaluated = {name: row.having("run.eval_every=4") for name, row in sides.items()}
    found = seeded(tuned(evaluated, (1e-3, 3e-3), extensions=0))
    timed = measured({name: replace(row, steps=5).having("run.eval_batches=1") for name, row in sides.items()}, 1)
    figures = {}
    for name in list(sides)[1:]:
        faster = step_s(timed["dense"]) / step_s(timed[name])
        figures[f"sooner with {name}"] = faster * _steps_ratio(found[name], found["dense"])
    return figures


def ppll() -> Figures:
    local = 'model.local.after=["layers.3"]'
    deep = fashion(ALL_REDUCE, workers=1).having("model.args={layers=4}", "model.loss=workloads:error_rate")
    found = seeded(tuned({"end to end": deep, "local": deep.having(local)}))
    pair = replace(fashion(ALL_REDUCE, steps=23, workers=2), near=LAN, speed="50 GFLOP/s")
    sizes = ("model.args={width=1024, layers=4}", "batch={size=1024, micro=128}", "run.eval_batches=1")
    pair = pair.having(*sizes, _halves("layers.4"))
    return {
        "speed-up of steps": speed_up(pair.having(local), pair),
        "points lost": 100 * (mean_loss(found["local"]) - mean_loss(found["end to end"])),
    }


def zorse() -> Figures:
    row = Row(mixing='name="zero"', cluster=TWO_KINDS, steps=2).having(
        "model.args={layers=24, width=2048, heads=16}", "data.sequence=1024", "batch={size=64, micro=1}"
    )
    cluster = clusters.parse(cluster_of(row))
    recipe = row.having(*recipes.load("zorse").overrides)

    def simulated_s(side: Row, **changes: str) -> float:
        job = job_of(side)
        prediction = judge(job, cluster, replace(planning.plan(job, cluster, judge=judge), **changes)).prediction
        assert prediction is not None
        return prediction.step_s

    fixed = recipe.having("plan.groups=2", "plan.ministages=3")
    return {
        "speed-up over uniform parallelism": simulated_s(row.having('plan={name="megatron"}')) / simulated_s(recipe),
        "speed-up over interleaved 1F1B": simulated_s(fixed, schedule="interleaved") / simulated_s(fixed),
    }
