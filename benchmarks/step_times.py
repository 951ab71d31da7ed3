"""Accuracy of step time prediction: predicted, measured and replayed times.

    python benchmarks/step_times.py                  # 24 jobs in the lab: a quarter of an hour on two cores
    python benchmarks/step_times.py "two regions"    # the rows that begin like this: 5 minutes a cluster
    python benchmarks/step_times.py passes           # what models take on this processor, from its operators: 4 minutes
    python benchmarks/step_times.py recording        # what recording costs: two minutes

Rows: `shoal probe` measures a lab, `shoal simulate --timing` predicts from the file that comes out, with a fluid
network and with an adaptive one; `shoal train` measures in that lab, whose devices keep the speeds of its file, and
`shoal explain` replays the run. A step time is the mean from the third step to the last, over workers. Passes:
operators are timed once, and the fitted costs are compared with whole passes of models that were not measured.
"""

from __future__ import annotations

import io
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import torch

from shoal import job as jobs
from shoal.cli.main import main as shoal_here
from shoal.core import loading
from shoal.core.durations import seconds_of
from shoal.core.graph.loss import total_and_weight
from shoal.planners.costs.profile import read as read_profile
from shoal.processes.logs import last_session, read_events

STEPS, WARMUP = 11, 3
VOID = 0.02
"""A run whose computation overran its pace by this much is discarded."""
SECONDS = 60
"""For timing operators."""
JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
CLUSTER = """
[[island]]
name = "A"
[[island]]
name = "B"
[defaults.within_island]
latency = "{inner[0]}"
bandwidth = "{inner[1]}"
[defaults.between_islands]
latency = "{outer[0]}"
bandwidth = "{outer[1]}"
[[device]]
name = "a"
island = "A"
count = {count[0]}
speed = "2.4 GFLOP/s"
memory = "1 GiB"
memory_bandwidth = "0.6 GB/s"
[[device]]
name = "b"
island = "B"
count = {count[1]}
speed = "1.8 GFLOP/s"
memory = "1 GiB"
memory_bandwidth = "0.45 GB/s"
"""
CLUSTERS = {
    "LAN": CLUSTER.format(inner=("0.3 ms", "1 Gbps"), outer=("0.3 ms", "1 Gbps"), count=(2, 2)),
    "two regions": CLUSTER.format(inner=("1 ms", "500 Mbps"), outer=("20 ms", "100 Mbps"), count=(2, 2)),
    "one slow link": CLUSTER.format(inner=("2 ms", "300 Mbps"), outer=("10 ms", "50 Mbps"), count=(3, 1)),
}
MODELS = {
    "small": ("model.args={layers=4, width=64, heads=4}", "data.sequence=64", "batch={size=32, micro=4}"),
    "large": ("model.args={layers=4, width=128, heads=4}", "data.sequence=64", "batch={size=16, micro=2}"),
}
KINDS = {
    "all-reduce": ("mixing={name='all-reduce'}",),
    "gossip": ("mixing={name='gossip', topology='one-peer-exponential'}",),
    "pipeline": ("mixing={name='all-reduce'}", "plan.name='even'"),
    "hybrid": ("mixing={name='all-reduce'}", "plan.name='op-fence'", "plan.replicas=2"),
}
ALWAYS = (
    "schedule.warmup=1",
    "run.log_every=100",
    "run.eval_every=0",
    "run.eval_batches=1",
    "run.checkpoint_every=0",
    "run.sample=0",
    "run.threads=1",
)
SHAPES = [
    ("{layers=2, width=64, heads=4}", 64, 8),
    ("{layers=4, width=128, heads=4}", 64, 4),
    ("{layers=4, width=128, heads=8}", 128, 8),
    ("{layers=2, width=256, heads=4}", 64, 8),
    ("{layers=6, width=192, heads=6}", 96, 4),
    ("{layers=2, width=384, heads=6}", 128, 2),
    ("{layers=8, width=256, heads=8}", 128, 2),
    ("{layers=3, width=320, heads=5}", 256, 1),
]
"""Models, lengths of sequences, and samples of a micro-batch."""
CLOCK = """
import os, time, timeit
from shoal.processes import logs
from shoal.utils.trace import Span, Trace

write, spent, first, known = logs.write_spans, [], [], [0]

def clocked(file, spans, **last):
    first or first.append(time.process_time())  # imports are over
    began = time.thread_time()
    write(file, spans, **last)
    spent.append(time.thread_time() - began)
    if last:
        trace = Trace()
        keep = lambda: trace.span(Span("me", "send", "grads", 1.0, 2.0, {"to": "you"}))
        keeping = timeit.timeit(keep, timer=time.thread_time, number=10_000)
        with open(f"{os.path.dirname(__file__)}/{os.getpid()}.spent", "w") as told:
            all_s = time.process_time() - first[0]
            told.write(f"{sum(spent) + keeping / 10_000 * known[0]} {all_s}")
    else:
        known[0] += len(spans)

logs.write_spans = clocked
"""
"""A `sitecustomize` that makes each process report the CPU time spent recording and writing spans."""


