"""What a friend is worth with GPUs and home uplinks: real losses and simulated times, so the load does not matter.

    python benchmarks/worth.py train.jsonl test.jsonl

About 30 minutes on two cores, nearly all for the first part, which `--recorded-losses` skips. LoRA on distilgpt2 stands
in for Llama 8B, with the job that `shoal finetune` chooses for 512 short records. Uplinks are scaled down by the ratio
of the two models' adapters. A device's passes take as long as `shoal worth` predicts for its card: for the
default plan, Llama 8B's shapes and records of 250 tokens, with launches, dequantising and streaming.

*Worth* is the speed-up at equal loss. The loss falls with the logarithm of the steps, so a run that ends at a higher
loss than one machine's would need this many times its steps:

    cost = 2 ** ((loss - loss alone) / (loss after half of the steps - loss alone)), and at least 1

1. Each method trains the model once, which gives its cost. `shoal.mixing.pricing.loss_costs` has those that a run
assumes. 2. For each device and uplink, a timing simulation lets the run choose its methods. Its worth is its speed-up,
divided
   by their cost. That of a period is interpolated between those that were trained. That of inexact gradients is the
   tuner's, from other benchmarks. Timing simulations have no evaluations, which members share without traffic.
3. The same, with a link that becomes fifty times slower. The result is the worst of several moments for that. A step
   whose deltas have not all arrived counts only with the host's half of the batch.
4. The speed-up of DiLoCo on two RTX 4090s with home uplinks. Only the fastest variant is trained.

docs/benchmarks.md has the results of part 2. These are the others, with one seed.

* A step of eight records takes a CPU 640 s, a T4 5.81 s, an RTX 3060 3.86 s and an RTX 4090 0.55 s.
* One machine reaches 1.542 in 64 steps and 1.745 in 32. Two cost 1.02 with a period of 1, 1.15 with 8 and 2.18 with 32.
* If a link of 5 to 200 Mbit/s becomes fifty times slower, two T4s are still worth 0.98 or more, and two RTX 4090s 0.91.
* The fastest variant of DiLoCo is Streaming DiLoCo with `sign/512` and a period of 8. It is worth 1.05 with its default
  outer optimizer, and 1.39 with a rate of 1.0 and a momentum of 0.5. Its other settings were not tuned.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice, pairwise, permutations
from pathlib import Path
from typing import Any

import numpy as np
from planning_time import CONFIG as LARGE_CONFIG
from worth_picture import HOME_UPLINK

from shoal import cluster as clusters
from shoal.analysis.predict.worth import Homes
from shoal.cluster.cards import named_card
from shoal.core import loading, resolution
from shoal.core.world import Work
from shoal.data.tokenizer import save_bytes
from shoal.job import Job
from shoal.mixing.pricing.loss_costs import gradient_steps
from shoal.preparation import finetuning
from shoal.preparation.defaults import BUCKETS
from shoal.preparation.prepare import Prepared, prepare
from shoal.simulation.jobs.simulate import Rehearsal, rehearse
from shoal.simulation.virtual.faults import Strain
from shoal.simulation.virtual.speed import Seconds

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
RECORDED_LOSSES = {
    "alone": 1.5421,
    "half": 1.7447,
    "period 1": 1.5488,
    "period 8": 1.5819,
    "period 32": 1.7702,
    "diloco signs": 1.6987,
    "diloco signs, tuned": 1.6175,
}
"""What an earlier run of the first part printed for GSM8K. Losses depend on no time."""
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
BATCH = 8
RECORD_TOKENS = 250
CPU_STEP_S = 640.0
"""Calculated for the large model, at 100 GFLOP/s."""
CARDS = ("T4", "RTX 3060", "RTX 4090")
STREAMING_CARD = "RTX 3060"
"""It is also timed with exact weights, which are not its default."""
UPLINKS = (0.2, 0.5, 1, 2, 5, 10, 20, 50, 200, 1000)
DROPPING_UPLINKS = (5, 10, 20, 50, 200)
"""In Mbit/s."""
DROP = 50
DROPPING_DEVICES = ("T4", "RTX 4090")
DROP_TIMES = (0, 1 / 64, 1 / 16, 1 / 8, 1 / 4)
"""As shares of one machine's time. A later drop leaves more of the friend's work."""


def shoal(folder: Path, *words: str, prelude: str = "") -> str:
    """The output of a command. The code in `prelude` runs before it, in the same process."""
    program = ("-c", f"{prelude}\nfrom shoal.cli.main import main\nmain()") if prelude else ("-m", "shoal")
    argv = [sys.executable, *program, *words]
    done = subprocess.run(argv, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"shoal {words[0]} failed: {done.stderr.strip()[-400:]}")
    return done.stdout


def as_flags(settings: Sequence[str]) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


def cluster_text(members: int, *, kbps: float = 1e7, speed: float = 1.0) -> str:
    return CLUSTER.format(members=members, kbps=kbps, gflops=100 * speed, gbps=20 * speed)


def write_short_records(folder: Path, train: Path, test: Path, records: int = RECORDS) -> None:
    for name, source, count in (("train", train, records), ("valid", test, HELD_OUT)):
        with source.open(encoding="utf-8") as lines:
            short = (line for line in lines if len(line) < LONGEST_LINE)
            (folder / f"{name}.jsonl").write_text("".join(islice(short, count)), encoding="utf-8")


def write_job(folder: Path, train: Path, test: Path) -> None:
    write_short_records(folder, train, test)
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


def measure_losses(folder: Path) -> dict[str, float]:
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        return dict(zip(METHODS, pool.map(lambda method: loss_of(folder, method), METHODS), strict=True))


def costs_of(losses: Mapping[str, float]) -> dict[str, float]:
    costs = {}
    print(f"{'method':24}{'loss':>8}{'cost':>8}")
    for method, loss in losses.items():
        costs[method] = 2 ** max(0.0, (loss - losses["alone"]) / (losses["half"] - losses["alone"]))
        print(f"{method:24}{loss:8.4f}{costs[method]:8.3f}", flush=True)
    return costs


@dataclass(frozen=True)
class Machine:
    """The `seconds` and the `passes` in which it computes a number of the large model's samples."""

    seconds: Callable[[float], float]
    passes: Callable[[float], float] = lambda samples: 1.0


