"""Time from `shoal join` to the first step, compared with the time to transfer the model.

    python benchmarks/joining.py            # about three minutes
    python benchmarks/joining.py --runs 3

Two hosts in a lab, 100 Mbit/s and 10 ms one way apart. One trains a GPT of 25 M parameters (100 MB in float32). The
other starts with nothing, and downloads the model and the state of the optimizer and the synchronisation algorithm.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal.processes.logs import read_events
from shoal.simulation import lab as labs
from shoal.simulation.lab import Lab

CLUSTER = """
[defaults.within_island]
latency = "10 ms"
bandwidth = "100 Mbps"
[[device]]
name = "home"
count = 2
speed = "20 GFLOP/s"
memory = "4 GiB"
"""
JOB = """
name = "big"
[model]
args = { width = 512, layers = 8, heads = 8 }
[data]
sequence = 32
[batch]
size = 2
micro = 1
[run]
steps = 1000000
threads = 1
log_every = 1
eval_batches = 1
checkpoint_interval = "0 s"
"""


@contextmanager
def shoal(lab: Lab, host: str, home: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command on a lab host, and stop it as Ctrl-C would on exit."""
    home.mkdir(exist_ok=True)
    own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
    command = lab.command(host, [sys.executable, "-m", "shoal", *words, "--json"])
    process = subprocess.Popen(command, cwd=home, env=os.environ | own, stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate()


def until(process: subprocess.Popen[str], kind: str) -> dict[str, Any]:
    assert process.stdout is not None
    return next(said for said in map(json.loads, process.stdout) if said["kind"] == kind)


def once(lab: Lab, folder: Path) -> tuple[float, float, float]:
    """Seconds from the command to the first step, the seconds of the transfer, and its bytes."""
    (folder / "host").mkdir()
    (folder / "host" / "job.toml").write_text(JOB)
    first, second = sorted(lab.hosts)
    with shoal(lab, first, folder / "host", "host", "job.toml", "--name", "host") as hosting:
        invitation = until(hosting, "invitation")["invitation"]
        until(hosting, "step")
        typed = time.monotonic()
        with shoal(lab, second, folder / "joiner", "join", invitation, "--name", "joiner") as joining:
            step = until(joining, "step")
            seconds = time.monotonic() - typed
            (log,) = (folder / "joiner").glob("runs/*/*/events/*.jsonl")
            at = {event.kind: event.at for event in reversed(read_events(log))}  # the first of each kind
            return seconds, at["start"] - at["met"], step["received_bytes"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=1)
    waits, ratios = [], []
    with tempfile.TemporaryDirectory() as name, labs.up(clusters.parse(CLUSTER)) as lab:
        for run in range(parser.parse_args().runs):
            folder = Path(name) / str(run)
            folder.mkdir()
            seconds, transfer, nbytes = once(lab, folder)
            rate = 8 * nbytes / transfer / 1e6
            waits.append(seconds)
            ratios.append(seconds / transfer)
            print(f"{nbytes / 1e6:.0f} MB in {transfer:.1f} s ({rate:.0f} Mbit/s), first step after {seconds:.1f} s")
    print(f"first step after {statistics.median(waits):.1f} s, {statistics.median(ratios):.2f} x the transfer")


if __name__ == "__main__":
    main()