@dataclass(frozen=True)
class Ran:
    """The newest run of a folder."""

    folder: Path
    step_s: float
    debt: float


def shoal(*arguments: str, **environment: str) -> str:
    """The command's output. Real workers, labs and measurements run under a separate process."""
    if arguments[0] in ("simulate", "explain"):
        out, err = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            try:
                shoal_here(arguments)
            except SystemExit as ended:
                if ended.code:
                    raise RuntimeError(f"shoal {' '.join(arguments)}: {err.getvalue()}") from None
        return out.getvalue()
    command, around = [sys.executable, "-m", "shoal", *arguments], {**os.environ, **environment}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=around)
    if done.returncode:
        sys.exit(f"shoal {' '.join(arguments)}: {done.stderr}")
    return done.stdout


def options(settings: Sequence[str], runs: Path, cluster: Path | None = None, steps: int = STEPS) -> list[str]:
    sets = [word for setting in (*ALWAYS, *settings) for word in ("--set", setting)]
    where = [] if cluster is None else ["--cluster", str(cluster)]
    return [str(JOB), *where, "--steps", str(steps), "--runs", str(runs), *sets]


def run(*command: str, settings: Sequence[str], cluster: Path, runs: Path) -> Ran:
    before = set(runs.glob("*/*"))
    shoal(*command, *options(settings, runs, cluster))
    (root,) = set(runs.glob("*/*")) - before
    return read(root)


def read(root: Path) -> Ran:
    """The run in this folder."""
    logs = last_session({path.stem: read_events(path) for path in (root / "events").glob("*.jsonl")})
    steps, debts = [], [0.0]
    for events in logs.values():
        at = [event.at for event in events if event.kind == "step"]
        steps.append((at[-1] - at[WARMUP - 1]) / (len(at) - WARMUP))
        debts += [e.fields["debt_s"] / e.fields["asked_s"] for e in events if e.kind == "pace"]
    return Ran(root, statistics.mean(steps), max(debts))


@contextmanager
def lab(cluster: Path) -> Iterator[str]:
    """The name of a lab of these machines; a run in it may use another cluster file."""
    name = f"prediction-{os.getpid()}"
    shoal("lab", "up", str(cluster), "--name", name)
    try:
        yield name
    finally:
        shoal("lab", "down", name)


def summary(what: str, errors: Sequence[float]) -> None:
    sizes = sorted(map(abs, errors))
    if sizes:
        late = sizes[min(len(sizes) - 1, int(0.95 * len(sizes)))]
        print(f"{what}: median {statistics.median(sizes):.1%} off, 95th percentile {late:.1%}, worst {sizes[-1]:.1%}")


def one(row: str, settings: Sequence[str], cluster: Path, up: str) -> dict[str, float]:
    """Predict, train in the lab that is `up`, and replay. Returns the errors, or nothing for a discarded run."""
    where = {"cluster": cluster, "runs": cluster.parent / "runs"}
    networks = {name: (*settings, f"simulate.network={name!r}") for name in ("fluid", "adaptive")}
    predicted = {name: run("simulate", "--timing", settings=each, **where) for name, each in networks.items()}
    ran = run("train", "--world", "lab", "--lab", up, settings=settings, **where)
    found = json.loads(shoal("explain", str(ran.folder), "--json", "--what-if", "device 0 at 1x"))
    errors = {name: each.step_s / ran.step_s - 1.0 for name, each in predicted.items()}
    errors["replayed"] = found["replayed_s"] / found["step_s"] - 1.0
    times = "  ".join(f"{each.step_s:7.3f} s" for each in (*predicted.values(), ran))
    void = "  void" if ran.debt > VOID else ""
    print(f"{row:30}{times}  {'  '.join(f'{e:+8.1%}' for e in errors.values())}  {ran.debt:.1%}{void}", flush=True)
    return {} if void else errors


