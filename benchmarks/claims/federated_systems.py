"""Wireless edge learning, FedFNN, FedDTL and CG-FedLLM, each against its baselines on handwritten digits.

    python benchmarks/claims/federated_systems.py [RECIPE …]    # up to 40 s of CPU time each; needs scikit-learn

All runs are simulated, with one seed and untuned learning rates, and the clients' labels are skewed.

* wireless-edge: six devices with unequal speeds and uplinks share the aggregator's downlink.
* fedfnn: two of ten clients are sampled in each round.
* feddtl: a miniature CLIP with random base weights, so nothing can be said about classes that it has not seen.
* cg-fedllm: LoRA on a frozen MLP. All compressed rows send about one bit per value, the first two after their warm-up.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import torch.nn.functional as F

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.data import Corpus
from shoal.job import recipes
from shoal.planners import planning
from shoal.runtime.worker import Report
from shoal.simulation.jobs import Rehearsal, rehearse

HERE = Path(__file__).parent
EXAMPLES = HERE.parents[1] / "examples"
SETTINGS = (
    f'folder="{HERE}"',
    'model={factory="federated:mlp", loss="shoal.models.losses:classification"}',
    'data={source="federated_systems:corpus", clients={by="label", alpha=0.3}}',
    'schedule={name="constant", warmup=0}',
    'optimizer={name="sgd", lr=0.3}',
    "run={log_every=1000, eval_batches=1, sample=0, threads=1}",
)
EDGE = ((0.4, 100), (0.4, 20), (0.2, 100), (0.2, 20), (0.05, 100), (0.05, 20))
"""Each device's GFLOP/s and uplink in Mbit/s."""
NAMES = ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"]


def corpus(size: int = 8) -> Corpus:
    """The digits; at another `size`, as RGB images."""
    sys.path.insert(0, str(EXAMPLES / "models"))
    import digits  # pyright: ignore[reportMissingImports]

    whole = digits.corpus()
    if size != 8:
        parts = (whole.train, whole.held_out)
        larger = (F.interpolate(part.images, size).expand(-1, 3, -1, -1) for part in parts)
        whole = digits.Digits(*(digits.Images(one, part.labels) for one, part in zip(larger, parts, strict=True)))
    return whole


@dataclass(frozen=True)
class Run:
    """The evaluations of a run, with the simulated time of each."""

    evaluations: list[dict[str, Any]]
    seconds: list[float]
    done: Rehearsal

    def last(self, field: str, count: int = 1) -> float:
        return fmean(each[field] for each in self.evaluations[-count:])

    def events(self, kind: str) -> list[Any]:
        return [event.fields for trace in self.done.traces.values() for event in trace.events if event.kind == kind]


def run(recipe: str, cluster: Cluster, *settings: str) -> Run:
    job = jobs.load(EXAMPLES / "digits" / "job.toml", (*SETTINGS, *recipes.load(recipe).overrides, *settings))
    reports = list[Report]()
    done = rehearse(job, cluster, planning.plan(job, cluster), tell=reports.append).or_raise()
    evaluations = [dict(report.fields) for report in reports if report.kind == "eval"]
    ends = [event.at for event in done.traces[cluster.peers[0]].events if event.kind == "step"]
    return Run(evaluations, [ends[each["step"] - 1] for each in evaluations], done)


def first_below(target: float, run: Run, at: Sequence[float]) -> str:
    return next((f"{x:.3g}" for x, each in zip(at, run.evaluations, strict=True) if each["loss"] <= target), "never")


