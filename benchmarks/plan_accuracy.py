"""How well plans predict the peak memory and the step time of published models.

    python benchmarks/plan_accuracy.py test.jsonl                  all jobs, about twenty minutes
    python benchmarks/plan_accuracy.py test.jsonl --jobs 135m-lora gpt2-full

The data are records with a question and an answer, such as GSM8K's. Each job takes the route of a user: `shoal probe`,
`shoal plan`, `shoal train`, unpaced, with one core for each worker. It is planned again afterwards, and the mean of
both predictions counts. Memory is anonymous and shared memory; mapped files are shown separately. Exits with 1 if a
worker takes more memory than was predicted for it. Linux only.

Step times mean something only on an otherwise idle machine with two cores. A virtual machine's cores may change their
speed between planning and training, so the last column scales the prediction by the speed of a matrix product.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from math import isnan, nan
from pathlib import Path
from statistics import fmean, median

import _cores
import _memory

from shoal import cluster as clusters
from shoal.analysis.probe import blocks
from shoal.core.plan import Plan
from shoal.utils.text import aligned

SHOAL = (sys.executable, "-m", "shoal")
SMALL, MEDIUM = "HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct"
GPT2 = "distilbert/distilgpt2"
LORA, NF4 = 'model.adapt = { name = "lora" }', 'model.adapt = { name = "lora", frozen = "nf4" }'
STAGES, RECOMPUTE = 'plan.name = "equal-compute"', "plan.recompute = true"
GAUGE_INTERVAL_S = 0.2
AFTER_TIMING_S = 1.5
"""About how long `shoal plan` goes on after it has timed the blocks."""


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
    """Args:
    workers: name → (predicted bytes, its process).
    scaled_s: the prediction, for the speed that the cores had during the steps.
    """

    workers: dict[str, tuple[float, _memory.Process]]
    predicted_s: float
    scaled_s: float
    measured_s: float

    @property
    def errors(self) -> tuple[float, float]:
        return self.predicted_s / self.measured_s - 1, self.scaled_s / self.measured_s - 1


def shoal(cores: int, *words: str, cwd: Path) -> str:
    program = _cores.pinned(range(cores), *SHOAL, *words)
    done = subprocess.run(program, cwd=cwd, capture_output=True, text=True, timeout=900, check=False)
    if done.returncode:
        sys.exit(f"shoal {' '.join(words)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def predict(name: str, cores: int, folder: Path) -> tuple[float, float]:
    """The predicted step time, and the speed of the cores while the blocks were timed."""
    with _cores.speeds(cores, GAUGE_INTERVAL_S) as speeds:
        plan = json.loads(shoal(cores, "plan", f"{name}.toml", "--json", cwd=folder))
    timed_until = time.monotonic() - AFTER_TIMING_S
    return plan["prediction"]["step_s"], speeds.mean(timed_until - blocks.SECONDS, timed_until)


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
    began = time.monotonic()
    with _cores.speeds(case.workers, GAUGE_INTERVAL_S) as speeds:
        run = _memory.run(_cores.pinned(range(case.workers), *SHOAL, "train", f"{name}.toml"), cwd=folder, timeout=1800)
    predictions += [predict(name, case.workers, folder) if timed else (nan, nan)]
    if run.code:
        sys.exit(f"shoal train {name}.toml failed:\n{run.output}")
    plan = Plan.from_json((folder / "runs" / name / "1" / "plan.json").read_text())
    loads = plan.prediction.loads if plan.prediction else {}
    told = {peer: loads[peer].memory_bytes if loads else plan.costs.memory_of(peer) for peer in plan.peers}
    largest = sorted(run.processes[1:], key=lambda process: -process.anonymous)[: len(told)]
    started = sorted(largest, key=lambda process: process.pid)  # workers start in the order of their names
    ends = [at for at, line in run.lines if re.match(r"step +[1-9]\d*/\d+\s+loss", line)]
    speed = speeds.mean(began + ends[0], began + ends[-1])
    return Result(
        workers={peer: (told[peer], each) for peer, each in zip(plan.peers, started, strict=True)},
        predicted_s=fmean(step_s for step_s, _ in predictions),
        scaled_s=fmean(step_s * then / speed for step_s, then in predictions),
        measured_s=(ends[-1] - ends[0]) / (len(ends) - 1),
    )


def rows(name: str, result: Result) -> list[list[str]]:
    times = [f"{result.predicted_s:.2f} s", f"{result.measured_s:.2f} s", *(f"{off:+.1%}" for off in result.errors)]
    times = ["–"] * 4 if isnan(result.predicted_s) else times
    found = []
    for peer, (predicted, process) in result.workers.items():
        sizes = [f"{nbytes / 1e6:.0f} MB" for nbytes in (predicted, process.anonymous)]
        memory = [*sizes, f"{predicted / process.anonymous - 1:+.1%}", f"{process.mapped / 1e6:.0f} MB"]
        found.append(["", peer, *memory, "", "", "", ""] if found else [name, peer, *memory, *times])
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
    table = [["job", "worker", "predicted", "peak", "off", "mapped", "predicted step", "measured", "off", "scaled"]]
    print("\n".join(aligned(table + [row for name, result in results.items() for row in rows(name, result)])))
    memory = [told / each.anonymous - 1 for result in results.values() for told, each in result.workers.values()]
    print(f"\nmemory: {min(memory):+.1%} to {max(memory):+.1%} (required: never below; target: at most +15 %)")
    if not asked.memory_only:
        for column, label in enumerate(("step time", "scaled step time")):
            errors = [abs(result.errors[column]) for result in results.values()]
            print(f"{label}: {median(errors):.1%} off in the median, {max(errors):.1%} at most (target: 10 %)")
    return int(min(memory) < 0.0)


if __name__ == "__main__":
    sys.exit(main())
