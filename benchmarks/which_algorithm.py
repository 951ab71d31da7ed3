"""Loss against time for every synchronisation algorithm, with equal time and tuning budgets.

    python benchmarks/which_algorithm.py                       # all rows: about an hour on one core
    python benchmarks/which_algorithm.py gossip diloco         # the rows whose name begins so
    python benchmarks/which_algorithm.py --budget 20           # seconds of virtual time instead of 60
    python benchmarks/which_algorithm.py --jobs 2              # two rows at a time
    python benchmarks/which_algorithm.py --tuned               # at the best rates found before: a quarter of the time
    python benchmarks/which_algorithm.py --keep curves.json    # add rows to this file; those in it are not run again
    python benchmarks/which_algorithm.py --picture out.svg     # and the curves (needs matplotlib)
    python benchmarks/which_algorithm.py "all-reduce int8" --lab   # that row, six machines: simulated, then in the lab

Sixteen workers in four regions train one small GPT; the last of them is half as fast as the others. Regions are 30 ms
and 100 Mbit/s apart, machines of a region 1 ms and 1 Gbit/s. Each row is trained numerically in virtual time at three
learning rates, each for as many steps as fit in the budget, with its own schedule over those steps, on a separate
tuning seed; the best of the three rates is then run on the reported seed. Times are simulated; the losses are of
the workers' mean model on held-out text. `to target` is the time until the loss is below the one that all-reduce ends
with.

With `--lab` six of the machines, two of each of three regions and the straggler among them, train one row for real
behind the same links, as root, and the time to reach a loss is compared with the simulation's.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.errors import ShoalError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse

JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
EVALUATIONS = 12
"""Points of a curve."""

TUNING_SEED, SEED = 1, 0
SETTINGS = (
    "model.args={layers=2, width=64, heads=4}",
    "data.sequence=32",
    "batch.size=32",
    "batch.micro=2",
    "run.eval_batches=8",
    "run.checkpoint_every=0",
    "run.sample=0",
    "run.threads=1",
    'run.wait_deadline="10 min"',
)
CLUSTER = """
[defaults.within_island]
latency = "1 ms"
bandwidth = "1 Gbps"
[defaults.between_islands]
latency = "30 ms"
bandwidth = "100 Mbps"
"""
DEVICE = """
[[device]]
name = "{name}"
island = "{island}"
count = {count}
speed = "{speed} FLOP/s"
memory = "1 GiB"
memory_bandwidth = "10 GB/s"
"""
SPEED = 480e6
"""FLOP/s, so that a step's computation takes the ordinary worker about 0.1 s."""

