"""Entry point of one survey peer, started by `shoal.analysis.probe.measure`.

    python -m shoal.analysis.probe.child SPEC PEER

It reports to the launcher on standard output: the leader sends a ``step`` report per measurement and a ``done`` report
with the survey, and every peer sends its outcome or failure. It has no state to save, so it exits immediately on
SIGTERM or when the launcher is gone.
"""

from __future__ import annotations

import signal  # first: a signal may arrive during the seconds that importing torch takes

from shoal.utils import system

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the launcher forwards Ctrl-C
    system.unblock({signal.SIGTERM})
    system.prepare_process()

import sys
from dataclasses import asdict
from pathlib import Path

from shoal.processes.child import Say, live
from shoal.runtime.worker import Outcome, Report


def measure(spec_file: str, peer: str, say: Say) -> Outcome:
    """Run the survey as `peer`. Nothing is trained, so the outcome only signals completion."""
    from shoal.analysis.probe.measure import Spec
    from shoal.analysis.probe.one_peer import take_part

    spec = Spec.from_json(Path(spec_file).read_text(encoding="utf-8"))
    found = take_part(peer, spec, lambda at: say(Report.unchecked("step", asdict(at))))
    if found is not None:
        say(Report.unchecked("done", found.to_json()))
    return Outcome(
        peer=peer,
        step=0,
        stopped=False,
        train_loss=None,
        eval_loss=None,
        digest="",
        seconds=0.0,
        sent_bytes=0,
        received_bytes=0,
    )


if __name__ == "__main__":
    _, spec, name = sys.argv
    live(name, lambda say: measure(spec, name, say))
