"""Plans for unlike machines against the best one of equal degrees, in the lab: predicted and measured.

    python benchmarks/claims/unlike_plans.py                        # about four minutes; needs what a lab needs
    python benchmarks/claims/unlike_plans.py megatron op-fence      # the planners to compare; the first is the baseline

Six paced machines on one campus (`campus.toml`: 4.5, 4.5, 3, 3, 1.5 and 1.5 GFLOP/s, 300 Mbit/s), a GPT of two wide
blocks, 32 samples a step in micro-batches of 4. `megatron` is the fastest plan in which all pipelines, teams and parts
of the batch are alike. A figure is the mean of the steps after the third one; planners take turns, and ratios are of
medians over the rounds.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.planners import planning
from shoal.runtime.launch.logs import last_session, read_events
from shoal.simulation.jobs import judge

HERE = Path(__file__).parent
CLUSTER = HERE / "campus.toml"
JOB = HERE.parent.parent / "examples" / "first-light" / "job.toml"
STEPS, WARMUP, ROUNDS = 12, 3, 2
SETTINGS = (
    "model.args={layers=2, width=256, heads=8}",
    "data.sequence=64",
    "batch.size=32",
    "batch.micro=4",
    'mixing={name="all-reduce"}',
    "schedule.warmup=1",
    "run.log_every=100",
    "run.eval_every=0",
    "run.eval_batches=1",
    "run.checkpoint_every=0",
    "run.sample=0",
    f"run.steps={STEPS}",
    "run.threads=1",
)


def measured(planner: str) -> tuple[float, float]:
    """Seconds per step, and the most by which a worker's computing took longer than its device's."""
    with tempfile.TemporaryDirectory() as runs:
        sets = [word for setting in (*SETTINGS, f'plan={{name="{planner}"}}') for word in ("--set", setting)]
        argv = [sys.executable, "-m", "shoal", "train", str(JOB), "--world", "lab", "--cluster", str(CLUSTER)]
        done = subprocess.run([*argv, "--json", "--runs", runs, *sets], check=False, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stderr)
        (folder,) = Path(runs).glob("*/1/events")
        logs = last_session({path.stem: read_events(path) for path in folder.glob("*.jsonl")})
    ends = [[event.at for event in events if event.kind == "step"] for events in logs.values()]
    debts = [e.fields["debt_s"] / e.fields["asked_s"] for es in logs.values() for e in es if e.kind == "pace"]
    return statistics.mean((at[-1] - at[WARMUP - 1]) / (len(at) - WARMUP) for at in ends), max(debts, default=0.0)


def predicted(planner: str) -> tuple[float, str]:
    """Seconds per step in virtual time, and each route's samples and devices."""
    job, cluster = jobs.load(JOB, [*SETTINGS, f'plan={{name="{planner}"}}']), clusters.load(CLUSTER)
    plan = planning.plan(job, cluster, judge=judge)
    assert plan.prediction is not None
    routes = (f"{r.share}: {' '.join(dict.fromkeys(s.device for s in r.segments))}" for r in plan.routes)
    return plan.prediction.step_s, " | ".join(routes)


def main(arguments: Sequence[str]) -> int:
    quick = "--quick" in arguments
    planners = [name for name in arguments if name != "--quick"] or ["megatron", "hexiscale", "zorse"]
    found: dict[str, list[tuple[float, float]]] = {planner: [] for planner in planners}
    for _ in range(1 if quick else ROUNDS):
        for planner in planners:
            found[planner].append(measured(planner))
    steps = {planner: statistics.median(step for step, _ in rounds) for planner, rounds in found.items()}
    expected = {planner: predicted(planner) for planner in planners}
    base = planners[0]
    for planner, step in steps.items():
        simulated, routes = expected[planner]
        debt = max(debt for _, debt in found[planner])
        print(f"{planner:10} {step:.3f} s, simulated {simulated:.3f} s ({simulated / step - 1:+.1%})", end="")
        print(f", {steps[base] / step:.2f} x {base}, simulated {expected[base][0] / simulated:.2f} x", end="")
        print(f"; pace debt {debt:.1%}; {routes}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