ADAMW, SGD = 'optimizer={name="adamw", weight_decay=0.1, betas=[0.9, 0.95]', 'optimizer={name="sgd"'
AEXP = 'topology="alternating-exponential-ring"'
RATES = {ADAMW: (1.5e-3, 3e-3, 6e-3), SGD: (0.05, 0.1, 0.2)}
ROUND = [[k, (k + 1) % 16] for k in range(16)]
ROWS: dict[str, tuple[str, str]] = {
    "all-reduce": ('name="all-reduce"', ADAMW),
    "direct-all-reduce": ('name="direct-all-reduce"', ADAMW),
    "all-reduce int8": ('name="all-reduce", codec="int8"', ADAMW),
    "delayed-gradient-averaging": ('name="delayed-gradient-averaging"', ADAMW),
    "double-squeeze (sign)": ('name="all-reduce", codec="sign"', ADAMW),
    "gradient-flow": ('name="gradient-flow", keep="10 %", chunk=1024, dense=20', ADAMW),
    "power-sgd": ('name="power-sgd", rank=4', ADAMW),
    "one-bit-adam": ('name="one-bit-adam", freeze=60', ADAMW),
    "zero-one-adam": ('name="zero-one-adam", freeze=60, double_every=60, longest=16', ADAMW),
    "gossip": (f'name="gossip", {AEXP}', ADAMW),
    "gossip int8": (f'name="gossip", codec="int8", {AEXP}', ADAMW),
    "d-psgd (ring)": ('name="gossip", topology="ring", order="combine-then-adapt"', ADAMW),
    "base-(k+1)": ('name="gossip", topology="base-k-plus-1"', ADAMW),
    "sgp": ('name="stochastic-gradient-push", topology="one-peer-exponential"', ADAMW),
    "choco": (f'name="choco", codec="int8", {AEXP}', ADAMW),
    "dcd": (f'name="dcd", codec="int8", {AEXP}', ADAMW),
    "ecd": (f'name="ecd", codec="int8", {AEXP}', ADAMW),
    "deep-squeeze": (f'name="deep-squeeze", codec="int8", {AEXP}', ADAMW),
    "local-sgd": ('name="local-sgd", period=8', ADAMW),
    "oldsgd": (f'name="oldsgd", {AEXP}, period=4', ADAMW),
    "diloco": ('name="diloco", period=24', ADAMW),
    "streaming-diloco": ('name="diloco", period=24, fragments=4, overlap=5, bucket="64 KiB"', ADAMW),
    "oscars": ('name="oscars", period=8', ADAMW),
    "dmsgd": ('name="dmsgd", topology="complete"', SGD),
    "hop": (f'name="hop", topology={{name="graph", edges={ROUND}}}, max_gap=5, backup=1, skip=10', ADAMW),
    "ad-psgd": ('name="ad-psgd"', ADAMW),
    "ad-psgd, random": ('name="ad-psgd", order="random"', ADAMW),
    "parameter-server": ('name="parameter-server"', ADAMW),
    "ssp": ('name="parameter-server", staleness=3', ADAMW),
    "asp": ('name="parameter-server", staleness="unbounded"', ADAMW),
}


TUNED = dict.fromkeys(ROWS, 6e-3) | {
    "double-squeeze (sign)": 1.5e-3,
    **dict.fromkeys(("delayed-gradient-averaging", "oldsgd", "streaming-diloco", "diloco", "ssp", "power-sgd"), 3e-3),
    "dmsgd": 0.2,
}
"""The best of three learning rates for a budget of 60 s."""


@dataclass(frozen=True)
class Curve:
    """`points`: (seconds, held-out loss); `rate`: the learning rate that was best of the three."""

    steps: int
    rate: float
    points: Sequence[tuple[float, float]]

    @property
    def loss(self) -> float:
        return self.points[-1][1]

    def reached(self, target: float) -> float | None:
        """Seconds until the loss is at most `target`, interpolated linearly between evaluations."""
        before = None
        for at, loss in self.points:
            if loss <= target:
                if before is None or before[1] == loss:
                    return at
                share = (before[1] - target) / (before[1] - loss)
                return before[0] + share * (at - before[0])
            before = (at, loss)
        return None


SIXTEEN = (("west", 4), ("east", 4), ("north", 4), ("south", 3))
SIX = (("west", 2), ("east", 2), ("south", 1))


def cluster_text(ordinary: Sequence[tuple[str, int]] = SIXTEEN) -> str:
    """With the straggler in the south beside these."""
    text = CLUSTER + "".join(f'[[island]]\nname = "{name}"\n' for name, _ in ordinary)
    text += "".join(
        DEVICE.format(name=f"{name}-node", island=name, count=count, speed=SPEED) for name, count in ordinary
    )
    return text + DEVICE.format(name="straggler", island="south", count=1, speed=SPEED / 2)


def cluster() -> Cluster:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "cluster.toml"
        file.write_text(cluster_text(), encoding="utf-8")
        return clusters.load(file)