def wireless_edge() -> None:
    text = 'defaults.within_island = { latency = "1 ms", bandwidth = "100 Mbps" }\n' + "".join(
        f'[[host]]\nname = "h{k}"\nup = "{up} Mbps"\ndown = "100 Mbps"\n'
        f'[[device]]\nname = "d{k}"\nhost = "h{k}"\nspeed = "{speed} GFLOP/s"\nmemory = "2 GiB"\n'
        for k, (speed, up) in enumerate(EDGE)
    )
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "cluster.toml").write_text(text, encoding="utf-8")
        cluster = clusters.load(Path(folder) / "cluster.toml")
    common = ("run.steps=60", "run.eval_every=4", "mixing.period=1")

    def show(name: str, found: Run) -> None:
        seconds, loss = first_below(1.0, found, found.seconds), found.last("loss", 3)
        print(f"  {name:34}{seconds:>6} s to a loss of 1.0; {loss:.3f} after {found.seconds[-1]:.1f} s")

    show("wireless-edge", adapted := run("wireless-edge", cluster, *common, "batch={size=1536, micro=256}"))
    batches = list(adapted.events("allocation")[-1]["batches"].values())
    print(f"  its batch sizes: {batches}")
    for size in (256, round(fmean(batches)), 16):
        found = run("fedavg", cluster, *common, f"batch={{size={size * len(EDGE)}, micro={size}}}")
        show(f"equal batches of {size}", found)


def fedfnn() -> None:
    common = ("batch={size=200, micro=200}", "mixing.period=5", "mixing.clients=2", "run.steps=250", "run.eval_every=5")
    for recipe in ("fedavg", "fedfnn"):
        found = run(recipe, clusters.local(10), *common)
        rounds = first_below(0.7, found, range(1, 51))
        print(f"  {recipe:12}{rounds:>6} rounds to a loss of 0.7; {found.last('loss', 10):.3f} in rounds 41-50")
    print(f"  predictions were used in {sum(event['used'] for event in found.events('prediction'))} of 50 rounds")


def feddtl() -> None:
    common = (
        f'model={{factory="shoal.models.clip:classifier", loss="shoal.models.clip:loss", args.labels={NAMES}}}',
        *("model.args.layers=1", "data.args.size=32", 'optimizer={name="adamw", lr=3e-3}'),
        *("batch={size=96, micro=96}", "mixing.period=6", "run.steps=96"),
    )
    rows = {
        "FedAvg on both towers": ("fedavg",),
        "FedDTL, only supervised": ("feddtl", "mixing.supervised_rounds=16", "mixing.text_steps=8"),
        "FedDTL": ("feddtl", "mixing.supervised_rounds=8", "mixing.text_steps=8"),
    }
    for name, (recipe, *more) in rows.items():
        found = run(recipe, clusters.local(3), *common, *more)
        print(f"  {name:28}accuracy {found.last('accuracy'):.1%}, loss {found.last('loss'):.3f}")


def wide_mlp() -> torch.nn.Module:
    layers = (torch.nn.Linear(64, 256), torch.nn.ReLU(), torch.nn.Linear(256, 256), torch.nn.ReLU())
    return torch.nn.Sequential(torch.nn.Flatten(), *layers, torch.nn.Linear(256, 10))


def cg_fedllm() -> None:
    common = (
        *("model.factory=federated_systems:wide_mlp", 'model.adapt={name="lora", rank=16, average="plain"}'),
        *('optimizer={name="adamw", lr=3e-3}', "batch={size=128, micro=128}", "mixing.period=4", "run.steps=80"),
    )
    rows = {
        "uncompressed": ("fedavg",),
        "stopped after the warm-up": ("fedavg", "run.steps=12"),
        "autoencoder": ("cg-fedllm",),
        "fixed random projection": ("cg-fedllm", "mixing.encoder=random"),
        "random-k with error feedback": ("fedavg", "mixing.codec=random-k/0.03125/plain"),
        "signs with error feedback": ("fedavg", "mixing.codec=sign"),
    }
    for name, (recipe, *more) in rows.items():
        found = run(recipe, clusters.local(4), *common, *more)
        spans = list(found.done.traces.values())[-1].spans
        sent = [span.args for span in spans if span.lane == "send" and "update" in span.args.get("part", ())]
        print(f"  {name:32}loss {found.last('loss'):.3f}; the last update took {sent[-1]['bytes']:,} bytes")


BENCHMARKS = {"wireless-edge": wireless_edge, "fedfnn": fedfnn, "feddtl": feddtl, "cg-fedllm": cg_fedllm}

if __name__ == "__main__":
    for chosen in sys.argv[1:] or BENCHMARKS:
        print(f"{chosen}, simulated", flush=True)
        BENCHMARKS[chosen]()
