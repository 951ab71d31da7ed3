"""FusionLLM's table: planners x compression on 48 GPUs in three testbeds, in virtual time.

    python benchmarks/claims/fusionllm.py            # about five minutes
    python benchmarks/claims/fusionllm.py --loss     # what compression does to the loss: about twenty minutes

Every cell is the time of a step that the virtual world finds for the planner's plan (timing mode, 1F1B): {even,
equal-compute, op-fence} x {dense, top-k everywhere, adaptive top-k}, for the shapes of ResNet-101 and GPT-2 medium. The
paper (Tang et al., arXiv 2410.12707) reports speed-ups of 1.45 to 9.39 over its baselines on three real testbeds of 48
GPUs with links of 8 Mbit/s to 10 Gbit/s. Speeds and memories here are those of the kinds of cards it names, at their
full arithmetic rate, so the share of communication is larger than on real cards.

`even` and `equal-compute` take the devices in the order of their names, which is that of the clusters: a kind order.
With `--loss` a small GPT is trained numerically in virtual time on one plan, with three seeds: dense, and with several
codecs on all links or on the slow ones.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.errors import UserError
from shoal.planners import planning
from shoal.runtime.worker import Report
from shoal.simulation.jobs import judge, rehearse

HERE = Path(__file__).parent
EXAMPLES = HERE.parent.parent / "examples"
FACTOR = 100.0
PLANNERS = {
    "even": 'plan={name="even"}',
    "equal-compute": 'plan={name="equal-compute"}',
    "op-fence, 1 route": 'plan={name="op-fence", replicas=1}',
    "op-fence": 'plan={name="op-fence"}',
}
CODECS = {
    "dense": (),
    "top-k": (f'compress={{name="top-k", ratio={1 / (2 * FACTOR)}}}',),
    "adaptive": (f'compress={{policy="adaptive", factor={FACTOR}}}',),
    "adaptive, gentle": ('compress={policy="adaptive", factor=4.0, values="int8"}',),
}
"""A kept element costs 2 times a dense one (a value and an index of 4 bytes): `FACTOR` times fewer bytes. That is the
paper's setting, with which nothing much is learned any more; the gentle one keeps the loss (`--loss`)."""
SHAPES = {
    "ResNet-101": (
        EXAMPLES / "vision" / "job.toml",
        ("model.args={depth=101, width=64}", "data.args={size=32}", "batch.size=1024", "batch.micro=32"),
    ),
    "GPT-2 medium": (
        EXAMPLES / "first-light" / "job.toml",
        ("model.args={layers=24, width=1024, heads=16}", "data.sequence=1024", "batch.size=64", "batch.micro=2"),
    ),
}
BASELINES = ("even dense", "even top-k", "equal-compute dense", "equal-compute top-k")
COMMON = ('mixing={name="all-reduce"}', 'run.wait_deadline="24 h"')


def table() -> None:
    """Print the step time of every cell."""
    for shape, (job_file, settings) in SHAPES.items():
        loaded = None
        for number in (1, 2, 3):
            cluster = clusters.load(HERE / f"testbed-{number}.toml")
            print(f"\n{shape}, testbed {number}: seconds per step (stages x routes)")
            print(f"  {'':18}" + "".join(f"{codec:>22}" for codec in CODECS))
            best: dict[str, float] = {}
            for planner, chosen in PLANNERS.items():
                cells = []
                for codec, extra in CODECS.items():
                    job = jobs.load(job_file, [*COMMON, *settings, chosen, *extra])
                    loaded = loaded or loading.load(job)
                    try:
                        plan = planning.plan(job, cluster, loaded=loaded, judge=judge)
                    except UserError as error:
                        cells.append(f"{'does not fit':>22}")
                        print(f"  {planner}, {codec}: {error}", file=sys.stderr)
                        continue
                    assert plan.prediction is not None
                    seconds = plan.prediction.step_s
                    best[f"{planner} {codec}"] = seconds
                    shape_of = f"({len(plan.routes[0].segments)} x {len(plan.routes)})"
                    cells.append(f"{seconds:12.2f} {shape_of:>9}")
                print(f"  {planner:18}" + "".join(cells), flush=True)
            for ours in ("op-fence, 1 route adaptive", "op-fence adaptive"):
                ratios = [
                    f"{best[other] / best[ours]:.2f} x {other}" for other in BASELINES if {other, ours} <= {*best}
                ]
                print(f"  {ours} is faster by " + ", ".join(ratios))


