"""What federated training costs beside its local steps, in CPU time.

    python benchmarks/federated_costs.py secure            # half a minute; downloads SmolLM2-135M-Instruct
    python benchmarks/federated_costs.py clients 10 100    # seconds; 1000 takes a quarter of a minute

*secure*: three members sum an update of the default LoRA adapter with SecAgg+, against the forward and
backward passes of one round. All three members' work is counted on both sides. *clients*: a simulation that samples ten
clients in each round, for each number of clients in a process of its own.

Results: SecAgg+ adds 0.2 % to a round. Two rounds with 1,000 tiny clients take 14 s and 330 MB.
"""

from __future__ import annotations

import resource
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import torch

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.core.privacy.secure_sum import from_integers, secure_sum, to_integers
from shoal.core.world import Tag, World
from shoal.mixing.federated import Options
from shoal.planners import planning
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.simulation import Simulation

MEMBERS, SAMPLES, TOKENS, SAMPLED = 3, 1, 128, 10
LORA = f"""
model = {{ pretrained = "HuggingFaceTB/SmolLM2-135M-Instruct", adapt.name = "lora" }}
data = {{ source = "files", files = ["text.txt"], sequence = {TOKENS} }}
run.precision = "float32"
"""
TINY = f"""
model.args = {{ layers = 1, width = 16, heads = 2 }}
data = {{ source = "files", files = ["text.txt"], sequence = 16 }}
mixing = {{ name = "federated", period = 5, clients = {SAMPLED} }}
run = {{ steps = 10, sample = 0, threads = 1, eval_batches = 1, log_every = 10 }}
"""


def job_of(text: str, folder: str, *settings: str) -> jobs.Job:
    Path(folder, "text.txt").write_text("".join(f"{n * n % 97} fish swim in a shoal of {n}.\n" for n in range(3000)))
    Path(folder, "job.toml").write_text(text)
    return jobs.load(Path(folder, "job.toml"), settings)


def cpu_seconds(work: Callable[[], object], repeats: int = 1) -> float:
    found = []
    for _ in range(repeats):
        began = time.process_time()
        work()
        found.append(time.process_time() - began)
    return min(found)


def secure() -> None:
    with tempfile.TemporaryDirectory() as folder:
        loaded = loading.load(job_of(LORA, folder))
        batch = loaded.corpus.train.batch(range(SAMPLES))
        step_s = cpu_seconds(lambda: torch.autograd.backward(loaded.loss(loaded.model, batch)[0]), 3)
    update = torch.cat([p.grad.flatten() for p in loaded.model.parameters() if p.grad is not None]) * 1e-4

    async def summed(world: World) -> None:
        vector, peers = to_integers(update, 8.0, 1 / MEMBERS), world.peers
        settings = {"numel": update.numel(), "server": peers[0], "clients": peers, "within": 600.0}
        if found := await secure_sum(world, Tag("sum"), vector, **settings):
            assert torch.allclose(from_integers(found[0], 8.0).float(), update, atol=1e-7)

    sum_s = cpu_seconds(lambda: Simulation(clusters.local(MEMBERS)).run(summed), 2)
    period = Options().period
    print(f"{update.numel():,} values, {MEMBERS} members: a secure sum takes {sum_s:.2f} s")
    print(f"{period} steps of {SAMPLES * TOKENS} tokens at each member take {MEMBERS * period * step_s:.1f} s")
    print(f"secure aggregation adds {sum_s / (MEMBERS * period * step_s):.1%}")


def simulated(clients: int) -> tuple[float, float]:
    """CPU seconds, and the growth of the peak memory in MB, after a run that loads all libraries."""
    with tempfile.TemporaryDirectory() as folder:
        for count in (1, clients):
            job, cluster = job_of(TINY, folder, f"batch={{size={2 * count}, micro=2}}"), clusters.local(count)
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            seconds = cpu_seconds(lambda j=job, c=cluster: rehearse(j, c, planning.plan(j, c)).or_raise())
        return seconds, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1e3


def main() -> None:
    torch.set_num_threads(1)
    if sys.argv[1:2] == ["secure"]:
        secure()
        return
    for clients in map(int, sys.argv[2:]):
        with ProcessPoolExecutor(1, get_context("fork")) as pool:
            seconds, megabytes = pool.submit(simulated, clients).result()
        print(f"{SAMPLED} of {clients:5} clients, two rounds: {seconds:6.1f} s, {megabytes:6.0f} MB", flush=True)


if __name__ == "__main__":
    main()