def large_job(folder: Path) -> Job:
    """What `shoal finetune` chooses for the large model, of which there is only a configuration."""
    model = folder / "llama"
    model.mkdir(exist_ok=True)
    (model / "config.json").write_text(json.dumps(LARGE_CONFIG))
    save_bytes(model)
    records = folder / "large.jsonl"
    texts = (str(number).ljust(RECORD_TOKENS - 1, ".") for number in range(1000))
    records.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    settings = finetuning.choose(str(model), [str(records)], (), shares_data=True, workers=1, trains=False)
    return loading.with_steps(finetuning.chosen_job(settings))


def plan_machines(folder: Path) -> dict[str, Machine]:
    machines = {"CPU": Machine(lambda samples: CPU_STEP_S * samples / BATCH)}
    print(f"\n{'card':24}{'weights':>10}{'passes':>8}{'step, s':>8}{'half':>8}{'sample':>8}")
    with resolution.resolving():
        homes = Homes(large_job(folder), HOME_UPLINK * 125e3)
        assert homes.job.batch.size == BATCH
        cards = {name: named_card(name, key="CARDS") for name in CARDS}
        variants = {name: (card, homes.decide(card, may_quantise=True)[0]) for name, card in cards.items()}
        variants[f"{STREAMING_CARD}, streaming"] = cards[STREAMING_CARD], "published"
        for name, (card, frozen) in variants.items():
            arrangement = homes.alone(card, frozen)
            assert arrangement is not None
            (replica,) = arrangement.replicas
            machines[name] = Machine(replica.seconds, replica.passes)
            times = "".join(f"{replica.seconds(samples):8.2f}" for samples in (BATCH, BATCH // 2, 1))
            print(f"{name:24}{frozen:>10}{replica.passes(BATCH):8.1f}{times}", flush=True)
    return machines


@dataclass(frozen=True)
class Timing:
    """Timing simulations of the job, with the measured `costs` of the methods."""

    unit_s: float
    """The time of one machine of speed 1."""
    together: Prepared
    costs: Mapping[str, float]

    def worth(self, machine: Machine, uplink: float, *, drop_time: float | None = None) -> float:
        alone_s = STEPS * machine.seconds(BATCH)
        speed = self.unit_s / alone_s
        kbps = 1e3 * uplink * ADAPTER_RATIO
        peers = self.together.plan.peers
        faults = []
        if drop_time is not None:
            links = frozenset(permutations(peers, 2))
            faults.append(Strain(links=links, at=drop_time * alone_s, seconds=1e9, bandwidth=125 * kbps / DROP))
        run = _simulate(self.together, cluster_text(2, kbps=kbps, speed=speed), machine, *faults)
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


def _simulate(prepared: Prepared, cluster: str, machine: Machine, *faults: Strain) -> Rehearsal:
    """A member's share is one computation, which takes the time of `machine`. Gradients complete in its last pass."""
    plan = prepared.plan
    sample_flops = plan.costs.forward_flops + plan.costs.backward_flops
    passes = machine.passes(BATCH // 2)
    plan = replace(plan, blocks=tuple(replace(each, ready=1 - (1 - each.ready) / passes) for each in plan.blocks))

    def paced(seconds: Seconds) -> Seconds:
        def duration(work: Work, start: float) -> float:
            return machine.seconds(round(work.flops / sample_flops)) if work.passes else seconds(work, start)

        return duration

    paces = dict.fromkeys(plan.peers, paced)
    options: dict[str, Any] = {"timing": True, "open": True, "faults": faults, "paces": paces}
    return rehearse(prepared.job, clusters.parse(cluster), plan, **options).or_raise()


def _unit_s(folder: Path) -> float:
    alone = _prepared(folder, 1)
    return rehearse(alone.job, clusters.parse(cluster_text(1)), alone.plan, timing=True, open=True).or_raise().seconds


def _prepared(folder: Path, members: int, settings: Sequence[str] = ()) -> Prepared:
    cluster_file = folder / f"timing-{members}.toml"
    cluster_file.write_text(cluster_text(members))
    options: dict[str, Any] = {"runs": folder / "timing", "world": "virtual", "weights": False, "elastic": True}
    overrides = [*settings, f"batch.micro={BATCH}"]
    return prepare(folder / "train.toml", overrides=overrides, cluster_file=cluster_file, **options)


def measure_worth(timing: Timing, machines: Mapping[str, Machine], *, drops: bool) -> None:
    """Print the worth of a friend for each device, at each of the `UPLINKS`."""
    uplinks = DROPPING_UPLINKS if drops else UPLINKS
    times = DROP_TIMES if drops else (None,)
    print(f"\n{'Mbit/s, then a fiftieth' if drops else 'Mbit/s':24}" + "".join(f"{uplink:6g}" for uplink in uplinks))
    for device in DROPPING_DEVICES if drops else machines:
        machine = machines[device]
        worths = [min(timing.worth(machine, uplink, drop_time=each) for each in times) for uplink in uplinks]
        print(f"{device:24}" + "".join(f"{each:6.2f}" for each in worths), flush=True)


def time_diloco(folder: Path, unit_s: float, machine: Machine) -> None:
    alone_s = STEPS * machine.seconds(BATCH)
    cluster = cluster_text(2, kbps=1e3 * HOME_UPLINK * ADAPTER_RATIO, speed=unit_s / alone_s)
    print(f"\n{'DiLoCo':32}speed-up")
    for name, settings in TIMED_DILOCO.items():
        run = _simulate(_prepared(folder, 2, settings), cluster, machine)
        print(f"{name:32}{alone_s / run.seconds:8.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("train", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--keep", type=Path, help="a folder for the runs; those that it has are not repeated")
    parser.add_argument("--recorded-losses", action="store_true", help="take those of an earlier run; train nothing")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        write_job(folder, options.train, options.test)
        costs = costs_of(RECORDED_LOSSES if options.recorded_losses else measure_losses(folder))
        machines = plan_machines(folder)
        timing = Timing(_unit_s(folder), _prepared(folder, 2), costs)
        measure_worth(timing, machines, drops=False)
        measure_worth(timing, machines, drops=True)
        time_diloco(folder, timing.unit_s, machines["RTX 4090"])


if __name__ == "__main__":
    main()
