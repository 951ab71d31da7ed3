"""OmniLearn's claim: where machines are slower than planned, adapted shares save time, and lose nothing.

    python benchmarks/claims/unequal_workers.py

A small GPT on four workers of which the last is 2, 4 and 8 times slower than its cluster file says, all-reduce over a
fast network, numerically in virtual time: seconds per step with the plan's shares and with adapted ones, and the losses
after as many steps. Times are simulated. About two minutes.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.planners import planning
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse

JOB = Path(__file__).parent.parent.parent / "examples" / "first-light" / "job.toml"
CLUSTER = """
[[island]]
name = "A"
[defaults.within_island]
latency = "0.1 ms"
bandwidth = "10 Gbps"
[[device]]
name = "w"
island = "A"
count = 4
speed = "5 GFLOP/s"
memory = "2 GiB"
memory_bandwidth = "10 GB/s"
"""
STEPS = 100


def row(slowdown: int, every: int) -> tuple[float, float]:
    """(seconds per step over the last half, held-out loss)."""
    settings = [
        "model.args={layers=2, width=64, heads=4}", f"batch={{size=64, micro=2, adapt_every={every}}}",
        f"run.steps={STEPS}", "run.sample=0", "run.eval_every=0", "run.checkpoint_every=0", "run.threads=1",
        'mixing={name="all-reduce"}', f'simulate={{straggler="w-3", slowdown={slowdown}}}',
    ]  # fmt: skip
    job = jobs.load(JOB, settings)
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "cluster.toml"
        file.write_text(CLUSTER, encoding="utf-8")
        cluster = clusters.load(file)
    said: list[Report] = []
    rehearse(job, cluster, planning.plan(job, cluster), tell=said.append).or_raise()
    at = {r.fields["step"]: r.fields["seconds"] for r in said if r.kind == "step"}
    loss = next(r.fields["loss"] for r in reversed(said) if r.kind == "eval")
    return (at[STEPS] - at[STEPS // 2]) / (STEPS - STEPS // 2), loss


def main() -> None:
    print("slower by  s/step fixed  s/step adapted  ratio  loss fixed  loss adapted")
    for slowdown in (2, 4, 8):
        (fixed, loss), (adapted, other) = (row(slowdown, every) for every in (0, 10))
        print(
            f"{slowdown:9}  {fixed:12.4f}  {adapted:14.4f}  {adapted / fixed:5.2f}  {loss:10.4f}  {other:12.4f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
