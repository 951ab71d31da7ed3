"""DropCompute's claim: with workers whose computing times vary, leaving out late micro-batches saves time per sample.

    python benchmarks/claims/drop_compute.py

For 8 and 64 workers with 12 micro-batches each: seconds per step without a threshold and with the one that "auto" takes
after its 55 steps, in virtual time (only time is simulated, nothing is computed), beside the formula's speed-up at that
threshold. Then a small GPT on 4 workers, numerically: the loss after as many steps, with and without. About 3 minutes.

With micro-batch times of mean μ and deviation σ, N workers and M micro-batches, a step of all waits for the slowest:

    E[T] = M μ + sqrt(M) σ [(1 - γ) Φ⁻¹(1 - 1/N) + γ Φ⁻¹(1 - 1/(eN))]
    E[completed(τ)] = sum over m = 1..M of Φ((τ - m μ) / (sqrt(m) σ))
    speed-up(τ) = E[completed(τ)] / M · (E[T] + T_c) / (min(τ, E[T]) + T_c)

where T_c is the communication of a step that computing does not hide.
"""

from __future__ import annotations

import math
import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import NormalDist

import torch

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.planners import planning
from shoal.runtime.hooks.drop_compute import select_threshold
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse

JOB = Path(__file__).parent.parent.parent / "examples" / "first-light" / "job.toml"
MEAN, DEVIATION, MICRO, COMMUNICATION = 0.45, 0.15, 12, 0.3
"""Of a micro-batch and of a step's communication, in seconds: the paper's kind of setting."""
STEPS = 400
_GAMMA, _NORMAL = 0.5772156649015329, NormalDist()


def expected_step(mean: float, deviation: float, micro_batches: int, workers: int) -> float:
    """E[T]: seconds in which the slowest of `workers` has computed all its micro-batches."""
    if workers == 1:
        return micro_batches * mean
    low, high = (_NORMAL.inv_cdf(1 - 1 / (workers * scale)) for scale in (1.0, math.e))
    return micro_batches * mean + math.sqrt(micro_batches) * deviation * ((1 - _GAMMA) * low + _GAMMA * high)


def expected_completed(threshold: float, mean: float, deviation: float, micro_batches: int) -> float:
    """E[completed(τ)]: micro-batches that end within `threshold`."""
    return sum(
        _NORMAL.cdf((threshold - m * mean) / (math.sqrt(m) * deviation)) if deviation else float(threshold >= m * mean)
        for m in range(1, micro_batches + 1)
    )


def speed_up(
    threshold: float, mean: float, deviation: float, micro_batches: int, workers: int, communication: float
) -> float:
    """Samples per second with the threshold, over those without."""
    whole = expected_step(mean, deviation, micro_batches, workers)
    kept = expected_completed(threshold, mean, deviation, micro_batches) / micro_batches
    return kept * (whole + communication) / (min(threshold, whole) + communication)


def step_seconds(workers: int, steps: int, threshold: float, dice: random.Random) -> tuple[float, float]:
    """(seconds per step, share of micro-batches computed) of workers with normal computing times."""
    seconds, done = 0.0, 0
    for _ in range(steps):
        slowest = 0.0
        for _ in range(workers):
            at = 0.0
            for _ in range(MICRO):
                if at > threshold:
                    break
                at += max(0.01, dice.gauss(MEAN, DEVIATION))
                done += 1
            slowest = max(slowest, at)
        seconds += slowest + COMMUNICATION
    return seconds / steps, done / (steps * workers * MICRO)


def chosen(workers: int, dice: random.Random) -> float:
    """What "auto" chooses from 50 measured steps."""
    measured = [
        [[max(0.01, dice.gauss(MEAN, DEVIATION)) for _ in range(MICRO)] for _ in range(50)] for _ in range(workers)
    ]
    return select_threshold(torch.tensor(measured, dtype=torch.float64), COMMUNICATION)


def losses(overrides: Sequence[str]) -> tuple[float, float]:
    """(held-out loss, seconds per step) of a small GPT on four workers with exponential jitter."""
    settings = [
        "model.args={layers=2, width=64, heads=4}", "batch={size=64, micro=2}", "run.steps=200", "run.sample=0",
        "run.eval_every=0", "run.checkpoint_every=0", "run.threads=1", 'mixing={name="all-reduce"}',
        'simulate={jitter="exponential", spread=0.8}', *overrides,
    ]  # fmt: skip
    job = jobs.load(JOB, settings)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "cluster.toml"
        file.write_text(
            '[[island]]\nname = "A"\n[defaults.within_island]\nlatency = "0.1 ms"\nbandwidth = "10 Gbps"\n[[device]]\n'
            'name = "w"\nisland = "A"\ncount = 4\nspeed = "5 GFLOP/s"\nmemory = "2 GiB"\nmemory_bandwidth = "10 GB/s"\n'
        )
        cluster = clusters.load(file)
    said: list[Report] = []
    rehearse(job, cluster, planning.plan(job, cluster), tell=said.append).or_raise()
    at = {r.fields["step"]: r.fields["seconds"] for r in said if r.kind == "step"}
    loss = next(r.fields["loss"] for r in reversed(said) if r.kind == "eval")
    return loss, (at[200] - at[60]) / 140


def main() -> None:
    print("workers  threshold  s/step without  s/step with  computed  speed-up per sample  formula")
    for workers in (8, 64):
        dice = random.Random(workers)
        threshold = chosen(workers, dice)
        whole, _ = step_seconds(workers, STEPS, float("inf"), dice)
        limited, share = step_seconds(workers, STEPS, threshold, dice)
        formula = speed_up(threshold, MEAN, DEVIATION, MICRO, workers, COMMUNICATION)
        expected = expected_step(MEAN, DEVIATION, MICRO, workers) + COMMUNICATION
        print(
            f"{workers:7}  {threshold:7.2f} s  {whole:8.3f} ({expected:.3f})  {limited:11.3f}  {100 * share:6.1f} %  "
            f"{share * whole / limited:19.3f}  {formula:7.3f}",
            flush=True,
        )
    for name, overrides in (("without", []), ("auto", ['batch.drop_after="auto"'])):
        loss, seconds = losses(overrides)
        print(
            f"GPT, 4 workers, 8 micro-batches each, {name}: held-out {loss:.4f}, {seconds:.4f} s a step (simulated)",
            flush=True,
        )


if __name__ == "__main__":
    main()
