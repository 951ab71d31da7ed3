"""Runs a prepared job in processes, in a lab or in a simulation."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from shoal.club import cache_space
from shoal.errors import ShoalError
from shoal.launcher.events import Replanned
from shoal.launcher.internal.recording import Recorder, Session
from shoal.preparation.prepare import Prepared
from shoal.preparation.resources import shrink_launcher
from shoal.processes import recovery
from shoal.processes.external.ranks import RankInfo
from shoal.processes.external.torchrun import Make, assemble
from shoal.processes.forkserver import ForkServer
from shoal.processes.logs import EventLog, write_spans
from shoal.processes.messages import Failure, failure
from shoal.processes.processes import Ending, child_command, launch
from shoal.runtime.worker import Report
from shoal.simulation import lab as labs
from shoal.simulation.jobs import Rehearsal, planned, rehearse
from shoal.simulation.lab import Change
from shoal.utils import cache
from shoal.utils.signals import StopSignals
from shoal.utils.text import plural
from shoal.worlds.launch_secret import new_secret
from shoal.worlds.rendezvous import Coordinator


def in_processes(prepared: Prepared, session: Session, *, server: ForkServer | None = None) -> int:
    """Train in one process per device on this machine."""

    def attempt(recorder: Recorder, prepared: Prepared, server: ForkServer | None) -> Ending:
        return launch_workers(prepared, recorder.tell, server)

    return until_it_fits(attempt, prepared, session, server)


def until_it_fits(
    attempt: Callable[[Recorder, Prepared, ForkServer | None], Ending],
    prepared: Prepared,
    session: Session,
    server: ForkServer | None,
) -> int:
    """Call `attempt`, and again with a smaller plan whenever a GPU runs out of memory. Returns the exit status."""
    attempts = 0
    while True:
        with Recorder(prepared, session) as recorder:
            ending = attempt(recorder, prepared, None if attempts else server)
            recorder.end(ending.exit_status)
        attempts += 1
        if (retry := recovery.retry(prepared, ending, attempts)) is None:
            return recorder.finish(ending.outcomes, ending.failures, ending.exit_status)
        session.emit(Replanned(retry.note))
        prepared = retry.prepared


def in_lab(
    prepared: Prepared,
    session: Session,
    *,
    name: str | None = None,
    script: Sequence[Change] = (),
    pace: bool = True,
    server: ForkServer | None = None,
) -> int:
    """Train in one process per device, each on its emulated host.

    Args:
        name: a running lab, which is left running; None starts one for this run.
        script: faults to inject, timed from the first step.
        pace: slow computation down to the device speeds in the cluster file.
    """
    run = prepared.job.run
    cluster = prepared.cluster
    place = labs.up(cluster, labs.Settings(seed=run.seed)) if name is None else nullcontext(labs.find(name, cluster))
    with place as lab, Recorder(prepared, session) as recorder:
        first = lab.addresses[cluster.device(prepared.plan.peers[0]).host][0]

        def command(peer: str) -> list[str]:
            program = child_command(prepared.folder, peer, resume=prepared.resume, paced=pace, played=True)
            return lab.command(cluster.device(peer).host, program)

        def tell(report: Report) -> None:
            recorder.tell(report)
            if report.kind == "start" and script:
                lab.play(script)

        hosts = plural(len(lab.hosts), "host")
        recorder.note(f"lab {lab.name!r}: {hosts}; inspect with shoal lab status, change with shoal lab set")
        coordinator = Coordinator(host=first, port=labs.MEETING_PORT, attempt=secrets.token_hex(8), secret=new_secret())
        ending = launch_workers(prepared, tell, server, command=command, coordinator=coordinator)
        recorder.end(ending.exit_status)
    return recorder.finish(ending.outcomes, ending.failures, ending.exit_status)


def launch_workers(
    prepared: Prepared, tell: Callable[[Report], None], server: ForkServer | None, **where: Any
) -> Ending:
    """Start this machine's workers and wait for them to exit. Further arguments are passed to `launch`."""
    run = prepared.job.run
    cache_space.trim(cache.limit_bytes())
    shrink_launcher()
    return launch(
        prepared.folder,
        prepared.workers,
        threads=run.threads or 1,
        stop_grace=run.stop_grace,
        resume=prepared.resume,
        tell=tell,
        server=server,
        tolerant=run.on_failure == "continue" and not where.get("open_run"),
        **where,
    )


def in_virtual_time(prepared: Prepared, session: Session, *, script: Sequence[Change] = (), open: bool = False) -> int:
    """Simulate in this process. Ctrl-C saves and stops after the step; a second one, or any in timing mode, at once.

    Args:
        script: faults to inject, timed from the start.
        open: simulate an elastic run.

    Raises:
        Exception: whatever the model's own code raised, after the timeline and the summary were written.
    """
    timing = session.world == "timing"
    with Recorder(prepared, session) as recorder, StopSignals(patience=0 if timing else 1) as signals:
        rehearsal = rehearse(
            prepared.job,
            prepared.cluster,
            prepared.plan,
            timing=timing,
            faults=planned(script, prepared.cluster),
            open=open or prepared.job.run.on_failure == "continue",
            folder=None if timing else prepared.folder,
            resume=prepared.resume,
            tell=recorder.tell,
            should_stop=lambda: signals.asked,
        )
        _write_logs(prepared, rehearsal)
        failures: list[Failure] = []
        if not isinstance(rehearsal.error, KeyboardInterrupt | None):
            failures.append(failure(rehearsal.failed or "the simulator", rehearsal.error))
        status = failures[0].exit_status if failures else 0
        if signals.first is not None:
            status = 128 + signals.first
        recorder.end(status)
    recorder.finish(rehearsal.outcomes, failures, status)
    if not signals.asked and isinstance(rehearsal.error, Exception) and not isinstance(rehearsal.error, ShoalError):
        raise rehearsal.error
    return status


def as_rank(rank: RankInfo, make: Make, home: Path, runs: Path, session: Session) -> int:
    """Run as one rank under torchrun, srun or a similar launcher. Rank 0 prepares the run and reports; if it fails and
    the others finish, the first remaining rank shows the run afterwards.

    Args:
        home: the folder of the job file.
        runs: the folder of all runs.
    """
    with assemble(rank, make, home, runs) as team:
        reports = list[Report]()  # only the leader reports, unless the run tolerates failures
        ending = None if rank.leads else team.work(reports.append)
        members = [report.fields["peers"] for report in reports if report.kind == "members"]
        if ending is not None and not (ending.outcomes and members and members[-1][0] == team.peer):
            return ending.exit_status
        with Recorder(team.prepared, session) as recorder:
            for report in reports:
                recorder.tell(report)
            ending = ending or team.work(recorder.tell)
            recorder.end(ending.exit_status)
        return recorder.finish(ending.outcomes, ending.failures, ending.exit_status)


def _write_logs(prepared: Prepared, rehearsal: Rehearsal) -> None:
    """Write a simulation's events and spans in the format of a real run."""
    session_name = secrets.token_hex(8)
    for peer, trace in rehearsal.traces.items():
        log = EventLog(prepared.folder.events(peer), session=session_name)
        for event in trace.events:
            log(event)
        log.close()
        with prepared.folder.spans(peer).open("w", encoding="utf-8") as file:
            write_spans(file, trace.spans, dropped=trace.dropped)
