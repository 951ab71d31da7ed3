"""How well plans predict the peak memory and the step time of published models.

    python benchmarks/plan_accuracy.py test.jsonl                  all jobs, about a quarter of an hour
    python benchmarks/plan_accuracy.py test.jsonl --jobs 135m-lora gpt2-full

The data are records with a question and an answer, such as GSM8K's. Each job takes the route of a user: `shoal probe`,
`shoal plan`, `shoal train`, unpaced, with one core for each worker. It is planned again afterwards, and the mean of
both predictions counts. Memory is anonymous and shared memory; mapped files are shown separately. Exits with 1 if a
worker takes more memory than was predicted for it. Linux only.

Step times mean something only on an otherwise idle machine with two cores, whose speed is steady.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from math import isnan, nan
from pathlib import Path
from statistics import fmean, median

import _cores
import _memory

from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.utils.text import aligned

SHOAL = (sys.executable, "-m", "shoal")
SMALL, MEDIUM = "HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct"
GPT2 = "distilbert/distilgpt2"
LORA, NF4 = 'model.adapt = { name = "lora" }', 'model.adapt = { name = "lora", frozen = "nf4" }'
STAGES, RECOMPUTE = 'plan.name = "equal-compute"', "plan.recompute = true"
SAMPLING_S = 0.25
"""Sampling memory more often would slow the workers that are timed. The kernel's own peak covers the gaps."""


@dataclass(frozen=True)
class Case:
    model: str
    workers: int
    sequence: int
    batch: int
    micro: int
    lines: tuple[str, ...] = ()


JOBS = {
    "135m-lora": Case(SMALL, 1, 512, 1, 1, (LORA,)),
    "135m-nf4-parallel": Case(SMALL, 2, 256, 2, 1, (NF4,)),
    "135m-full": Case(SMALL, 1, 192, 2, 2),
    "135m-lora-stages": Case(SMALL, 2, 256, 4, 1, (LORA, STAGES)),
    "360m-lora-recompute": Case(MEDIUM, 1, 256, 1, 1, (LORA, RECOMPUTE)),
    "360m-nf4-stages": Case(MEDIUM, 2, 192, 2, 1, (NF4, STAGES)),
    "gpt2-full": Case(GPT2, 2, 256, 2, 1),
    "gpt2-lora-long": Case(GPT2, 1, 1024, 1, 1, (LORA,)),
    "gpt2-full-stages-recompute": Case(GPT2, 2, 256, 4, 2, (STAGES, RECOMPUTE)),
}


@dataclass(frozen=True)
class Result:
    """`workers` maps each name to its predicted bytes and its process."""

    workers: dict[str, tuple[float, _memory.Process]]
    predicted_s: float
    measured_s: float

    @property
    def error(self) -> float:
        return self.predicted_s / self.measured_s - 1


def peak_bytes(process: _memory.Process) -> int:
    return max(process.anonymous, process.resident - process.mapped)


