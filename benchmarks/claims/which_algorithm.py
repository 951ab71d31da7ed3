"""Loss against time for every synchronisation algorithm, with equal time and tuning budgets.

    python benchmarks/claims/which_algorithm.py                  # all rows: about half an hour on two cores
    python benchmarks/claims/which_algorithm.py gossip diloco    # the rows whose name begins so

Sixteen workers in four regions train one small GPT; the last of them is half as fast as the others. Regions are 30 ms
and 100 Mbit/s apart, machines of a region 1 ms and 1 Gbit/s. Each row trains for as many steps as fit in the budget,
with its own schedule over those steps, at the best of three learning rates on a separate seed. Times are simulated; the
losses are of the workers' mean model on held-out text.

Results after 60 s, with one seed. Two samples per worker put gossip at a disadvantage.

    2.29           delayed gradient averaging
    2.32 to 2.34   direct all-reduce, all-reduce in int8, Hop
    2.42 to 2.47   BSP, DeepSqueeze, gossip, ECD, CHOCO, DCD, all-reduce
    2.49 to 2.56   AD-PSGD, base-(k+1) gossip, SGP, D-PSGD, 1-bit Adam, PowerSGD
    2.60 to 2.72   local SGD, OLDSGD, Oscars, Streaming DiLoCo, SSP, GradientFlow, DMSGD
    2.77 to 3.31   DiLoCo, ASP, DoubleSqueeze
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from comparisons import ring
from rows import ADAMW, CLUSTER, ISLAND, LAN, TUNING_SEED, Result, Row, at_once, run

from shoal.errors import ShoalError

EVALUATIONS = 12
"""Points of a curve."""
SHOWN = 7
"""Curves in colour; the others are grey."""
REGIONS = {"west": 4, "east": 4, "north": 4, "south": 3}
SPEED = "480 MFLOP/s"
"""A step's computation takes about 0.1 s."""
STRAGGLER = """
[[device]]
name = "straggler"
island = "south"
speed = "240 MFLOP/s"
memory = "1 GiB"
memory_bandwidth = "10 GB/s"
"""
SGD = 'name="sgd", clip=1.0'
RATES = {ADAMW: (1.5e-3, 3e-3, 6e-3), SGD: (0.05, 0.1, 0.2)}
AEXP = 'topology="alternating-exponential-ring"'
ROWS: dict[str, str] = {
    "all-reduce": 'name="all-reduce"',
    "direct-all-reduce": 'name="direct-all-reduce"',
    "all-reduce int8": 'name="all-reduce", codec="int8"',
    "delayed-gradient-averaging": 'name="delayed-gradient-averaging"',
    "double-squeeze (sign)": 'name="all-reduce", codec="sign"',
    "gradient-flow": 'name="gradient-flow", keep="10 %", chunk=1024, dense=20',
    "power-sgd": 'name="power-sgd", rank=4',
    "one-bit-adam": 'name="one-bit-adam", freeze=60',
    "zero-one-adam": 'name="zero-one-adam", freeze=60, double_every=60, longest=16',
    "gossip": f'name="gossip", {AEXP}',
    "gossip int8": f'name="gossip", codec="int8", {AEXP}',
    "d-psgd (ring)": 'name="gossip", topology="ring", order="combine-then-adapt"',
    "base-(k+1)": 'name="gossip", topology="base-k-plus-1"',
    "sgp": 'name="stochastic-gradient-push", topology="one-peer-exponential"',
    "choco": f'name="choco", codec="int8", {AEXP}',
    "dcd": f'name="dcd", codec="int8", {AEXP}',
    "ecd": f'name="ecd", codec="int8", {AEXP}',
    "deep-squeeze": f'name="deep-squeeze", codec="int8", {AEXP}',
    "local-sgd": 'name="local-sgd", period=8',
    "oldsgd": f'name="oldsgd", {AEXP}, period=4',
    "diloco": 'name="diloco", period=24',
    "streaming-diloco": 'name="diloco", period=24, fragments=4, overlap=5, bucket="64 KiB"',
    "oscars": 'name="oscars", period=8',
    "dmsgd": 'name="dmsgd", topology="complete"',
    "hop": f'name="hop", {ring(16)}, max_gap=5, backup=1, skip=10',
    "ad-psgd": 'name="ad-psgd"',
    "ad-psgd, random": 'name="ad-psgd", order="random"',
    "parameter-server": 'name="parameter-server"',
    "ssp": 'name="parameter-server", staleness=3',
    "asp": 'name="parameter-server", staleness="unbounded"',
}


