"""The process of a tracker.

    python -m shoal.analysis.trackers.process TRACKER RUNFOLDER

Standard input has JSON lines: the project and its settings, metrics, and the run's exit status. Standard output has
lines for the user.
"""

from __future__ import annotations

import json
import os
import queue
import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from shoal.analysis.trackers.libraries import LIBRARIES, Experiment
from shoal.utils import system

IDENTIFIERS = "trackers.json"
"""In the run's folder: tracker → its name for the run."""
ORPHAN_S = 60.0
"""How long the process outlives its input, if no launcher is left to end it."""


def track(name: str, folder: Path, lines: queue.Queue[str], user: TextIO) -> None:
    first = json.loads(lines.get())
    identifiers = {}
    with suppress(OSError, ValueError, TypeError):
        identifiers = {**json.loads((folder / IDENTIFIERS).read_bytes())}
    run_name = f"{folder.parent.name}-{folder.name}"
    session = LIBRARIES[name](Experiment(**first, name=run_name, folder=folder, identifier=identifiers.get(name)))
    with suppress(OSError):
        (folder / IDENTIFIERS).write_text(json.dumps(identifiers | {name: session.identifier}), encoding="utf-8")
    user.write(f"{session.location}\n")
    exit_status = 1  # of a launcher that ends without a word
    while line := lines.get():
        report = json.loads(line)
        if "exit_status" in report:
            exit_status = report["exit_status"]
            continue
        session.log(report["step"], {key: value for key, value in report["metrics"].items() if value is not None})
    session.finish(exit_status)


def _read(launcher: TextIO, lines: queue.Queue[str]) -> None:
    for line in launcher:
        lines.put(line)
    lines.put("")
    time.sleep(ORPHAN_S)
    system.kill_group(os.getpid())


def main() -> int:
    """The library gets no input, so it cannot ask for a login, and what it prints goes to the log."""
    launcher = os.fdopen(os.dup(0), encoding="utf-8")
    user = os.fdopen(os.dup(1), "w", buffering=1, encoding="utf-8", errors="replace")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    lines = queue.Queue[str]()
    threading.Thread(target=_read, args=(launcher, lines), daemon=True).start()
    try:
        track(sys.argv[1], Path(sys.argv[2]).absolute(), lines, user)
    except Exception as error:  # a library may raise anything
        traceback.print_exc()
        user.write(f"{type(error).__name__}: {' '.join(str(error).split())[:200]}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
