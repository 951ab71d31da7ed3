"""What a friend is worth with GPUs and home uplinks: real losses and simulated times, so the load does not matter.

    python benchmarks/worth.py train.jsonl test.jsonl --picture docs/worth.svg    # the picture needs matplotlib

About 35 minutes on two cores. LoRA on distilgpt2 stands in for Llama 8B, with the job that `shoal finetune` chooses for
512 short records. Uplinks are scaled down by the ratio of the two models' adapters, and the devices take the published
time of a step on the large model.

*Worth* is the speed-up at equal loss. The loss falls with the logarithm of the steps, so a run that ends at a higher
loss than one machine's would need this many times its steps:

    cost = 2 ** ((loss - loss alone) / (loss after half of the steps - loss alone)), and at least 1

1. Each method trains the model once, which gives its cost. `shoal.runtime.elastic.loss_costs` follows these figures.
2. For each device and uplink, a timing simulation lets the run choose its methods. Its worth is its speed-up, divided
   by their cost. That of a period is interpolated between those that were trained. That of inexact gradients is the
   tuner's, from other benchmarks. Timing simulations have no evaluations, which members share without traffic.
3. The same, with a link that becomes fifty times slower. The result is the worst of several moments for that. A step
   whose deltas have not all arrived counts only with the host's half of the batch.
4. The speed-up of DiLoCo on two RTX 4090s with home uplinks. Only the fastest variant is trained.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice, pairwise, permutations
from pathlib import Path
from typing import Any

import numpy as np

from shoal import cluster as clusters
from shoal.runtime.elastic.loss_costs import gradient_steps
from shoal.runtime.launch.preparation.defaults import BUCKETS
from shoal.runtime.launch.preparation.prepare import Prepared, prepare
from shoal.simulation.jobs.simulate import Rehearsal, rehearse
from shoal.simulation.virtual.faults import Strain

MODEL = "distilbert/distilgpt2"
RECORDS = 512
HELD_OUT = 48
LONGEST_LINE = 430
STEPS = 64
SETTINGS = ("run.threads=1", "run.sample=0", "run.precision=float32", f"run.eval_every={STEPS}")
ADAPTIVE = ("mixing.name=adaptive", f"mixing.bucket={json.dumps([f'{size} B' for size in BUCKETS])}")
"""What `shoal host` runs, by name, so that its options can be set."""
PERIODS = (1, 8, 32)
DILOCO = ("mixing.name=diloco", "model.adapt.average=plain", 'mixing.bucket="256 KiB"')
STREAMING = (*DILOCO, "mixing.fragments=8", "mixing.pattern=even")
SIGNS = (*STREAMING, "mixing.codec=sign/512", "mixing.period=8", "mixing.overlap=2")
TRAINED_DILOCO: Mapping[str, Sequence[str]] = {
    "diloco signs": SIGNS,
    "diloco signs, tuned": (*SIGNS, "mixing.outer_lr=1.0", "mixing.outer_momentum=0.5"),
}
TIMED_DILOCO: Mapping[str, Sequence[str]] = {
    "int4, period 32": (*DILOCO, "mixing.codec=int4", "mixing.period=32"),
    "streaming, int4, period 16": (*STREAMING, "mixing.codec=int4", "mixing.period=16", "mixing.overlap=5"),
    "streaming, int4, period 24": (*STREAMING, "mixing.codec=int4", "mixing.period=24", "mixing.overlap=5"),
    "streaming, signs, period 8": SIGNS,
}
METHODS: Mapping[str, tuple[int, Sequence[str]]] = {
    "alone": (1, ADAPTIVE),
    "half": (1, (*ADAPTIVE, f"run.steps={STEPS // 2}")),
    **{f"period {period}": (2, (*ADAPTIVE, f"mixing.period={period}")) for period in PERIODS},
    **{name: (2, settings) for name, settings in TRAINED_DILOCO.items()},
}
"""Name → the members and their settings."""
CLUSTER = """
defaults.within_island = {{ latency = "20 ms", bandwidth = "{kbps:.3f} kbps" }}
[[device]]
name = "pc"
count = {members}
speed = "{gflops:.3f} GFLOP/s"
memory = "16 GB"
memory_bandwidth = "{gbps:.3f} GB/s"
"""
ADAPTER_RATIO = 1.18e6 / 41.9e6
"""The parameters of distilgpt2's adapters at rank 16, over those of Llama 8B's."""
STEP_S = {"CPU": 640.0, "T4": 7.7, "RTX 4090": 0.83}
"""QLoRA on 8B for 2,000 tokens. The T4's time is from unsloth's Alpaca notebook, and the 4090's from torchtune's 2,413
tokens/s. The CPU's is calculated, for 100 GFLOP/s."""
UPLINKS = (0.2, 0.5, 1, 2, 5, 10, 20, 50, 200, 1000)
DROPPING_UPLINKS = (5, 10, 20, 50, 200)
"""In Mbit/s."""
HOME_UPLINK = 20
DROP = 50
DROPPING_DEVICES = ("T4", "RTX 4090")
DROP_TIMES = (0, 1 / 64, 1 / 16, 1 / 8, 1 / 4)
"""As shares of one machine's time. A later drop leaves more of the friend's work."""


