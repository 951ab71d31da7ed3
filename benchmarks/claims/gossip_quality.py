"""Does gossip learn as well as all-reduce? Held-out loss of the default job, five paired seeds.

    python benchmarks/claims/gossip_quality.py              # an hour or more on two cores
    python benchmarks/claims/gossip_quality.py --steps 100  # shorter runs: ten minutes

`examples/first-light/job.toml` (a GPT of a million parameters, four workers, the standard library's source), trained
numerically in virtual time. Each way is tuned with the same budget, three learning rates with three pairs of betas in
runs of a quarter of the length on a seed of its own, then run on five seeds that share model, order of samples and
held-out text. Shown are the relative differences to all-reduce of the same seed, their mean and its 95 % interval
(Student's t). The loss of a run is that of its workers' mean model.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import product
from multiprocessing import get_context
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

FOLDER = Path(__file__).parent.parent.parent / "examples" / "first-light"
TUNING_SEED, SEEDS = 100, range(5)
T_975 = 2.776
"""Student's t of four degrees of freedom."""

Betas = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Way:
    mixing: str
    optimizer: str
    rates: tuple[float, ...]
    betas: tuple[Betas, ...]


GOSSIP = 'name="gossip", topology="alternating-exponential-ring", bucket="1 MiB"'
USUAL = ((0.9, 0.95), (0.9, 0.99), (0.95, 0.99))
IN_WINDOWS = ((0.9, 0.95), (0.7, 0.95), (0.7, 0.8))
"""AccumAdamW counts windows of four steps: 0.7 and 0.8 of it remember about as long as 0.9 and 0.95 of AdamW."""
WAYS = {
    "all-reduce, AdamW": Way('name="all-reduce"', 'name="adamw"', (0.75e-3, 1.5e-3, 3e-3), USUAL),
    "gossip, AdamW": Way(GOSSIP, 'name="adamw"', (1.5e-3, 3e-3, 6e-3), USUAL),
    "gossip, AccumAdamW": Way(GOSSIP, 'name="accum-adamw", window=4', (0.75e-3, 1.5e-3, 3e-3), IN_WINDOWS),
}


@dataclass(frozen=True, slots=True)
class Run:
    way: str
    rate: float
    betas: Betas
    seed: int
    steps: int

    def __str__(self) -> str:
        return f"seed {self.seed:<3}  {self.way:20}  lr {self.rate:g}, betas {self.betas}"

    def loss(self) -> float:
        """Held out, after the last step."""
        way, steps = WAYS[self.way], self.steps
        settings = (
            f"run.steps={steps}",
            f"run.seed={self.seed}",
            f"mixing={{{way.mixing}}}",
            f"optimizer={{{way.optimizer}, lr={self.rate}, betas={list(self.betas)}, weight_decay=0.1, clip=1.0}}",
            f"schedule.warmup={steps // 14}",
            "run.eval_every=0",
            "run.eval_batches=64",
            "run.log_every=1000",
            "run.checkpoint_every=0",
            "run.sample=0",
            "run.threads=1",
        )
        job, cluster = jobs.load(FOLDER / "job.toml", settings), clusters.load(FOLDER / "cluster.toml")
        done = rehearse(job, cluster, planning.plan(job, cluster)).or_raise()
        found = done.outcomes[cluster.peers[0]].eval_loss
        assert found is not None
        return found


def losses(runs: Sequence[Run]) -> dict[Run, float]:
    """As many runs at once as there are cores; each is printed when its turn has come."""
    found: dict[Run, float] = {}
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        for run, loss in zip(runs, pool.map(Run.loss, runs), strict=True):
            found[run] = loss
            print(f"{run}: {loss:.4f}", flush=True)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--steps", type=int, default=700)
    steps = parser.parse_args().steps
    began = time.monotonic()
    tuning = losses(
        [
            Run(name, rate, betas, TUNING_SEED, steps // 4)
            for name, way in WAYS.items()
            for rate, betas in product(way.rates, way.betas)
        ]
    )
    best = {name: min((run for run in tuning if run.way == name), key=lambda run: tuning[run]) for name in WAYS}
    found = losses([replace(best[name], seed=seed, steps=steps) for seed in SEEDS for name in WAYS])
    of = {name: [loss for run, loss in found.items() if run.way == name] for name in WAYS}
    base, *others = WAYS
    for name in others:
        apart = [a / b - 1 for a, b in zip(of[name], of[base], strict=True)]
        half = T_975 * statistics.stdev(apart) / math.sqrt(len(apart))
        middle = statistics.mean(apart)
        each = " ".join(f"{x:+.2%}" for x in apart)
        print(f"{name} to {base}: {middle:+.2%} [{middle - half:+.2%}, {middle + half:+.2%}]  ({each})")
    print(f"{steps} steps, {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
