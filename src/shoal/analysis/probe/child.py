"""The process of one peer of a survey: ``python -m shoal.analysis.probe.child SPEC PEER``, started by
`shoal.analysis.probe.measure`.

It speaks the launcher's language on its standard output: a ``step`` report for every measurement, and a ``done`` report
with the survey, both from the leader; an outcome at the end, or the failure. TERM ends it at once, as nothing is lost
by that; when the launcher is gone, so is the peer.
"""

from __future__ import annotations

import signal  # before all else: importing torch takes seconds, in which a signal may come

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the launcher's to pass on
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

import sys
from dataclasses import asdict
from pathlib import Path

from shoal.runtime.launch.child import Say, live
from shoal.runtime.worker import Outcome, Report


def measure(spec_file: str, peer: str, say: Say) -> Outcome:
    """Be `peer` in a survey, which trains nothing: its outcome says that it has done its part, and no more."""
    from shoal.analysis.probe.measure import Spec
    from shoal.analysis.probe.one_peer import take_part

    spec = Spec.from_json(Path(spec_file).read_text(encoding="utf-8"))
    found = take_part(peer, spec, lambda at: say(Report(kind="step", fields=asdict(at))))
    if found is not None:
        say(Report(kind="done", fields=found.to_json()))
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