def shoal(cores: int, *words: str, cwd: Path) -> str:
    program = _cores.pinned(range(cores), *SHOAL, *words)
    done = subprocess.run(program, cwd=cwd, capture_output=True, text=True, timeout=900, check=False)
    if done.returncode:
        sys.exit(f"shoal {' '.join(words)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def predict(name: str, cores: int, folder: Path) -> float:
    return json.loads(shoal(cores, "plan", f"{name}.toml", "--json", cwd=folder))["prediction"]["step_s"]


def measure(name: str, case: Case, data: Path, steps: int, folder: Path, *, timed: bool) -> Result:
    cluster = f"cluster-{case.workers}.toml"
    if not timed:
        (folder / cluster).write_text(clusters.dump(clusters.local(case.workers)))
    elif not (folder / cluster).exists():
        shoal(case.workers, "probe", "--workers", str(case.workers), "--seconds", "1", "--out", cluster, cwd=folder)
    lines = [
        f'name = "{name}"',
        f'cluster = "{cluster}"',
        f"model.pretrained = {json.dumps(case.model)}",
        f'data = {{ source = "records", files = [{json.dumps(str(data))}], sequence = {case.sequence} }}',
        f"batch = {{ size = {case.batch}, micro = {case.micro} }}",
        f'run = {{ steps = {steps}, log_every = 1, eval_batches = 1, threads = 1, precision = "float32" }}',
    ]
    (folder / f"{name}.toml").write_text("\n".join([*lines, *case.lines, ""]))
    predictions = [predict(name, case.workers, folder)] if timed else []
    training = _cores.pinned(range(case.workers), *SHOAL, "train", f"{name}.toml")
    run = _memory.run(training, cwd=folder, timeout=1800, interval_s=SAMPLING_S)
    predictions += [predict(name, case.workers, folder) if timed else nan]
    if run.code:
        sys.exit(f"shoal train {name}.toml failed:\n{run.output}")
    plan = Plan.from_json((folder / "runs" / name / "1" / "plan.json").read_text())
    loads = plan.prediction.loads if plan.prediction else {}
    told = {peer: loads[peer].memory_bytes if loads else plan.costs.memory_of(peer) for peer in plan.peers}
    largest = sorted(run.processes[1:], key=lambda process: -process.anonymous)[: len(told)]
    started = sorted(largest, key=lambda process: process.pid)  # workers start in the order of their names
    ends = [at for at, line in run.lines if re.match(r"step +[1-9]\d*/\d+\s+loss", line)]
    return Result(
        workers={peer: (told[peer], each) for peer, each in zip(plan.peers, started, strict=True)},
        predicted_s=fmean(predictions),
        measured_s=(ends[-1] - ends[0]) / (len(ends) - 1),
    )


def rows(name: str, result: Result) -> list[list[str]]:
    times = [f"{result.predicted_s:.2f} s", f"{result.measured_s:.2f} s", f"{result.error:+.1%}"]
    times = ["–"] * 3 if isnan(result.predicted_s) else times
    found = []
    for peer, (predicted, process) in result.workers.items():
        sizes = [f"{nbytes / 1e6:.0f} MB" for nbytes in (predicted, peak_bytes(process))]
        memory = [*sizes, f"{predicted / peak_bytes(process) - 1:+.1%}", f"{process.mapped / 1e6:.0f} MB"]
        found.append(["", peer, *memory, "", "", ""] if found else [name, peer, *memory, *times])
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="a JSON-lines file of questions and answers")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=[*JOBS], metavar="JOB", help=", ".join(JOBS))
    parser.add_argument("--steps", type=int, default=6, help="of each job, at least 2; the first one is not timed")
    parser.add_argument("--memory-only", action="store_true", help="time nothing, as on a machine that is busy")
    asked = parser.parse_args()
    data, steps = asked.data.resolve(), max(2, asked.steps)
    results = {}
    with tempfile.TemporaryDirectory(prefix="shoal-accuracy-") as folder:
        for name in asked.jobs:
            results[name] = measure(name, JOBS[name], data, steps, Path(folder), timed=not asked.memory_only)
            print("\n".join(aligned(rows(name, results[name]))), file=sys.stderr, flush=True)
    table = [["job", "worker", "predicted", "peak", "off", "mapped", "predicted step", "measured", "off"]]
    print("\n".join(aligned(table + [row for name, result in results.items() for row in rows(name, result)])))
    memory = [told / peak_bytes(each) - 1 for result in results.values() for told, each in result.workers.values()]
    print(f"\nmemory: {min(memory):+.1%} to {max(memory):+.1%} (required: never below; target: at most +15 %)")
    if not asked.memory_only:
        errors = [abs(result.error) for result in results.values()]
        print(f"step time: {median(errors):.1%} off in the median, {max(errors):.1%} at most (target: 10 %)")
    return int(min(memory) < 0.0)


if __name__ == "__main__":
    sys.exit(main())
