"""From Promise to Practice's table: times of an iteration on three clusters of GPUs, predicted from one cell of each.

    python benchmarks/claims/promise_to_practice.py            # a quarter of an hour

The paper (Wang, Zhang, Wu and Johansson, ICLR 2025) gives milliseconds per iteration of a Transformer (base) on WMT14
at a fixed global batch of 25k tokens, with all-reduce, one-peer exponential and alternating exponential ring, on 8 to
64 GPUs. Here the speed of a GPU is fitted on one cell per cluster (alternating exponential ring, fewest GPUs: the one
with most computing in it), and every other cell is predicted, by rehearsal in timing mode, as by `plan --compare`.

ASSUMED, since we know no more than kind and number of GPUs and the network: 65 million parameters, buckets of about
25 MB ready at equal intervals, computing in proportion to the samples of a GPU, nominal rates of network, PCIe, NVLink
and memory, and the latencies below. We do not know in how many bits parameters travelled either, so both 32 and 16 are
shown (gradients travel in 32 both times). Everything is shown without and with a part of an iteration that does not
shrink with a GPU's share: the host's time for launching its operators. Nothing but the speed is fitted. SGP's column is
left out.

The yardstick is the best constant: for each cluster the one time that is nearest to all cells to be predicted.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.choices import Choice, Wanted
from shoal.analysis.predict.forecast import forecasts_of
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Costs, ParamSlice, Plan, Route, Segment, split

JOB = Path(__file__).parent.parent.parent / "examples" / "first-light" / "job.toml"
BATCH = 1024  # samples of about 25 tokens
PARAMETERS, BUCKETS = 65_000_000, 10
OPERATIONS, LAUNCH_S = 4800, 7e-6
"""Calls of torch's operators in an iteration of a Transformer (base) with Adam for each parameter, as a
`TorchDispatchMode` counts them; and what one call costs the host of a GPU, which is an assumption."""
CHOICES = (
    Choice(mixing="all-reduce"),
    Choice(mixing="gossip", topology="one-peer-exponential"),
    Choice(mixing="gossip", topology="alternating-exponential-ring"),
)
OVERHEADS = (0.0, OPERATIONS * LAUNCH_S)
FITTED = 2
"""Place in `CHOICES` of the cell that is fitted, on the fewest GPUs."""


@dataclass(frozen=True)
class Testbed:
    """`table`: GPUs → milliseconds of each of `CHOICES`. Rates are nominal."""

    name: str
    per_node: int
    network: float  # Gbit/s
    latency: str
    inside: float  # GB/s, of all GPUs of a node together
    memory: str
    table: dict[int, tuple[float, float, float]]


TESTBEDS = (
    Testbed("8 x T4, 100 Gb/s InfiniBand", 8, 100, "5 us", 128, "320 GB/s",
            {16: (372.5, 314.8, 312.3), 32: (225.5, 178.8, 178.8), 64: (167.3, 123.1, 122.2)}),
    Testbed("4 x A100, 100 Gb/s InfiniBand", 4, 100, "5 us", 1200, "1555 GB/s",
            {8: (73.0, 63.4, 61.7), 16: (54.8, 46.8, 45.8), 32: (51.5, 44.7, 43.7)}),
    Testbed("4 x A40, 25 Gb/s Ethernet", 4, 25, "25 us", 128, "696 GB/s",
            {8: (166.1, 122.8, 122.0), 16: (195.5, 97.4, 78.9), 32: (188.5, 110.8, 67.9)}),
)  # fmt: skip


def cluster_of(bed: Testbed, gpus: int, bits: int) -> Cluster:
    """Every node is an island, as the alternating exponential ring wants it. What travels is planned in 32 bits, so
    where it is in 16, links carry twice as many numbers."""
    network, inside = (f"{rate * 32 / bits} {unit}" for rate, unit in ((bed.network, "Gbps"), (bed.inside, "GB/s")))
    nodes = range(gpus // bed.per_node)
    islands = ", ".join(f'{{ name = "n{k:02}" }}' for k in nodes)
    hosts = ", ".join(f'{{ name = "h{k:02}", island = "n{k:02}", up = "{network}", down = "{network}" }}'
                      for k in nodes)  # fmt: skip
    devices = ", ".join(
        f'{{ name = "g{k:02}", host = "h{k:02}", count = {bed.per_node}, kind = "cuda", speed = "1 TFLOP/s", '
        f'memory = "16 GiB", memory_bandwidth = "{bed.memory}" }}'
        for k in nodes
    )
    return clusters.parse(
        f'defaults.within_host = {{ latency = "5 us", bandwidth = "{inside}" }}\n'
        f'defaults.between_islands = {{ latency = "{bed.latency}", bandwidth = "{network}" }}\n'
        f"island = [{islands}]\nhost = [{hosts}]\ndevice = [{devices}]\n"
    )


def plan_of(on: Cluster, seconds: float, overhead: float) -> Plan:
    """`seconds`: what the whole batch takes one GPU; `overhead`: what an iteration takes beside, whatever the share."""
    size = PARAMETERS // BUCKETS
    blocks = tuple(
        BlockSpec(
            name=f"block-{k}",
            slices=(ParamSlice(name=f"p{k}", shape=(size,), dtype="float32"),),
            decay=False,
            ready=1 / 3 + 2 / 3 * (k + 1) / BUCKETS,
        )
        for k in range(BUCKETS)
    )
    flops = (seconds + overhead * len(on.peers)) * 1e12 / BATCH
    return Plan(
        routes=tuple(
            Route(name=peer, segments=(Segment(name="all", device=peer),), share=share)
            for peer, share in split(BATCH, on.peers).items()
        ),
        blocks=blocks,
        sync=(),
        island={peer: on.island_of(peer) for peer in on.peers},
        costs=Costs(forward_flops=flops / 3, backward_flops=flops * 2 / 3),
        model_digest="",
    )


def predict(bed: Testbed, gpus: int, seconds: float, bits: int, overhead: float) -> list[float]:
    """Milliseconds of each of `CHOICES`, where parameters travel in so many bits, and gradients in 32."""
    job = jobs.load(JOB, [f"batch.size={BATCH}", f"batch.micro={BATCH}"])
    found: dict[Choice, float] = {}
    for mixing, width in (("all-reduce", 32), ("gossip", bits)):
        on = cluster_of(bed, gpus, width)
        wanted = Wanted(mixings=[mixing], topologies=[str(choice.topology) for choice in CHOICES if choice.topology])
        forecasts = forecasts_of(job, on, plan_of(on, seconds, overhead), wanted=wanted)
        found |= {each.choice: each.step_s * 1e3 for each in forecasts.all}
    return [found[choice] for choice in CHOICES]


def fit(bed: Testbed, bits: int, overhead: float) -> float:
    """Seconds of the whole batch on one GPU, such that the fitted cell comes out."""
    gpus = min(bed.table)
    wanted, low, high = bed.table[gpus][FITTED], 0.0, 2e-3 * gpus * bed.table[gpus][FITTED]
    for _ in range(12):
        middle = (low + high) / 2
        low, high = (middle, high) if predict(bed, gpus, middle, bits, overhead)[FITTED] < wanted else (low, middle)
    return (low + high) / 2


def constant_error(measured: Sequence[float]) -> float:
    """Mean error of the constant that is best for these."""
    return min(statistics.mean(abs(guess / m - 1) for m in measured) for guess in measured)


def table(bits: int, overhead: float) -> None:
    """Print all cells with parameters that travel in so many bits."""
    everything: list[float] = []
    for bed in TESTBEDS:
        seconds = fit(bed, bits, overhead)
        errors, measured = [], []
        told = f"{bits} bits, {1e3 * overhead:g} ms of every iteration beside"
        print(f"\n{bed.name}, {told}; the batch takes one GPU {seconds:.2f} s")
        print("  GPUs" + "".join(f"{choice!s:>42}" for choice in CHOICES))
        for gpus, row in bed.table.items():
            cells = []
            for k, (found, paper) in enumerate(zip(predict(bed, gpus, seconds, bits, overhead), row, strict=True)):
                fitted = gpus == min(bed.table) and k == FITTED
                cells.append(f"{found:7.1f} / {paper:5.1f} ({found / paper - 1:+.0%}){'*' if fitted else ' '}")
                if not fitted:
                    errors.append(abs(found / paper - 1))
                    measured.append(paper)
            print(f"  {gpus:4}" + "".join(f"{cell:>42}" for cell in cells), flush=True)
        within = sum(error <= 0.15 for error in errors)
        told = f"mean error {statistics.mean(errors):.1%}, worst {max(errors):.1%}"
        print(f"  {told}, {within} of {len(errors)} within 15 %; best constant {constant_error(measured):.1%}")
        everything += errors
    within = sum(error <= 0.15 for error in everything)
    told = f"mean error {statistics.mean(everything):.1%}, {within} of {len(everything)} within 15 %"
    print(f"\n{bits} bits, {1e3 * overhead:g} ms, all: {told}")


def main() -> int:
    began = time.monotonic()
    print("".join((__doc__ or "").partition("ASSUMED")[1:]).strip())
    print("\nms per iteration: predicted / the paper's (error); * fitted")
    for overhead in OVERHEADS:
        for bits in (32, 16):
            table(bits, overhead)
    print(f"{time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
