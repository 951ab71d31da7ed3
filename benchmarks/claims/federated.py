"""FedAvg and FedAdam on clients whose data differ, and what secure aggregation and noise change.

    python benchmarks/claims/federated.py    # half a minute of CPU time; needs scikit-learn

Ten simulated clients train an MLP on handwritten digits by SGD. As in the FedAvg paper, the images are sorted by label
and each client gets two shards, so most see two or three digits. Five are sampled in each round. The baseline, FedSGD,
takes one step per round with ten times the batch. Of the learning rates 0.1, 0.3 and 1.0, both do best with 0.3.

Results: a loss of 1.0 takes FedSGD 20 rounds, FedAvg 6 and untuned FedAdam 9. DP-FedAvg stays at about 1.5 even at ε =
128; its paper has thousands of clients.
"""

from __future__ import annotations

import math
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.world import World
from shoal.data import Corpus
from shoal.job import recipes
from shoal.planners import planning
from shoal.runtime.worker import Report, work
from shoal.simulation.virtual.simulation import Simulation

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[1] / "examples"
CLIENTS, ROUNDS, TARGET = 10, 15, 1.0
SETTINGS = (
    f'folder="{HERE}"',
    'model={factory="federated:mlp", loss="shoal.models.losses:classification"}',
    'schedule={name="constant", warmup=0}',
    "batch={size=100, micro=100}",
    "run={log_every=1000, eval_batches=4, sample=0, threads=1}",
)
ROWS = {
    "FedSGD": ("fedavg", 0.3, ("mixing.period=1", "batch.size=1000"), 40),
    "FedAvg": ("fedavg", 0.3, (), ROUNDS),
    "FedAdam": ("fedavg", 0.3, ("mixing.server=adam",), ROUNDS),
    "DP-FedAvg, secure": (
        "fedavg",
        0.3,
        ("mixing.secure=true", "mixing.min_clients=5", "mixing.privacy={clip=1.0, noise=0.3, epsilon=1000}"),
        ROUNDS,
    ),
}
"""Name → recipe, learning rate, further settings and rounds."""


def _digits() -> Any:
    sys.path.insert(0, str(EXAMPLES / "models"))
    import digits  # pyright: ignore[reportMissingImports]

    return digits


def mlp() -> torch.nn.Module:
    return _digits().mlp(layers=1)


def corpus(client: int = 0) -> Corpus:
    """The training images of one client, and all held-out ones."""
    whole = _digits().corpus()
    shards = whole.train.labels.argsort(stable=True).tensor_split(2 * CLIENTS)
    order = torch.randperm(2 * CLIENTS, generator=torch.Generator().manual_seed(0))
    mine = torch.cat([shards[k] for k in order[2 * client : 2 * client + 2]])
    whole.train, whole.digest = _digits().Images(*whole.train.batch(mine)), lambda: "shards of the digits"
    return whole


def run(recipe: str, rate: float, settings: tuple[str, ...], rounds: int) -> tuple[list[float], float]:
    """The held-out loss after each round, and the largest ε."""
    chosen = (*SETTINGS, f'optimizer={{name="sgd", lr={rate}}}', *recipes.load(recipe).overrides, "mixing.clients=5")

    def job_of(client: int, *more: str) -> jobs.Job:
        data = f'data={{source="federated:corpus", args={{client={client}}}}}'
        return jobs.load(EXAMPLES / "digits" / "job.toml", (*chosen, *settings, data, *more))

    period = job_of(0).mixing.extra["period"]
    length, reports = (f"run.steps={rounds * period}", f"run.eval_every={period}"), list[Report]()
    cluster = clusters.local(CLIENTS)
    plan = planning.plan(job_of(0, *length), cluster)

    async def client(world: World) -> None:
        await work(world, job_of(world.peers.index(world.me), *length), plan, tell=reports.append)

    Simulation(cluster, threads=1).run(client)
    losses = [report.fields["loss"] for report in reports if report.kind == "eval"]
    return losses, max((report.fields["epsilon"] for report in reports if report.kind == "privacy"), default=math.inf)


def main() -> None:
    print(f"{'simulated':20}{f'rounds to {TARGET}':>15}{f'loss in rounds {ROUNDS - 4}-{ROUNDS}':>24}{'ε':>8}")
    for name, row in ROWS.items():
        losses, epsilon = run(*row)
        rounds = next((str(n) for n, loss in enumerate(losses, 1) if loss <= TARGET), f"> {len(losses)}")
        print(f"{name:20}{rounds:>15}{fmean(losses[ROUNDS - 5 : ROUNDS]):24.3f}{epsilon:8.0f}", flush=True)


if __name__ == "__main__":
    main()
