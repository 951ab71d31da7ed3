"""The cost of offloading: time per sample with `shoal.memory`, against fully resident training.

    python benchmarks/out_of_core.py                          # all choices, some minutes on two cores
    python benchmarks/out_of_core.py --rounds 5 window
    python benchmarks/out_of_core.py --fill                   # the largest micro-batches in the same memory
    python benchmarks/out_of_core.py --long offload=48        # time per sample at such a micro-batch size

A GPT of 7 million parameters on one CPU thread, offloading to disk. Each strategy has its own process, and they
alternate step by step so that all see the same machine load. Prints the median ratio of adjacent steps to resident
training, the time spent in transfers, and the time that computation stalled on them. ``--fill`` and ``--long`` use a
GPT of 2.4 million parameters with longer sequences, whose activations exceed its state.

Result of `--fill`, without huge pages: 550 MB hold 4 samples, 10 with checkpointing, 56 with `offload` and 72 with
`window`. A sample then takes 1.39, 2.30 and 2.56 times as long.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import resource
import statistics
import tempfile
import time
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

import torch

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.devices.heap import build_data_bytes
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.worker.worker import assemble
from shoal.utils.trace import Span, Trace
from shoal.worlds.process import run_process

JOB = """
model.args = { layers = 9, width = 256, heads = 4 }
data = { source = "files", files = ["text.txt"], sequence = 128 }
run.threads = 1
"""
LONG = ("model.args={layers=12, width=128, heads=4}", "data.sequence=256")
MICRO, WARMUP = 4, 1
TWICE = "plan.recompute=true"
CHOICES = {
    "resident": ['memory={name="resident"}'],
    "recomputed": [TWICE],
    "offload": ['memory={name="offload"}'],
    "window": ['memory={name="window"}'],
    "window for one piece": ['memory={name="window", room="1 B"}'],
    "window for all": ['memory={name="window", room="1 GB"}'],
}
"""Without room for two pieces nothing can be fetched ahead."""
SMALL = {
    "resident": CHOICES["resident"],
    "recomputed": CHOICES["recomputed"],
    "offload": CHOICES["offload"],
    "window": ['memory={name="window", activations="0 B"}'],
    "offload, recomputed": ['memory={name="offload"}', TWICE],
    "window, recomputed": ['memory={name="window", activations="0 B"}', TWICE],
}
"""Settings that keep few activations on the device."""

processes = multiprocessing.get_context("forkserver")
processes.set_forkserver_preload(["torch._dynamo", "shoal.runtime.worker", "shoal.worlds.process"])


def planned(folder: str, settings: Sequence[str], micro: int) -> tuple[Job, str]:
    """A job with one micro-batch per step, and its plan. Planning takes memory, so it is done outside the workers."""
    job = jobs.load(Path(folder) / "job.toml", [*settings, f"batch={{size={micro}, micro={micro}}}"])
    return job, planning.plan(job, clusters.local(1)).to_json()


def be(job: Job, plan: str, turn: Connection) -> None:
    """The process of one choice."""
    torch.set_num_threads(1)
    trace = Trace()

    async def program(world: World) -> None:
        parts, t = assemble(world, job, Plan.from_json(plan)), 0
        while await asyncio.to_thread(turn.recv):
            trace.spans.clear()
            began = time.perf_counter()
            await parts.trainer.step(t)
            seconds, t = time.perf_counter() - began, t + 1
            turn.send((seconds, *moved(trace.spans)))

    run_process(program, me="worker-0", peers=["worker-0"], seed=0, threads=1, trace=trace)


def moved(spans: Iterable[Span]) -> tuple[float, float]:
    """Seconds spent in transfers, and seconds that computation stalled on them."""
    moving = sum(s.stop - s.start for s in spans if s.lane in ("to_device", "to_host"))
    return moving, sum(s.stop - s.start for s in spans if s.lane == "stall")


def rounds(
    folder: str, settings: Mapping[str, Sequence[str]], micros: Mapping[str, int], count: int
) -> dict[str, list[tuple[float, float, float]]]:
    """Strategy → for each step, its seconds per sample and those of `moved`."""
    found: dict[str, list[tuple[float, float, float]]] = {choice: [] for choice in micros}
    turns = dict[str, Connection]()
    for choice, micro in micros.items():
        turns[choice], theirs = processes.Pipe()
        args = *planned(folder, settings[choice], micro), theirs
        processes.Process(target=be, args=args, daemon=True).start()
    for n in range(count + WARMUP):
        for choice, turn in turns.items():
            turn.send(True)
            seconds, moving, stalled = (each / micros[choice] for each in turn.recv())
            if n >= WARMUP:
                found[choice].append((seconds, moving, stalled))
    for turn in turns.values():
        turn.send(False)
    return found


def fits(folder: str, settings: Sequence[str], micro: int, limit: int) -> bool:
    """Whether a process limited to `limit` bytes can do two steps with this micro-batch size."""
    process = processes.Process(target=try_it, args=(*planned(folder, settings, micro), limit))
    process.start()
    process.join()
    return process.exitcode == 0


def try_it(job: Job, plan: str, limit: int) -> None:
    torch.set_num_threads(1)
    limit += int(build_data_bytes())
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))

    async def program(world: World) -> None:
        parts = assemble(world, job, Plan.from_json(plan))
        for t in range(2):
            await parts.trainer.step(t)

    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # it may fail
    run_process(program, me="worker-0", peers=["worker-0"], seed=0, threads=1)


def largest(folder: str, settings: Sequence[str], limit: int) -> int:
    """The largest micro-batch size that fits, to within an eighth; `MICRO` is known to fit."""
    low, high = MICRO, 2 * MICRO
    while fits(folder, settings, high, limit):
        low, high = high, 2 * high
    while high - low > max(1, low // 8):
        middle = (low + high) // 2
        low, high = (middle, high) if fits(folder, settings, middle, limit) else (low, middle)
    return low


def compare(folder: str, settings: Mapping[str, Sequence[str]], micros: Mapping[str, int], count: int) -> None:
    """Time per sample."""
    found = rounds(folder, settings, micros, count)
    print(f"{'':22}{'samples':>8}{'s/sample':>10}{'x resident':>12}{'moving':>9}{'stalled':>9}")
    for choice, steps in found.items():
        ratio = statistics.median(a[0] / b[0] for a, b in zip(steps, found["resident"], strict=True))
        seconds, moving, stalled = (statistics.median(column) for column in zip(*steps, strict=True))
        print(f"{choice:22}{micros[choice]:8}{seconds:10.3f}{ratio:12.2f}{moving:9.3f}{stalled:9.3f}")


def fill(folder: str, settings: Mapping[str, Sequence[str]], choices: Iterable[str]) -> None:
    """Largest micro-batches in as much memory as resident training takes for one of `MICRO` samples."""
    sizes = range(300, 900, 10)
    limit = sizes[bisect_left(sizes, True, key=lambda mb: fits(folder, settings["resident"], MICRO, mb * 10**6))]
    for choice in choices:
        print(f"{choice}={largest(folder, settings[choice], limit * 10**6)}  # in {limit} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--long", action="store_true", help="use the model whose activations exceed its state")
    parser.add_argument("--fill", action="store_true", help="look for its largest micro-batches instead")
    parser.add_argument("choices", nargs="*", help="CHOICE or CHOICE=SAMPLES; default: all")
    asked = parser.parse_args()
    long = asked.long or asked.fill
    known = SMALL if long else CHOICES
    settings = {name: [*(LONG if long else ()), *said] for name, said in known.items()}
    micros = {"resident": MICRO}
    for choice in asked.choices or known:
        name, _, samples = choice.partition("=")
        micros[name] = int(samples or MICRO)
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as folder:
        (Path(folder) / "job.toml").write_text(JOB, encoding="utf-8")
        (Path(folder) / "text.txt").write_text("".join(f"line {n}: {n * n % 97} fish\n" for n in range(9000)))
        if asked.fill:
            fill(folder, settings, micros)
        else:
            compare(folder, settings, micros, asked.rounds)


if __name__ == "__main__":
    main()
