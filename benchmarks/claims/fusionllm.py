"""Experiments on the components of FusionLLM; see fusionllm.toml."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import pairwise, permutations
from statistics import median

from comparisons import CONTROL, Figures, controlled, loss_ratio, seeded, simulated_steps, sooner, speed_up, tuned
from rows import EXAMPLES, Result, Row, job_of
from verdicts import HERE, Figure

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.compress import parse
from shoal.compress.top_k import TopK
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.planners import planning
from shoal.simulation.jobs import judge

RECIPE = "fusionllm"
RECALLED = 'compress={policy="adaptive", factor=100.0}'
"""The paper's factor as it is recalled, with float32 values. It has not been confirmed."""
UNCOMPRESSED = "compress={}"
BASELINES = ("even", "equal-compute")
RATES = (0.001, 0.003, 0.01)
STAGES = 4
AMPLE_BYTES = 1e12

MACHINES = (EXAMPLES / "fusionllm" / "cluster.toml").read_text(encoding="utf-8")
GPT = Row(mixing="", rate=0.003, job=EXAMPLES / "fusionllm" / "job.toml", cluster=MACHINES).having("run.eval_every=50")
RESNET = replace(GPT, job=EXAMPLES / "vision" / "job.toml", cluster=MACHINES.replace("3 MB", "0.9 MB")).having(
    "model.args={depth=14, width=8, channels=1}",
    'data={source="fusion_workloads:small_images"}',
    "batch={size=16, micro=8}",
    'schedule={name="cosine", warmup=20}',
    "run.eval_batches=32",
)
FULL_SIZE = {
    "GPT-2 medium": GPT.having(
        "model.args={layers=24, width=1024, heads=16}", "data.sequence=1024", "batch={size=64, micro=2}"
    ),
    "ResNet-101": replace(GPT, job=RESNET.job).having(
        "model.args={depth=101, width=64}", "data.args={size=32}", "batch={size=1024, micro=32}"
    ),
}


@cache
def pipeline_of(row: Row) -> Plan:
    """The plan of `row`, which must be one pipeline through four unequal devices and over three unequal links."""
    cluster = clusters.parse(row.cluster)
    plan = planning.plan(job_of(row), cluster)
    (route,) = plan.routes
    devices = [segment.device for segment in route.segments]
    assert len({cluster.device(name).flops for name in devices}) == len(devices) == STAGES, devices
    assert len({cluster.link(*link).bandwidth_bytes_per_s for link in pairwise(devices)}) == STAGES - 1, devices
    return plan


def with_codec(row: Row, setting: str) -> Row:
    """`row` with another ``[compress]`` table, on the same stages."""
    stages = pipeline_of(row).routes[0].segments
    devices = [stage.device for stage in stages]
    cuts = [stage.layers[0] for stage in stages[1:]]
    other = row.variant(f'plan={{name="manual", devices={devices}, cuts={cuts}}}', setting)
    assert [stage.ops for stage in pipeline_of(other).routes[0].segments] == [stage.ops for stage in stages]
    return other


def uniform(adaptive: Row) -> Row:
    """Every link gets the codec of the slowest, so that the bottleneck is the same."""
    codecs = map(parse, pipeline_of(adaptive).codecs.values())
    ratio = min(codec.ratio for codec in codecs if isinstance(codec, TopK))
    values = job_of(adaptive).compress.extra.get("values", "same")
    return with_codec(adaptive, f'compress={{name="top-k", ratio={ratio}, values="{values}"}}')


def lab_sides() -> tuple[Row, Row, Row]:
    """The recipe, the recalled factor and no compression. Links are slowed so that they set the time."""
    cluster = MACHINES.replace("8 Mbps", "1 Mbps").replace("20 Mbps", "2.5 Mbps")
    recipe = replace(GPT, cluster=cluster, steps=11).having("run.eval_batches=1").with_recipe(RECIPE)
    return recipe, with_codec(recipe, RECALLED), with_codec(recipe, UNCOMPRESSED)


def fusionllm() -> Figures:
    recipe, recalled, uncompressed = lab_sides()
    return {
        "speed-up of steps": speed_up(recipe, uncompressed),
        "speed-up at factor 100": speed_up(recalled, uncompressed, rounds=1),
    }


def training_sides(row: Row) -> dict[str, Row]:
    """All have the learning rate that is best without compression.

    An uncompressed pipeline computes what a single worker does, which is quicker to simulate.
    """
    alone = replace(row, cluster="", workers=1).having('plan={name="data-parallel"}')
    sides = tuned({"uncompressed": alone}, RATES)
    recipe = replace(row, rate=sides["uncompressed"].rate).with_recipe(RECIPE)
    return sides | {"recipe": recipe, "factor 100": with_codec(recipe, RECALLED)}


def through_codec(results: Sequence[Result]) -> list[Result]:
    return [replace(result, losses=result.compressed_losses) for result in results]