def shoal(folder: Path, *words: str) -> str:
    argv = [sys.executable, "-m", "shoal", *words]
    done = subprocess.run(argv, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"shoal {words[0]} failed: {done.stderr.strip()[-400:]}")
    return done.stdout


def as_flags(settings: Sequence[str]) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


def cluster_text(members: int, *, kbps: float = 1e7, speed: float = 1.0) -> str:
    return CLUSTER.format(members=members, kbps=kbps, gflops=100 * speed, gbps=20 * speed)


def write_job(folder: Path, train: Path, test: Path) -> None:
    for name, source, count in (("train", train, RECORDS), ("valid", test, HELD_OUT)):
        with source.open(encoding="utf-8") as lines:
            short = (line for line in lines if len(line) < LONGEST_LINE)
            (folder / f"{name}.jsonl").write_text("".join(islice(short, count)), encoding="utf-8")
    if not (folder / "train.toml").exists():
        words = ("train.jsonl", "--validation", "valid.jsonl", "--epochs", "1", "--host", "--dry-run")
        shoal(folder, "finetune", MODEL, *words, *as_flags(SETTINGS))


def loss_of(folder: Path, method: str) -> float:
    """The held-out loss after training with `method`."""
    name = method.replace(",", "").replace(" ", "-")
    reports = folder / f"{name}.json"
    if not reports.exists():
        members, settings = METHODS[method]
        (folder / f"{name}.toml").write_text(cluster_text(members))
        words = ("train.toml", "--cluster", f"{name}.toml", "--runs", name, "--open", "--json")
        reports.write_text(shoal(folder, "simulate", *words, *as_flags(settings)))
    return json.loads(reports.read_text().splitlines()[-1])["held_out_loss"]


def measure_costs(folder: Path) -> dict[str, float]:
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        losses = dict(zip(METHODS, pool.map(lambda method: loss_of(folder, method), METHODS), strict=True))
    costs = {}
    print(f"{'method':24}{'loss':>8}{'cost':>8}")
    for method, loss in losses.items():
        costs[method] = 2 ** max(0.0, (loss - losses["alone"]) / (losses["half"] - losses["alone"]))
        print(f"{method:24}{loss:8.4f}{costs[method]:8.3f}", flush=True)
    return costs


@dataclass(frozen=True)
class Timing:
    """Timing simulations of the job, with the measured `costs` of the methods."""

    unit_s: float
    """The time of one machine of speed 1."""
    together: Prepared
    costs: Mapping[str, float]

    def worth(self, step_s: float, uplink: float, *, drop_time: float | None = None) -> float:
        alone_s = STEPS * step_s
        speed = self.unit_s / alone_s
        kbps = 1e3 * uplink * ADAPTER_RATIO
        peers = self.together.plan.peers
        faults = []
        if drop_time is not None:
            links = frozenset(permutations(peers, 2))
            faults.append(Strain(links=links, at=drop_time * alone_s, seconds=1e9, bandwidth=125 * kbps / DROP))
        run = _simulate(self.together, cluster_text(2, kbps=kbps, speed=speed), *faults)
        events = run.traces[peers[0]].events
        choices = [event.fields for event in events if event.kind == "synchronisation"]
        lengths = [after - before for before, after in pairwise([*(choice["step"] for choice in choices), STEPS])]
        changes = [event.fields for event in events if event.kind == "members"]
        lost_samples = np.diff([0, *(change["again"] for change in changes)])
        share = self.together.job.batch.size / 2
        progress = 0.0
        for steps, choice, samples in zip(lengths, choices, [*lost_samples, 0], strict=True):
            halved_steps = min(steps, samples / share)
            progress += (steps - halved_steps) / self._cost(choice["mixing"]) + halved_steps / 2
        return alone_s / run.seconds * progress / STEPS

    def _cost(self, mixing: Mapping[str, Any]) -> float:
        if "period" in mixing:
            return float(np.interp(mixing["period"], PERIODS, [self.costs[f"period {each}"] for each in PERIODS]))
        return gradient_steps(mixing["codec"], late=mixing["late"])


