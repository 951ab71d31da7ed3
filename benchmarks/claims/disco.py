"""DisCo, and dPRO's fusion of gradients: is a step shorter with the blocks that are found, by as much as predicted?

    python benchmarks/claims/disco.py              # two jobs in the lab, three runs of each kind: about twelve minutes
    python benchmarks/claims/disco.py --quick      # one run of each: about five
    python benchmarks/claims/disco.py --predict    # in virtual time alone: a minute

Each job has three kinds of blocks: of the usual size, of the single size with which a step is predicted to be shortest,
and those of ``mixing.bucket = "auto"``. Devices are slow, so that all workers leave this machine's cores mostly idle; a
run whose pace debt is 2 % or more is void and says so.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from step_times import VOID, read, shoal

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict import settle, step_time
from shoal.analysis.predict.buckets import USUAL, with_bucket
from shoal.planners import planning

STEPS, ROUNDS = 14, 3
EVEN = [2**k for k in range(14, 25)]
JOB = Path(__file__).parent.parent.parent / "examples" / "first-light" / "job.toml"
TWO_REGIONS = """
island = [{ name = "A" }, { name = "B" }]
defaults.within_island = { latency = "1 ms", bandwidth = "500 Mbps" }
defaults.between_islands = { latency = "20 ms", bandwidth = "100 Mbps" }
device = [{ name = "a", island = "A", count = 2, speed = "0.5 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1 GB/s" },
 { name = "b", island = "B", count = 2, speed = "0.5 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1 GB/s" }]
"""
THREE_HOMES = """
island = [{ name = "A" }, { name = "B" }, { name = "C" }]
defaults.between_islands = { latency = "5 ms", bandwidth = "200 Mbps" }
device = [{ name = "a", island = "A", speed = "1 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1 GB/s" },
 { name = "b", island = "B", speed = "1 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1 GB/s" },
 { name = "c", island = "C", speed = "0.8 GFLOP/s", memory = "1 GiB", memory_bandwidth = "1 GB/s" }]
"""
CASES: Mapping[str, tuple[str, list[str]]] = {
    "two regions, 0.8 M, ring": (
        TWO_REGIONS.replace("\n {", " {"),
        ["model.args={layers=4, width=128, heads=4}", "batch.size=16", 'mixing={name="all-reduce"}'],
    ),
    "three homes, 3.3 M, direct": (
        THREE_HOMES.replace("\n {", " {"),
        ["model.args={layers=4, width=256, heads=4}", "batch.size=12", 'mixing={name="direct-all-reduce"}'],
    ),
}
SETTINGS = [
    "data.sequence=16",
    "schedule.warmup=1",
    "run.log_every=100",
    "run.eval_every=0",
    "run.eval_batches=1",
    "run.checkpoint_every=0",
    "run.sample=0",
    "run.threads=1",
]
Bucket = int | list[int]


def predicted(case: str) -> dict[str, tuple[Bucket, float]]:
    """Kind → its blocks, and seconds of a step by rehearsal."""
    text, settings = CASES[case]
    cluster, job = clusters.parse(text), jobs.load(JOB, [*SETTINGS, *settings])

    def step_s(bucket: Bucket) -> float:
        there = with_bucket(job, bucket)
        return step_time(there, cluster, planning.plan(there, cluster), "rehearsal").step_s

    found = settle(job.model_copy(update={"mixing": job.mixing.model_copy(update={"bucket": "auto"})}), cluster)
    steps = {size: step_s(size) for size in EVEN}
    even = min(EVEN, key=lambda size: (round(steps[size], 4), -size))
    return {
        "usual": (USUAL, steps[USUAL]),
        f"{even >> 10} KiB": (even, steps[even]),
        "auto": (found.mixing.bucket_bytes, step_s(found.mixing.bucket_bytes)),
    }


def measured(case: str, bucket: Bucket) -> float | None:
    """Seconds of a step in the lab; None if the machine was too busy."""
    text, settings = CASES[case]
    sizes = f"{bucket} B" if isinstance(bucket, int) else [f"{size} B" for size in bucket]
    with tempfile.TemporaryDirectory() as name:
        file, runs = Path(name) / "cluster.toml", Path(name) / "runs"
        file.write_text(text, encoding="utf-8")
        sets = [word for s in [*SETTINGS, *settings, f"mixing.bucket={sizes!r}"] for word in ("--set", s)]
        shoal(
            "train",
            "--world",
            "lab",
            str(JOB),
            "--cluster",
            str(file),
            "--steps",
            f"{STEPS}",
            "--runs",
            f"{runs}",
            *sets,
        )
        ran = read(next(runs.glob("*/*")))
    print(f"  {ran.step_s:.3f} s, pace debt {ran.debt:.1%}", flush=True)
    return ran.step_s if ran.debt < VOID else None


def main(arguments: Sequence[str]) -> None:
    for case in CASES:
        kinds = predicted(case)
        times: dict[str, list[float]] = {kind: [] for kind in kinds}
        if "--predict" not in arguments:
            for _ in range(1 if "--quick" in arguments else ROUNDS):  # in turn
                for kind, (bucket, _) in kinds.items():
                    if (step_s := measured(case, bucket)) is not None:
                        times[kind].append(step_s)
        print(case)
        for kind, (bucket, step_s) in kinds.items():
            seen = f"{statistics.median(times[kind]):.3f} s {sorted(times[kind])}" if times[kind] else "–"
            print(f"  {kind:10} predicted {step_s:.3f} s  measured {seen}  {bucket}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