def settings_of(row: tuple[str, str], *, steps: int, rate: float, seed: int) -> list[str]:
    mixing, optimizer = row
    every = max(1, steps // EVALUATIONS)
    return [
        *SETTINGS,
        f"run.steps={steps}",
        f"run.seed={seed}",
        f"run.eval_every={every}",
        f"run.log_every={every}",
        f"schedule.warmup={max(1, steps // 10)}",
        f"mixing={{{mixing}}}",
        f"{optimizer}, lr={rate}, clip=1.0}}",
    ]


def load(row: tuple[str, str], *, steps: int, rate: float, seed: int) -> Job:
    return jobs.load(JOB, settings_of(row, steps=steps, rate=rate, seed=seed))


def steps_within(on: Cluster, row: tuple[str, str], budget: float, rate: float) -> int:
    """How many steps end within `budget` seconds at every worker, evaluations included: by a run in timing mode."""
    steps = 64
    for _ in range(6):
        job = load(row, steps=steps, rate=rate, seed=SEED)
        done = rehearse(job, on, planning.plan(job, on), timing=True).or_raise()
        proposed = max(EVALUATIONS, int(steps * budget / done.seconds))
        if abs(proposed - steps) <= 0.01 * steps:
            return min(proposed, steps)
        steps = proposed
    return steps


def curve(on: Cluster, row: tuple[str, str], *, steps: int, rate: float, seed: int) -> Curve:
    job = load(row, steps=steps, rate=rate, seed=seed)
    said: list[Report] = []
    rehearse(job, on, planning.plan(job, on), tell=said.append).or_raise()
    at = {report.fields["step"]: report.fields["seconds"] for report in said if report.kind == "step"}
    evals = [report.fields for report in said if report.kind == "eval"]
    return Curve(steps, rate, [(at[fields["step"]], fields["loss"]) for fields in evals])


def best(on: Cluster, row: tuple[str, str], budget: float, rate: float | None) -> Curve:
    """Tune on one seed, unless `rate` is given, and report on another."""
    rates = RATES[row[1]]
    steps = steps_within(on, row, budget, rates[0])
    if rate is not None:
        return curve(on, row, steps=steps, rate=rate, seed=SEED)
    tuned = [curve(on, row, steps=steps, rate=rate, seed=TUNING_SEED) for rate in rates]
    return curve(on, row, steps=steps, rate=min(tuned, key=lambda each: each.loss).rate, seed=SEED)


def in_the_lab(row: tuple[str, str], rate: float, steps: int) -> None:
    """Print when the simulation and the lab reach the losses at a half, three quarters and the end of the run.

    Time counts from the first evaluation, because the simulation does not model process start-up.
    """
    settings = settings_of(row, steps=steps, rate=rate, seed=SEED)
    found: dict[str, Curve] = {}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "six.toml"
        file.write_text(cluster_text(SIX), encoding="utf-8")
        for command in (["simulate"], ["train", "--world", "lab"]):
            runs = Path(folder) / command[0]
            sets = [word for setting in settings for word in ("--set", setting)]
            argv = [sys.executable, "-m", "shoal", *command, str(JOB), "--cluster", str(file), "--runs", str(runs)]
            done = subprocess.run([*argv, *sets, "--json"], capture_output=True, text=True, check=False)
            if done.returncode:
                sys.exit(done.stderr)
            said = [json.loads(line) for line in done.stdout.splitlines()]
            at = {each["step"]: each["seconds"] for each in said if each.get("kind") == "step"}
            evals = [each for each in said if each.get("kind") == "eval"]
            points = [(at[each["step"]] - at[evals[0]["step"]], each["loss"]) for each in evals]
            found[command[0]] = Curve(steps, 0.0, points)
    rehearsed, measured = found["simulate"], found["train"]
    print(f"{'loss':>8}{'rehearsed (s)':>15}{'lab (s)':>10}{'ratio':>8}")
    for share in (0.5, 0.75, 1.0):
        target = rehearsed.points[round(share * len(rehearsed.points)) - 1][1]
        times = [curve.reached(target) for curve in (rehearsed, measured)]
        told = [math.nan if at is None else at for at in times]
        print(f"{target:8.4f}{told[0]:15.1f}{told[1]:10.1f}{told[1] / told[0]:8.3f}")


SHOWN = 7
"""Curves in colour; the others are grey."""


def picture(curves: dict[str, Curve], out: Path) -> None:
    """Plot the best curves and those of plain all-reduce and gossip in front of the others."""
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    figure, axes = pyplot.subplots(figsize=(9, 5.5))
    order = sorted(curves, key=lambda name: curves[name].loss)
    shown = [name for name in order if name in order[:SHOWN] or name in ("all-reduce", "gossip")]
    for name in order:
        if name not in shown:
            axes.plot(*zip(*curves[name].points, strict=True), color="0.85", linewidth=0.8, zorder=1)
    for rank, name in enumerate(shown):
        at, losses = zip(*curves[name].points, strict=True)
        axes.plot(at, losses, label=f"{losses[-1]:.3f}  {name}", color=pyplot.get_cmap("tab10")(rank), zorder=2)
    axes.set(xlabel="virtual seconds", ylabel="held-out loss (nats per token)", ylim=(None, 3.4))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, title="loss at the end")
    figure.tight_layout()
    figure.savefig(out)


