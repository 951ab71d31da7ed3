"""Checks the worth that ``mixing.policy = "fastest"`` predicts, with real losses and simulated times.

    python benchmarks/claims/miniature_sites.py        about forty minutes of one core

A GPT of 0.13 M parameters stands in for that of `fastest_plans.py`, on six sites of two RTX 4090s. One device takes the
same 1.74 s for a step, and all bandwidths are scaled by the ratio of the models. It learns Python source for 1,024
steps, at one machine's best learning rate. Its samples and its seed are not those with which the prices were measured.

Shoal chooses twice: for devices with ample memory, and for devices that hold the model but not the state of streamed
deltas, so that a replica needs two. A run's *cost* is as in `loss_costs.py`.
"""

from __future__ import annotations

import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from fastest_plans import AUTO, FASTEST, one_device, planned, six_sites
from loss_costs import Miniature, Runs
from rows import Row, at_once, job_of, run

from shoal import cluster as clusters
from shoal.core import loading

GPT = Row(mixing="", workers=1).having("model.args={layers=2, width=64, heads=4, tied=false}", "data.sequence=8")
ALONE = Miniature(row=GPT.having("run.seed=5"), batch=64, rates=(0.0015, 0.003, 0.006))
STEPS = 1024
SMALL_MICRO_BATCHES = ("batch.micro=2", "run.eval_batches=1024")
"""As the large job has them, and with the held-out samples of `ALONE`."""
LARGE_PARAMETERS = 303.6e6
LARGE_STEP_S = 1.74
MEMORY = {"replicas": 100.0, "replicas of pipelines": 1.5}
"""In multiples of the weights, their gradients and the optimizer's state."""
STATE_BYTES = 16
TOLERANCE = 0.25


def on_sites(row: Row, memory: float) -> Row:
    parameters = sum(parameter.numel() for parameter in loading.load(job_of(row)).model.parameters())
    scale = parameters / LARGE_PARAMETERS
    probe = one_device(row, clusters.parse(six_sites(scale=scale, speed="1 MFLOP/s")))
    assert probe is not None
    speed = f"{probe.step_s / LARGE_STEP_S:.3f} MFLOP/s"
    return replace(
        row, cluster=six_sites(scale=scale, speed=speed, memory=f"{memory * STATE_BYTES * parameters:.0f} B")
    )


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        baseline = Runs(Path(folder)).baseline(ALONE, STEPS)
    job = ALONE.job(STEPS, baseline.rate).having(*SMALL_MICRO_BATCHES, 'memory.name="resident"')
    rows = {
        name: on_sites(job, memory).having(AUTO, "plan.recompute=false", FASTEST) for name, memory in MEMORY.items()
    }
    errors = []
    for (name, row), result in zip(rows.items(), at_once(run, rows.values()), strict=True):
        cluster = clusters.parse(row.cluster)
        alone = one_device(row.having("mixing={}"), cluster)
        assert alone is not None
        chosen = planned(row, cluster)
        cost = row.steps / baseline.steps_to(result.loss)
        worth = alone.step_s / result.steady_s / cost
        predicted = alone.step_s / chosen.cost_s
        errors.append(abs(predicted / worth - 1))
        print(f"{name}: {chosen.replicas} on {chosen.devices} devices; {chosen.method}")
        print(f"  predicted: a step of {chosen.step_s:.3f} s, a cost of {chosen.steps:.2f}, a worth of {predicted:.2f}")
        print(f"  run: a step of {result.steady_s:.3f} s, a cost of {cost:.2f}, a worth of {worth:.2f}")
        print(f"  loss: {result.loss:.3f}, and {baseline.losses[row.steps]:.3f} alone", flush=True)
    if max(errors) > TOLERANCE:
        sys.exit(f"a prediction is off by {max(errors):.0%}")


if __name__ == "__main__":
    main()
