"""Time to a target loss as members join an elastic run: simulated time, real losses, the defaults of `shoal host`.

    python benchmarks/time_to_loss.py small                  # a GPT of 115,008 parameters; three minutes
    python benchmarks/time_to_loss.py lora records.jsonl     # distilgpt2 with LoRA; three minutes
    python benchmarks/time_to_loss.py slow                   # one member ten times slower; timing only

The target is one machine's held-out loss after its last step. Times include evaluations, and are interpolated linearly
between two of them. All links have 20 ms one way and 50 Mbit/s.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal.job.job import from_source
from shoal.planners import planning
from shoal.preparation.defaults import open_defaults
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.speed import Seconds
from shoal.utils.files import Source

CLUSTER = """
defaults.within_island = {{ latency = "20 ms", bandwidth = "50 Mbps" }}
device = [{{ name = "pc", count = {count}, speed = "{gflops} GFLOP/s", memory = "4 GB" }}]
"""
SMALL = {
    "model": {"args": {"layers": 2, "width": 64, "heads": 4}},
    "data": {"source": "stdlib", "sequence": 32},
    "batch": {"size": 32, "micro": 8},
    "optimizer": {"lr": 3e-3},
    "schedule": {"name": "constant", "warmup": 20},
    "run": {"eval_every": 50, "eval_batches": 32},
}
LORA = {
    "model": {"pretrained": "distilbert/distilgpt2", "adapt": {"name": "lora", "rank": 8}},
    "batch": {"size": 8, "micro": 2},
    "optimizer": {"lr": 1e-3},
    "schedule": {"name": "constant", "warmup": 2},
    "run": {"eval_every": 4, "eval_batches": 4},
}
Curve = list[tuple[float, float]]
"""Seconds and held-out loss of each evaluation."""


def simulate(
    tables: Mapping[str, Any], count: int, gflops: float, steps: int, *, timing: bool = False, **more: Any
) -> tuple[float, Curve]:
    """Seconds of the whole run, and its evaluations."""
    run = {**tables["run"], "steps": steps, "log_every": steps, "threads": 1, "sample": 0}
    job = open_defaults(from_source(Source(raw={**tables, "run": run})))
    cluster, losses = clusters.parse(CLUSTER.format(count=count, gflops=gflops)), list[float]()

    def tell(report: Report) -> None:
        if report.kind == "eval":
            losses.append(report.fields["loss"])
        elif report.kind == "note":
            print(f"  step {report.fields['step']}: {report.fields['text']}")

    done = rehearse(job, cluster, planning.plan(job, cluster), open=True, timing=timing, tell=tell, **more).or_raise()
    waits = [span for span in done.traces[cluster.peers[0]].spans if span.name == "evaluate"]
    each = len(waits) // max(1, len(losses))
    return done.seconds, [(waits[(k + 1) * each - 1].stop, loss) for k, loss in enumerate(losses)]


def reached(curve: Curve, target: float) -> float | None:
    for (before_s, before), (after_s, after) in pairwise(curve):
        if after <= target < before:
            return before_s + (after_s - before_s) * (before - target) / (before - after)
    return None


def sooner(tables: Mapping[str, Any], gflops: float, steps: int) -> None:
    one = simulate(tables, 1, gflops, steps)[1]
    four = simulate(tables, 4, gflops, steps * 5 // 4)[1]
    for name, curve in (("one machine", one), ("four members", four)):
        print(f"{name:13}", "  ".join(f"{seconds:.1f} s: {loss:.4f}" for seconds, loss in curve))
    (alone_s, target), together_s = one[-1], reached(four, one[-1][1])
    result = "not reached" if together_s is None else f"{together_s:.2f} s, {alone_s / together_s:.2f} times sooner"
    print(f"to {target:.4f}: one machine {alone_s:.2f} s, four members {result}")


def slowed(since_s: float) -> Callable[[Seconds], Seconds]:
    return lambda seconds: lambda work, start: seconds(work, start) * (10 if start >= since_s else 1)


def slow(counts: Sequence[int] = (2, 4), steps: int = 500) -> None:
    for count in counts:
        without = simulate(SMALL, count - 1, 3, steps, timing=True)[0]
        for since_s in (0.0, 1.0):
            seconds = simulate(SMALL, count, 3, steps, timing=True, paces={"pc-1": slowed(since_s)})[0]
            print(
                f"{count} members, one slow from {since_s:g} s: {seconds / without:.3f} of {without:.1f} s without it"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", nargs="?", default="small", choices=["small", "lora", "slow"])
    parser.add_argument("records", type=Path, nargs="?", help='records with a field "answer", for lora')
    chosen = parser.parse_args()
    if chosen.case == "slow":
        slow()
    elif chosen.case == "small":
        sooner(SMALL, 3, 400)
    elif chosen.records is None:
        parser.error("lora needs a file of records")
    else:
        data = {"source": "records", "files": [str(chosen.records.resolve())], "fields": ["answer"], "sequence": 32}
        sooner({**LORA, "data": data}, 50, 16)


if __name__ == "__main__":
    main()