def _simulate(prepared: Prepared, cluster: str, *faults: Strain) -> Rehearsal:
    return rehearse(
        prepared.job, clusters.parse(cluster), prepared.plan, timing=True, open=True, faults=faults
    ).or_raise()


def _prepared(folder: Path, members: int, settings: Sequence[str] = ()) -> Prepared:
    cluster_file = folder / f"timing-{members}.toml"
    cluster_file.write_text(cluster_text(members))
    options: dict[str, Any] = {"runs": folder / "timing", "world": "virtual", "weights": False, "elastic": True}
    return prepare(folder / "train.toml", overrides=settings, cluster_file=cluster_file, **options)


def measure_worth(timing: Timing, *, drops: bool) -> dict[str, list[float]]:
    """Device → the worth of a friend at each of the `UPLINKS`."""
    uplinks = DROPPING_UPLINKS if drops else UPLINKS
    times = DROP_TIMES if drops else (None,)
    print(f"\n{'Mbit/s, then a fiftieth' if drops else 'Mbit/s':24}" + "".join(f"{uplink:6g}" for uplink in uplinks))
    worth = {}
    for device in DROPPING_DEVICES if drops else STEP_S:
        step_s = STEP_S[device]
        worth[device] = [min(timing.worth(step_s, uplink, drop_time=each) for each in times) for uplink in uplinks]
        print(f"{device:24}" + "".join(f"{each:6.2f}" for each in worth[device]), flush=True)
    return worth


def time_diloco(folder: Path, unit_s: float) -> None:
    alone_s = STEPS * STEP_S["RTX 4090"]
    cluster = cluster_text(2, kbps=1e3 * HOME_UPLINK * ADAPTER_RATIO, speed=unit_s / alone_s)
    print(f"\n{'DiLoCo':32}speed-up")
    for name, settings in TIMED_DILOCO.items():
        run = _simulate(_prepared(folder, 2, settings), cluster)
        print(f"{name:32}{alone_s / run.seconds:8.2f}", flush=True)


def draw(worth: Mapping[str, Sequence[float]], out: Path) -> None:
    from matplotlib import pyplot  # pyright: ignore[reportMissingImports]

    pyplot.rcParams["svg.fonttype"] = "none"
    figure, axes = pyplot.subplots(figsize=(7, 3.6))
    for device, values in worth.items():
        axes.semilogx(UPLINKS, values, marker=".", label=f"two {device}s")
    axes.axhline(1, color="0.5", linestyle="--", label="one machine")
    axes.axvline(HOME_UPLINK, color="0.8", zorder=0)
    axes.annotate(" a home uplink", (HOME_UPLINK, 1.1), color="0.4")
    axes.set(xlabel="uplink, Mbit/s", ylabel="speed-up at equal loss", ylim=(0.8, 2.1))
    axes.set_title("What a friend is worth for an 8B model (simulated)", loc="left")
    ticks = (1, 10, 100, 1000)
    axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="center right")
    figure.tight_layout()
    figure.savefig(out, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--picture", type=Path)
    parser.add_argument("--keep", type=Path, help="a folder for the runs; those that it has are not repeated")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        write_job(folder, options.train, options.test)
        costs = measure_costs(folder)
        unit_s = _simulate(_prepared(folder, 1), cluster_text(1)).seconds
        timing = Timing(unit_s, _prepared(folder, 2), costs)
        worth = measure_worth(timing, drops=False)
        measure_worth(timing, drops=True)
        time_diloco(folder, unit_s)
    if options.picture is not None:
        draw(worth, options.picture)


if __name__ == "__main__":
    main()