def kept(file: Path | None) -> dict[str, Curve]:
    """The curves of rows that were run before."""
    if file is None or not file.exists():
        return {}
    raw = json.loads(file.read_text(encoding="utf-8"))
    return {
        name: Curve(each["steps"], each["rate"], [(at, loss) for at, loss in each["points"]])
        for name, each in raw.items()
    }


def keep(file: Path, curves: dict[str, Curve]) -> None:
    raw = {name: {"steps": each.steps, "rate": each.rate, "points": each.points} for name, each in curves.items()}
    aside = file.with_suffix(".new")
    aside.write_text(json.dumps(raw), encoding="utf-8")
    aside.replace(file)


def run(name: str, budget: float, tuned: bool) -> Curve | str:
    """The curve of a row, or why there is none."""
    try:
        return best(cluster(), ROWS[name], budget, TUNED[name] if tuned else None)
    except ShoalError as error:
        return str(error)


def table(curves: dict[str, Curve]) -> None:
    target = curves["all-reduce"].loss if "all-reduce" in curves else -math.inf
    print(f"\n{'':28}{'steps':>6}{'rate':>8}{'held-out':>10}{'to target (s)':>15}")
    for name in sorted(curves, key=lambda name: curves[name].loss):
        found = curves[name]
        reached = found.reached(target)
        when = "never" if reached is None else f"{reached:.1f}"
        print(f"{name:28}{found.steps:6}{found.rate:8.2g}{found.loss:10.4f}{when:>15}")


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", help="rows, by how their names begin (default: all)")
    parser.add_argument("--budget", type=float, default=60.0, help="virtual seconds")
    parser.add_argument("--jobs", type=int, default=1, help="rows that are run at the same time")
    parser.add_argument("--keep", type=Path, help="a file of curves to extend")
    parser.add_argument("--tuned", action="store_true", help="at the rates that were found best before")
    parser.add_argument("--picture", type=Path)
    parser.add_argument("--lab", action="store_true", help="run the named row in simulation and in the lab")
    parser.add_argument("--steps", type=int, default=120, help="of the run in the lab")
    arguments = parser.parse_args()
    if arguments.lab:
        name = " ".join(arguments.names) or "all-reduce"
        if name not in ROWS:
            parser.error(f"no row {name!r}; write one of {', '.join(ROWS)}")
        in_the_lab(ROWS[name], TUNED[name], arguments.steps)
        return 0
    began, curves = time.monotonic(), kept(arguments.keep)
    wanted = [n for n in ROWS if not arguments.names or n == "all-reduce" or any(map(n.startswith, arguments.names))]
    with ProcessPoolExecutor(arguments.jobs, get_context("spawn")) as pool:
        runs = {
            pool.submit(run, name, arguments.budget, arguments.tuned): name for name in wanted if name not in curves
        }
        for done in as_completed(runs):
            name, found = runs[done], done.result()
            if isinstance(found, str):
                print(f"{name:28}{found}", flush=True)
                continue
            curves[name] = found
            print(f"{name:28}{found.loss:.4f} after {time.monotonic() - began:.0f} s", flush=True)
            if arguments.keep:
                keep(arguments.keep, curves)
    table(curves)
    if arguments.picture:
        picture(curves, arguments.picture)
    print(f"\n{time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
