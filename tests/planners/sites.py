"""A small job, and clusters of several sites, for the tests of ``auto``."""

from __future__ import annotations

from pathlib import Path

JOB = """
cluster = "cluster.toml"
model.args = { layers = 2, width = 32, heads = 2, tied = false }
data = { source = "files", files = ["text.txt"], sequence = 8, held_out = 0.2 }
batch = { size = 16, micro = 2 }
optimizer.lr = 0.003
plan.name = "auto"
run = { steps = 400, threads = 1, eval_batches = 2, sample = 0 }
"""
STATE_BYTES = 680_000
"""About those of its weights, their gradients and Adam's moments."""


def site(number: int, *, count: int = 2, mflops: float = 20, memory: float = 1e9, within: str = "1 Gbps") -> str:
    return f"""
    [[island]]
    name = "site-{number}"
    latency = "0.3 ms"
    bandwidth = "{within}"
    [[device]]
    name = "s{number}"
    island = "site-{number}"
    count = {count}
    speed = "{mflops} MFLOP/s"
    memory = "{memory:.0f} B"
    memory_bandwidth = "1 GB/s"
    """


def cluster_text(*sites: str, between: str = "50 kbps") -> str:
    return f'defaults.between_islands = {{ latency = "15 ms", bandwidth = "{between}" }}\n' + "".join(sites)


def write_job(folder: Path, cluster: str) -> Path:
    (folder / "text.txt").write_text("".join(f"{n * n % 97} fish swim in a shoal of {n % 13}\n" for n in range(400)))
    (folder / "cluster.toml").write_text(cluster)
    (folder / "job.toml").write_text(JOB)
    return folder / "job.toml"
