"""The overhead of `shoal watch`: step times of one run, alternately watched and unwatched.

    python benchmarks/watching.py               # a minute and a half, on two idle cores
    python benchmarks/watching.py --turns 3

The four workers of `examples/first-light/job.toml`, made small, train on this machine. ``shoal watch`` serves the page
to one reader, and is stopped (SIGSTOP) in every second turn. Prints the ratio of median step times, watched to
unwatched, and the watcher's share of one processor.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from itertools import pairwise
from pathlib import Path

from shoal.analysis.report.measured import run_folder
from shoal.runtime.launch.logs import read_events

JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
SETTINGS = ("model.args={layers=2, width=64, heads=4}", "data.sequence=64", "batch.size=16", "run.eval_every=0")
SHOAL = [sys.executable, "-m", "shoal"]
SETTLE_S = 1.0
"""Steps that are ignored after each switch."""


def main() -> None:
    asked = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    asked.add_argument("--turns", type=int, default=5, help="of each kind")
    asked.add_argument("--seconds", type=float, default=7.0, help="of a turn")
    options = asked.parse_args()
    with tempfile.TemporaryDirectory() as runs:
        words = ["train", str(JOB), "--steps", "1000000", "--runs", runs, "--json"]
        command = [*SHOAL, *words, *(word for setting in SETTINGS for word in ("--set", setting))]
        training = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        try:
            measure(Path(runs) / "first-light", options.turns, options.seconds)
        finally:
            training.send_signal(signal.SIGINT)
            training.wait()


def measure(run: Path, turns: int, seconds: float) -> None:
    watcher = subprocess.Popen([*SHOAL, "watch", str(run), "--port", "0"], stdout=subprocess.PIPE, text=True)
    assert watcher.stdout is not None
    try:
        address = watcher.stdout.readline().split()[0]
        threading.Thread(target=_read, args=(address,), daemon=True).start()
        log = min((run_folder(run).root / "events").iterdir())
        while sum(event.kind == "step" for event in read_events(log)) < 20:
            time.sleep(0.5)
        taken: dict[bool, list[float]] = {True: [], False: []}
        spent = 0.0
        for turn in range(2 * turns):
            watched = turn % 2 == 0
            watcher.send_signal(signal.SIGCONT if watched else signal.SIGSTOP)
            before, busy = _last(log) + SETTLE_S, _processor_s(watcher.pid)
            time.sleep(seconds)
            spent += _processor_s(watcher.pid) - busy
            ends = [event.at for event in read_events(log) if event.kind == "step" and event.at >= before]
            taken[watched] += [b - a for a, b in pairwise(ends)]
        medians = {watched: statistics.median(found) for watched, found in taken.items()}
        print(f"{len(taken[True])} steps watched, {len(taken[False])} not, of {1000 * medians[False]:.1f} ms")
        print(f"a step takes {medians[True] / medians[False]:.4f} × what it takes unwatched (medians)")
        print(f"the watcher takes {spent / turns / seconds:.2%} of one processor")
    finally:
        watcher.send_signal(signal.SIGCONT)
        watcher.terminate()
        watcher.wait()


def _read(address: str) -> None:
    """Poll the page as a browser does."""
    with urllib.request.urlopen(address) as page:
        page.read()
    with urllib.request.urlopen(f"{address}changes") as news:
        for _ in news:
            pass


def _last(log: Path) -> float:
    return max(event.at for event in read_events(log) if event.kind == "step")


def _processor_s(process: int) -> float:
    """CPU time that a process has used so far."""
    fields = Path(f"/proc/{process}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


if __name__ == "__main__":
    main()
