"""Data-parallel plans on made clusters, and what the virtual world says of their steps."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.choices import Choice
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Costs, ParamSlice, Plan, Route, Segment, split
from shoal.job import Job
from shoal.simulation.jobs import rehearse

SIZES = ((20_000, 5_000), (300_000,) * 4, (1_000_000, 50_000, 700_000), (4_000_000,) * 3)
"""Elements of the blocks of small and larger models."""


def lan(n: int, random: Random) -> str:
    return f"""
    defaults.within_island = {{ latency = "{random.choice([0.05, 0.2, 1])} ms",
                                bandwidth = "{random.choice([1, 10])} Gbps" }}
    device = [{{ name = "w", count = {n}, speed = "{random.choice([0.01, 1])} TFLOP/s", memory = "1 GiB",
                kind = "cuda" }}]
    """.replace("\n                                ", " ").replace("\n                ", " ")


def regions(n: int, random: Random, *, slow_link: bool = False) -> str:
    count = min(n, random.choice([2, 3, 4]))
    sizes = [n // count + (k < n % count) for k in range(count)]
    speed = random.choice(["10 GFLOP/s", "1 TFLOP/s"])
    devices = ", ".join(
        f'{{ name = "d{k}", island = "i{k}", count = {size}, memory = "1 GiB", '
        f'speed = "{"5 GFLOP/s" if slow_link and k == 0 else speed}" }}'
        for k, size in enumerate(sizes)
    )
    slow = 'link = [{ from = "i0", to = "i1", latency = "30 ms", bandwidth = "10 Mbps" }]' if slow_link else ""
    return f"""
    defaults.within_island = {{ latency = "0.2 ms", bandwidth = "{random.choice([1, 10])} Gbps" }}
    defaults.between_islands = {{ latency = "{random.choice([2, 20, 80])} ms", \
bandwidth = "{random.choice([20, 100, 1000])} Mbps", shared = {random.choice(["true", "false"])} }}
    island = [{", ".join(f'{{ name = "i{k}" }}' for k in range(count))}]
    device = [{devices}]
    {slow}
    """


def cluster(kind: str, n: int, seed: int) -> Cluster:
    """One of a kind: ``"lan"``, ``"regions"`` or ``"one slow link"`` (to an island of slow devices)."""
    random = Random(seed)
    text = lan(n, random) if kind == "lan" else regions(n, random, slow_link=kind == "one slow link")
    return clusters.parse(text)


def plan(on: Cluster, sizes: Sequence[int], *, flops: float, batch: int) -> Plan:
    """All devices train a model of these blocks, `flops` per sample."""
    total, seen, blocks = sum(sizes), 0, []
    for k, size in enumerate(sizes):
        seen += size
        piece = ParamSlice(name=f"p{k}", shape=(size,), dtype="float32")
        blocks.append(BlockSpec(name=f"block-{k}", slices=(piece,), decay=False, ready=1 / 3 + 2 / 3 * seen / total))
    return Plan(
        routes=tuple(
            Route(name=peer, segments=(Segment(name="all", device=peer),), share=share)
            for peer, share in split(batch, on.peers).items()
        ),
        blocks=tuple(blocks),
        sync=(),
        island={peer: on.island_of(peer) for peer in on.peers},
        costs=Costs(forward_flops=flops / 3, backward_flops=flops * 2 / 3),
        model_digest="",
    )


def job(folder: Path, *overrides: str) -> Job:
    file = folder / "job.toml"
    if not file.exists():
        file.write_text('name = "made"\n')
    return jobs.load(file, ['run.wait_deadline="24 h"', *overrides])


def simulated(what: Job, on: Cluster, plan: Plan, choice: Choice, *, steps: int, warmup: int) -> tuple[float, float]:
    """(seconds, bytes of all workers) of a step, read off the events and spans of a run in timing mode."""
    run = what.run.model_copy(update={"steps": steps + warmup, "threads": 1})
    done = rehearse(choice.job(what.model_copy(update={"run": run})), on, plan, timing=True).or_raise()
    seconds, nbytes = [], 0
    for trace in done.traces.values():
        ends = {event.fields["step"]: event.at for event in trace.events if event.kind == "step"}
        seconds.append((ends[steps + warmup - 1] - ends[warmup - 1]) / steps)
        counted = range(warmup, warmup + steps)
        nbytes += sum(
            s.args["bytes"]
            for s in trace.spans
            if s.name in ("mix", "reduce") and s.lane == "send" and s.args["step"] in counted
        )
    return sum(seconds) / len(seconds), nbytes / steps