LOSS = (
    "model.args={layers=4, width=64, heads=4}",
    "data.sequence=64",
    "batch.size=16",
    "batch.micro=4",
    'mixing={name="all-reduce"}',
    'plan={name="op-fence", replicas=1}',
    "run.steps=400",
    "run.eval_every=0",
    "run.eval_batches=16",
    "run.log_every=400",
    "run.checkpoint_every=0",
    "run.sample=0",
    "run.threads=1",
)
LOSS_CODECS = {
    "dense": "{}",
    "int8": '{name="int8"}',
    "int4": '{name="int4", block=64}',
    "adaptive 4, int8": '{policy="adaptive", factor=4.0, values="int8"}',
    "adaptive 8, int8": '{policy="adaptive", factor=8.0, values="int8"}',
    "adaptive 1.3": '{policy="adaptive", factor=1.3}',
    "adaptive 4": '{policy="adaptive", factor=4.0}',
    "top-k 0.9": '{name="top-k", ratio=0.9}',
    "top-k 0.75": '{name="top-k", ratio=0.75}',
    "top-k 0.22": '{name="top-k", ratio=0.21875}',
}
SEEDS = (0, 1, 2)
LOSS_CLUSTER = """
[[island]]
name = "A"
[[island]]
name = "B"
[[island]]
name = "C"
[defaults.within_island]
latency = "1 ms"
bandwidth = "1 Gbps"
[defaults.between_islands]
latency = "20 ms"
bandwidth = "200 Mbps"
[[link]]
from = "B"
to = "C"
latency = "30 ms"
bandwidth = "10 Mbps"
[[device]]
name = "a"
island = "A"
count = 2
speed = "20 GFLOP/s"
memory = "6 MiB"
memory_bandwidth = "10 GB/s"
[[device]]
name = "b"
island = "B"
count = 2
speed = "20 GFLOP/s"
memory = "6 MiB"
memory_bandwidth = "10 GB/s"
[[device]]
name = "c"
island = "C"
count = 2
speed = "20 GFLOP/s"
memory = "6 MiB"
memory_bandwidth = "10 GB/s"
"""


def losses() -> None:
    """Train the same plan with every codec and seed, and print the held-out losses, medians of pairs with dense."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "cluster.toml"
        file.write_text(LOSS_CLUSTER, encoding="utf-8")
        cluster = clusters.load(file)
    print(f"{'':18}{'step (s)':>10}{'held-out':>10}{'to dense, by seed':>28}{'sent (MB)':>11}")
    dense: list[float] = []
    for name, codec in LOSS_CODECS.items():
        found = [_trained(cluster, f"compress={codec}", seed) for seed in SEEDS]
        loss = [one for one, _, _ in found]
        dense = dense or loss
        apart = " ".join(f"{one / of - 1:+.1%}" for one, of in zip(loss, dense, strict=True))
        print(f"{name:18}{found[0][1]:10.3f}{median(loss):10.4f}{apart:>28}{found[0][2] / 1e6:11.1f}", flush=True)


def _trained(cluster: Cluster, codec: str, seed: int) -> tuple[float, float, float]:
    """Held-out loss, simulated seconds per step, bytes in all."""
    job = jobs.load(EXAMPLES / "first-light" / "job.toml", [*LOSS, codec, f"run.seed={seed}"])
    said: list[Report] = []
    done = rehearse(job, cluster, planning.plan(job, cluster), tell=said.append).or_raise()
    loss = next(report.fields["loss"] for report in reversed(said) if report.kind == "eval")
    return loss, done.seconds / job.run.steps, sum(outcome.sent_bytes for outcome in done.outcomes.values())


def main(arguments: Sequence[str]) -> int:
    began = time.monotonic()
    losses() if "--loss" in arguments else table()
    print(f"\n{time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