def row_of(name: str, steps: int) -> Row:
    cluster = CLUSTER.format(near=LAN, far=("30 ms", "100 Mbps"))
    for region, count in REGIONS.items():
        cluster += ISLAND.format(name=f"{region}-node", island=region, count=count, speed=SPEED, memory="1 GiB")
    row = Row(mixing=ROWS[name], optimizer=SGD if name == "dmsgd" else ADAMW, steps=steps, cluster=cluster + STRAGGLER)
    return row.having(
        "batch.micro=2",
        "run.eval_batches=8",
        'run.wait_deadline="10 min"',
        f"run.eval_every={steps // EVALUATIONS}",
        f"run.log_every={steps // EVALUATIONS}",
        f"schedule.warmup={steps // 10}",
    )


def steps_within(name: str, budget_s: float) -> int:
    """How many steps all workers finish in that time, evaluations included."""
    steps = 64
    for _ in range(6):
        seconds = run(replace(row_of(name, steps), timing=True)).seconds
        proposed = max(EVALUATIONS, int(steps * budget_s / seconds))
        if abs(proposed - steps) <= 0.01 * steps:
            return min(proposed, steps)
        steps = proposed
    return steps


def tuned_run(name: str, budget_s: float) -> Result | None:
    """Prints the row's steps, learning rate and loss, or why it has none."""
    try:
        row = row_of(name, steps_within(name, budget_s))
        rate = min(RATES[row.optimizer], key=lambda rate: run(replace(row, rate=rate), seed=TUNING_SEED).loss)
        result = run(replace(row, rate=rate))
    except ShoalError as error:
        print(f"{name:28}{error}", flush=True)
        return None
    print(f"{name:28}{row.steps:6}{rate:8.2g}{result.loss:10.4f}", flush=True)
    return result


def picture(curves: dict[str, Result], out: Path) -> None:
    """Plot the best curves and those of plain all-reduce and gossip in front of the others."""
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    figure, axes = pyplot.subplots(figsize=(9, 5.5))
    order = sorted(curves, key=lambda name: curves[name].loss)
    shown = [name for name in order if name in order[:SHOWN] or name in ("all-reduce", "gossip")]
    for name in order:
        if name not in shown:
            axes.plot(*zip(*curves[name].curve, strict=True), color="0.85", linewidth=0.8, zorder=1)
    for rank, name in enumerate(shown):
        at, losses = zip(*curves[name].curve, strict=True)
        axes.plot(at, losses, label=f"{losses[-1]:.3f}  {name}", color=pyplot.get_cmap("tab10")(rank), zorder=2)
    axes.set(xlabel="virtual seconds", ylabel="held-out loss (nats per token)", ylim=(None, 3.4))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, title="loss at the end")
    figure.tight_layout()
    figure.savefig(out)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=[""], help="rows, by how their names begin (default: all)")
    parser.add_argument("--budget", type=float, default=60.0, help="virtual seconds")
    parser.add_argument("--picture", type=Path, help="a file for the curves; needs matplotlib")
    arguments = parser.parse_args()
    if arguments.picture and find_spec("matplotlib") is None:
        parser.error("--picture needs matplotlib")
    names = [name for name in ROWS if name.startswith(tuple(arguments.names))]
    print(f"{'':28}{'steps':>6}{'rate':>8}{'held-out':>10}", flush=True)
    results = at_once(partial(tuned_run, budget_s=arguments.budget), names)
    curves = {name: result for name, result in zip(names, results, strict=True) if result is not None}
    if arguments.picture:
        picture(curves, arguments.picture)


if __name__ == "__main__":
    main()