def table(folder: Path, wanted: Sequence[str]) -> None:
    rows = [(c, m, k) for c in CLUSTERS for m in MODELS for k in KINDS]
    rows = [row for row in rows if not wanted or any(", ".join(row).startswith(each) for each in wanted)]
    if not rows:
        sys.exit(f"no such row; they are CLUSTER, MODEL, KIND of {[*CLUSTERS]}, {[*MODELS]}, {[*KINDS]}")
    print("cluster, model, job               fluid   adaptive   measured     off by   adaptive  replayed  pace debt")
    off: dict[str, list[float]] = {"fluid": [], "adaptive": [], "replayed": []}
    for cluster in dict.fromkeys(row[0] for row in rows):
        true, probed = folder / f"{cluster}.toml", folder / f"{cluster}, probed.toml"
        true.write_text(CLUSTERS[cluster], encoding="utf-8")
        shoal("probe", "--lab", "--cluster", str(true), "--out", str(probed), "--seconds", "1")
        with lab(true) as up:
            for _, model, kind in (row for row in rows if row[0] == cluster):
                errors = one(", ".join((cluster, model, kind)), (*MODELS[model], *KINDS[kind]), probed, up)
                for what, error in errors.items():
                    off[what].append(error)
    for what, errors in off.items():
        summary(what, errors)


def passes(folder: Path) -> None:
    """Forward and backward times of whole models in this process, compared with predictions from their operators."""
    torch.set_num_threads(1)
    learned = folder / "operators.json"
    shoal("probe", "--operators", "--device", "cpu", "--seconds", str(SECONDS), "--out", str(learned))
    curves = {curve.operator: curve for curve in read_profile(learned).operators}
    off = []
    for args, length, micro in SHAPES:
        settings = [*ALWAYS, f"model.args={args}", f"data.sequence={length}", f"batch.micro={micro}"]
        job = jobs.load(JOB, settings)
        loaded = loading.load(job)
        captured = loading.capture(job, loaded)
        layers = [seconds_of(captured, layer, curves, micro) for layer in captured.graph.layers]
        predicted, times = sum(each.forward_s + each.backward_s for each in layers), []
        batch = loaded.corpus.train.batch(list(range(micro)))
        for _ in range(30):
            began = time.monotonic()
            total, _ = total_and_weight(loaded.loss, loaded.model, batch)
            total.backward()
            times.append(time.monotonic() - began)
        measured = statistics.median(times[5:])
        off.append(predicted / measured - 1.0)
        what = f"{args}, {micro} x {length}"
        print(f"{what:50}{predicted * 1e3:8.2f} ms {measured * 1e3:8.2f} ms  {off[-1]:+7.1%}", flush=True)
    summary("passes, from operators", off)


def recording(folder: Path) -> None:
    """The share of workers' processor time that keeping and writing spans takes."""
    (folder / "sitecustomize.py").write_text(CLOCK, encoding="utf-8")
    for model in MODELS:
        for kind in ("all-reduce", "hybrid"):
            settings = (*MODELS[model], *KINDS[kind])
            shoal("train", *options(settings, folder / "runs", steps=60), PYTHONPATH=str(folder))
            spent = [tuple(map(float, path.read_text().split())) for path in folder.glob("*.spent")]
            for path in folder.glob("*.spent"):
                path.unlink()
            recorded, all_s = map(sum, zip(*spent, strict=True))
            print(f"recording, {model} model, {kind}: {recorded / all_s:.2%} of {len(spent)} workers' {all_s:.0f} s")


ALONE = {"passes": passes, "recording": recording}


def main(arguments: Sequence[str]) -> int:
    began = time.monotonic()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # a lab that is up ends with this, too
    with tempfile.TemporaryDirectory() as name:
        if arguments and arguments[0] in ALONE:
            ALONE[arguments[0]](Path(name))
        else:
            table(Path(name), arguments)
    print(f"{time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