def convergence(row: Row) -> Figures:
    """Includes the points of the curves, as ``"CURVE @ STEP"``."""
    results = controlled(training_sides(row), "uncompressed")
    baseline = results["uncompressed"]
    curves = {"uncompressed": baseline}
    figures: Figures = {}
    for side, label, control in (("recipe", "loss ratio", results[CONTROL]), ("factor 100", "at factor 100", ())):
        for way, own in (("through the codec", through_codec(results[side])), ("without the codec", results[side])):
            figures[f"{label} {way}"] = loss_ratio(own, baseline, control)
            curves[f"{side}, {way}"] = own
    for name, own in curves.items():
        for step, _ in own[0].losses:
            figures[f"{name} @ {step}"] = Figure([dict(result.losses)[step] for result in own])
    return figures


def fusionllm_gpt() -> Figures:
    return convergence(GPT)


def fusionllm_resnet() -> Figures:
    return convergence(RESNET)


def against_uniform(adaptive: Row) -> Figures:
    sides = {"adaptive": adaptive, "uniform": uniform(adaptive)}
    seconds = simulated_steps(sides)  # without the evaluations
    speed = seconds["uniform"] / seconds["adaptive"]
    own, other = map(through_codec, seeded(sides).values())
    return {
        "speed-up to a common loss": Figure([speed * steps for steps in sooner(own, other).runs]),
        "speed-up of steps": speed,
        "loss ratio": loss_ratio(own, other),
    }


def fusionllm_adaptive() -> Figures:
    sides = training_sides(GPT)
    recalled = {f"{name} at factor 100": figure for name, figure in against_uniform(sides["factor 100"]).items()}
    return against_uniform(sides["recipe"]) | recalled


def step_s(plan: Plan) -> float:
    assert plan.prediction is not None
    return plan.prediction.step_s


def baseline_s(row: Row, planner: str, cluster: Cluster, loaded: loading.LoadedJob) -> float:
    """The simulated step of a baseline planner."""
    job = job_of(row.variant(f'plan.name="{planner}"'))
    return step_s(planning.plan(job, cluster, loaded=loaded, judge=judge))


def with_ample_memory(cluster: Cluster) -> Cluster:
    return replace(cluster, devices=tuple(replace(device, memory_bytes=AMPLE_BYTES) for device in cluster.devices))


def in_order(cluster: str, devices: Sequence[str]) -> Cluster:
    """The baselines take devices in the order of their names."""
    for place, name in enumerate(devices):
        cluster = cluster.replace(f'"{name}"', f'"d{place}"')
    return clusters.parse(cluster)


def fusionllm_op_fence() -> Figures:
    figures: Figures = {}
    for model, row in (("GPT", GPT), ("ResNet", RESNET)):
        recipe = row.with_recipe(RECIPE)
        job = job_of(recipe)
        loaded = loading.load(job)
        plan = judge(job, clusters.parse(row.cluster), pipeline_of(recipe))
        orders = [with_ample_memory(in_order(row.cluster, order)) for order in permutations(plan.peers)]
        gains = {
            planner: [baseline_s(recipe, planner, cluster, loaded) / step_s(plan) for cluster in orders]
            for planner in BASELINES
        }
        figures |= {f"{model}, speed-up over {planner}": median(own) for planner, own in gains.items()}
        figures[f"{model}, over the best order of either"] = min(map(min, gains.values()))
    return figures


def on_testbed(recipe: Row, cluster: Cluster, loaded: loading.LoadedJob) -> dict[str, float]:
    def gain(row: Row, plan: Plan, machines: Cluster) -> float:
        return min(baseline_s(row, planner, machines, loaded) for planner in BASELINES) / step_s(plan)

    recalled = recipe.variant(RECALLED)
    plan = planning.plan(job_of(recipe), cluster, loaded=loaded, judge=judge)
    recalled_plan = planning.plan(job_of(recalled), cluster, loaded=loaded, judge=judge)
    chosen = replace(cluster, devices=tuple(device for device in cluster.devices if device.name in plan.peers))
    fastest = replace(cluster, devices=(max(cluster.devices, key=lambda device: device.flops),))
    return {
        "speed-up": gain(recipe, plan, cluster),
        "speed-up over one GPU": gain(recipe, plan, fastest),
        "GPUs used": len(plan.peers),
        "speed-up on those GPUs alone": gain(recipe, plan, chosen),
        "speed-up at factor 100": gain(recalled, recalled_plan, cluster),
    }


def fusionllm_48_gpus() -> Figures:
    """A figure's runs are the testbeds, for one model after the other."""
    cases = []
    for model, row in FULL_SIZE.items():
        recipe = row.having('run.wait_deadline="24 h"').with_recipe(RECIPE)
        loaded = loading.load(job_of(recipe))
        for path in sorted(HERE.glob("testbeds/*.toml")):
            cases.append(on_testbed(recipe, clusters.load(path), loaded))
            print(f"  {model}, testbed {path.stem}: {cases[-1]}", flush=True)
    figures = {name: Figure([case[name] for case in cases]) for name in cases[0]}
    return {"least speed-up": min(figures["speed-up"].runs), **figures}
