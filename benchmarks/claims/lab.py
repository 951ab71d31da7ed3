"""Runs a `Row` with `shoal train`, as unpaced processes behind the lab's emulated links."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from rows import SEED, Result, Row, cluster_of, result_of, settings_of

from shoal.processes.logs import read_events
from shoal.utils.trace import Event

sys.path.append(str(Path(__file__).parents[1]))

import _cores
import _memory

SHOAL = (sys.executable, "-m", "shoal")
DEADLINE_S = 1200.0


def shoal(*arguments: str) -> str:
    """The output of a command. It can import `workloads`, whichever folder its job is in."""
    folders = filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent)])
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(folders)}
    command = [*SHOAL, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    if done.returncode:
        raise RuntimeError(f"shoal {arguments[0]} has ended with status {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout


def arguments_of(row: Row, scratch: Path, seed: int = SEED) -> list[str]:
    """The job, cluster and settings of `row` on a command line."""
    cluster = scratch / "cluster.toml"
    cluster.write_text(cluster_of(row), encoding="utf-8")
    return [str(row.job), "--cluster", str(cluster), *(f"--set={setting}" for setting in settings_of(row, seed))]


@contextmanager
def trained(row: Row, seed: int = SEED) -> Iterator[tuple[Path, list[Any]]]:
    """The folder of a finished run, and its reports."""
    with tempfile.TemporaryDirectory() as scratch:
        place = ("--world", "lab", "--no-pace", "--runs", scratch)
        output = shoal("train", *arguments_of(row, Path(scratch), seed), *place, "--json")
        yield next(Path(scratch).glob("*/1")), [json.loads(line) for line in output.splitlines()]


def measure(row: Row, *, seed: int = SEED) -> Result:
    """Times are counted from the start of each worker's first step."""
    with trained(row, seed) as (folder, reports):
        events = [event for path in folder.glob("events/*.jsonl") for event in _since_start(path)]
    return result_of(events, [report for report in reports if report["kind"] == "eval"], reports[-1]["sent_bytes"])


def measure_with_memory(row: Row, seed: int) -> tuple[Result, int]:
    """Runs a single worker, outside the lab. Also returns the peak of its anonymous and shared memory."""
    with tempfile.TemporaryDirectory() as scratch:
        command = [*SHOAL, "train", *arguments_of(row, Path(scratch), seed), "--runs", scratch]
        done = _memory.run(command, timeout=DEADLINE_S)
        if done.code:
            raise RuntimeError(f"shoal train has ended with status {done.code}: {done.output[-2000:]}")
        events = _since_start(next(Path(scratch).glob("*/1/events/*.jsonl")))
    return result_of(events, [], 0), max(process.anonymous for process in done.processes)


def _since_start(path: Path) -> list[Event]:
    events = read_events(path)
    start = next(event.at for event in events if event.kind == "start")
    return [replace(event, at=event.at - start) for event in events]


@contextmanager
def second_core_half_occupied() -> Iterator[None]:
    with subprocess.Popen(_cores.pinned([1], sys.executable, "-c", "while True: pass")) as busy_loop:
        try:
            yield
        finally:
            busy_loop.kill()
