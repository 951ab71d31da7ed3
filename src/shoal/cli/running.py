"""Runs a prepared job in processes, a lab or a simulation, and shows its progress and summary."""

from __future__ import annotations

import secrets
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from rich.console import Console

from shoal.analysis.report import Metrics, Progress, display, summarize, write_timeline
from shoal.analysis.report.measured import flat, pace_debts
from shoal.analysis.report.members import client_lines
from shoal.analysis.report.memory import above_plan, peak_memory
from shoal.analysis.report.metrics import scalars
from shoal.analysis.report.next_commands import Commands
from shoal.analysis.report.progress import UNPRINTED, Live, json_line
from shoal.analysis.report.speed_up import SpeedUp
from shoal.analysis.report.summary import World
from shoal.analysis.trackers.tracker import Tracker, check_installed
from shoal.cli.opening import opening_lines
from shoal.cli.waiting import Heartbeat
from shoal.core import inputs, loading, private
from shoal.core.state.checkpoint import committed, latest
from shoal.core.tasks import load_task
from shoal.errors import Notice, PeerLost, ShoalError, UserError
from shoal.job import Job, published
from shoal.runtime.export.export import newest, peers_of
from shoal.runtime.launch import recovery
from shoal.runtime.launch.credentials import NetworkFolder
from shoal.runtime.launch.external.ranks import RankInfo
from shoal.runtime.launch.external.torchrun import Make, assemble
from shoal.runtime.launch.forkserver import ForkServer
from shoal.runtime.launch.log_reader import SIMULATED
from shoal.runtime.launch.logs import EventLog, last_session, read_events, write_spans
from shoal.runtime.launch.messages import Failure, failure
from shoal.runtime.launch.preparation.prepare import Prepared
from shoal.runtime.launch.preparation.resources import shrink_launcher
from shoal.runtime.launch.processes import Ending, child_command, launch
from shoal.runtime.launch.signals import StopSignals
from shoal.runtime.loop.resume_checks import trained_by
from shoal.runtime.worker import Outcome, Report
from shoal.runtime.worlds.rendezvous import Coordinator
from shoal.simulation import lab as labs
from shoal.simulation.jobs import Rehearsal, planned, rehearse
from shoal.simulation.lab import Change
from shoal.transport.peering.admission import expelled_text
from shoal.utils.text import clock, plural
from shoal.utils.trace import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class Shown:
    """Display settings of a run.

    Args:
        command: resumes the run if ``--resume`` is added, and ``--steps`` with `steps` if the run did not finish.
        options: for ``shoal join``, when this machine returns to an elastic run.
    """

    world: World
    command: str
    steps: int | None = None
    options: tuple[str, ...] = ()
    as_json: bool = False


class Watching:
    """Shows progress and logs metrics during a run; writes its timeline and summary however it ends."""

    def __init__(self, prepared: Prepared, shown: Shown) -> None:
        self._prepared, self._shown = prepared, shown
        model = prepared.job.model
        speed_up = SpeedUp(_first_machine(prepared))
        self._progress = Progress(
            pretrained=bool(model.pretrained or model.weights), task=model.task, speed_up=speed_up
        )
        self._metrics = Metrics(prepared.folder, tensorboard=prepared.job.run.tensorboard, resume=prepared.resume)
        self._display = display(self._progress, as_json=shown.as_json)
        self._heartbeat = Heartbeat(lambda: self._progress.activity, self._display.note)
        self._tracker = _tracker(prepared, self._display.note)
        self._has_shown_first_step = False
        self._stack = ExitStack()

    def __enter__(self) -> Watching:
        self._stack.enter_context(self._prepared.folder.claimed())
        self._stack.enter_context(self._metrics)
        self._stack.enter_context(self._display)
        if not isinstance(self._display, Live):  # a live display has its own animation
            self._stack.enter_context(self._heartbeat)
        for line in opening_lines(self._prepared, real=self._shown.world not in (*SIMULATED, "lab")):
            self._display.note(line)
        if self._tracker is not None:
            self._stack.enter_context(self._tracker)
        self._show_clients()
        return self

    def _show_clients(self) -> None:
        job = self._prepared.job
        if job.data.split is None:
            return
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", Notice)  # planning has shown them
            clients = private.overview(job, loading.load_corpus(job), self._prepared.plan.peers)
        if self._shown.as_json:
            json_line({"kind": "clients", "clients": [asdict(client) for client in clients]})
        self._display.note("\n".join(client_lines(job.data.split, clients)))

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._stack.close()

    def note(self, text: str) -> None:
        """Print a message between the progress lines."""
        self._display.note(text)

    def explain(self, cause: str) -> None:
        """Show why the run is waiting; an empty `cause` ends that."""
        self._progress.cause = cause

    def tell(self, report: Report) -> None:
        """Record and show a report from the leader."""
        self._progress(report)
        if report.kind == "activity":
            self._show_first_step(report.fields["step"])
            return
        self._metrics(report)
        if self._tracker is not None and (metrics := scalars(report)):
            self._tracker.log(report.fields["step"], metrics)
        self._display(report)
        if report.kind not in UNPRINTED:
            self._heartbeat.reset()
        if report.kind == "start" and self._prepared.resume and not report.fields["first_step"]:
            self._display.note("no checkpoint to resume from: starting at the first step")
        for text in report.fields.get("notes", ()):
            self._display.note(text)

    def _show_first_step(self, done: int) -> None:
        """It is announced at once, unless it has a report of its own."""
        progress = self._progress
        if progress.first_step_s is not None and not self._has_shown_first_step:
            self._has_shown_first_step = True
            if done % self._prepared.job.run.log_every and done < progress.steps:
                self._display.note(f"step {done}/{progress.steps}  the first step took {clock(progress.first_step_s)}")
                self._heartbeat.reset()

    def end(self, status: int) -> None:
        """Give the tracker the run's exit status, before this context closes it."""
        if self._tracker is not None:
            self._tracker.end(status)

    def finish(self, outcomes: Mapping[str, Outcome], failures: Sequence[Failure], status: int) -> int:
        """Write the timeline and the summary, show the summary, and return `status`."""
        folder, peers = self._prepared.folder, self._prepared.workers
        with _reporting_write_errors(folder.timeline):
            write_timeline(folder, peers, simulated=self._shown.world in SIMULATED)
        logs = last_session({peer: read_events(folder.events(peer)) for peer in peers})
        if not outcomes:  # the leader's last report may be some steps old
            steps = (e.fields["step"] + 1 for events in logs.values() for e in events if e.kind == "step")
            self._progress.step = max([self._progress.step, *steps])
        if self._prepared.job.run.on_failure == "continue":  # remote failures appear only in the logs
            known = {*outcomes, *(each.peer for each in failures)}
            lost = {e.fields["peer"]: e.fields for log in logs.values() for e in log if e.kind == "peer-lost"}
            unknown = sorted(lost.keys() & {*peers} - known) if outcomes else ()
            failures = [*failures, *(failure(p, PeerLost(p, lost[p]["step"], lost[p]["why"])) for p in unknown)]
        summary = summarize(
            self._progress,
            name=self._prepared.job.name,
            folder=folder,
            world=self._shown.world,
            outcomes=outcomes,
            failures=failures,
            exit_status=status,
            checkpoint=None if outcomes else _newest_checkpoint(self._prepared),
            command=self._commands(status, failures, logs),
            pace_debt=pace_debts(logs),
            memory_above_plan=above_plan(self._prepared, peak_memory(logs)),
        )
        with _reporting_write_errors(folder.summary):
            summary.write(folder)
        for line in summary.complaints():
            print(f"shoal: {line}", file=sys.stderr)  # noqa: T201
        if self._shown.as_json:
            json_line({"kind": "summary", **asdict(summary)})
        else:
            Console().print("\n".join(summary.lines()), markup=False, highlight=False, soft_wrap=True)
        return status

    def _commands(self, status: int, failures: Sequence[Failure], logs: Mapping[str, Sequence[Event]]) -> Commands:
        job, start = self._prepared.job, self._shown.command
        if status and self._shown.steps:
            start += f" --steps {self._shown.steps}"
        can_chat = job.data.source in (*published.TEXT_SOURCES, "images") and job.model.pretrained is not None
        return Commands(
            start=start,
            options=self._shown.options,
            peer=_own_model(self._prepared),
            can_chat=can_chat,
            can_evaluate=self._progress.held_out is not None and _has_answers(job),
            can_replay=_can_replay(self._prepared, logs),
            expelled=any(expelled_text("") in each.text for each in failures),
        )


def _first_machine(prepared: Prepared) -> list[str]:
    """The workers of the cluster's first host. In a hosted run that is this machine."""
    devices = [device for device in prepared.cluster.devices if device.name in prepared.workers]
    return [device.name for device in devices if device.host == devices[0].host]


def _tracker(prepared: Prepared, tell: Callable[[str], None]) -> Tracker | None:
    """A member that has joined another's run sends nothing anywhere. The settings have no paths."""
    job = prepared.job
    if job.run.tracker is None or NetworkFolder(prepared.folder.root).came_with:
        return None
    check_installed(job.run.tracker)
    settings = flat(trained_by(job) | {"schedule": job.schedule.model_dump(mode="json")}) | {"run.steps": job.run.steps}
    given = {key: value for key, value in settings.items() if value not in (None, [], {})}
    return Tracker(job.run.tracker, prepared.folder, job.name, given, tell)


def _has_answers(job: Job) -> bool:
    """Whether the data of a run has labels, or prompts with answers."""
    record = inputs.record_in(job.inputs)
    if record is None or record.outline is None:
        return False
    task = load_task(job)
    return task.classifies or task.translates or task.always_chats or (task.generates and record.outline.has_prompts)


def _can_replay(prepared: Prepared, logs: Mapping[str, Sequence[Event]]) -> bool:
    """Whether the session has steps that followed no measured times, and the checkpoint that it began with."""
    job = prepared.job
    steps = [event.fields["step"] for events in logs.values() for event in events if event.kind == "step"]
    if not steps or job.compress.every or job.run.on_failure == "continue":
        return False
    return min(steps) == 0 or min(steps) in committed(prepared.folder.checkpoints)


def _own_model(prepared: Prepared) -> str | None:
    """A worker of this machine, if the newest checkpoint holds models that cannot be averaged."""
    try:
        peers_of(prepared.job, newest(prepared.folder.checkpoints, None), None)
    except UserError as error:
        return prepared.workers[0] if error.key == "--peer" else None
    return None


def in_processes(prepared: Prepared, shown: Shown, *, server: ForkServer | None = None) -> int:
    """Train in one process per device on this machine."""

    def attempt(watching: Watching, prepared: Prepared, server: ForkServer | None) -> Ending:
        return launch_workers(prepared, watching.tell, server)

    return until_it_fits(attempt, prepared, shown, server)


def until_it_fits(
    attempt: Callable[[Watching, Prepared, ForkServer | None], Ending],
    prepared: Prepared,
    shown: Shown,
    server: ForkServer | None,
) -> int:
    """Call `attempt`, and again with a smaller plan whenever a GPU runs out of memory. Returns the exit status."""
    attempts = 0
    while True:
        with Watching(prepared, shown) as watching:
            ending = attempt(watching, prepared, None if attempts else server)
            watching.end(ending.exit_status)
        attempts += 1
        if (retry := recovery.retry(prepared, ending, attempts)) is None:
            return watching.finish(ending.outcomes, ending.failures, ending.exit_status)
        if shown.as_json:
            json_line({"kind": "replanned", "text": retry.note})
        else:
            print(f"shoal: {retry.note}", file=sys.stderr)  # noqa: T201
        prepared = retry.prepared


def in_lab(
    prepared: Prepared,
    shown: Shown,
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
    run, cluster = prepared.job.run, prepared.cluster
    place = labs.up(cluster, labs.Settings(seed=run.seed)) if name is None else nullcontext(labs.find(name, cluster))
    with place as lab, Watching(prepared, shown) as watching:
        first = lab.addresses[cluster.device(prepared.plan.peers[0]).host][0]

        def command(peer: str) -> list[str]:
            program = child_command(prepared.folder, peer, resume=prepared.resume, paced=pace, played=True)
            return lab.command(cluster.device(peer).host, program)

        def tell(report: Report) -> None:
            watching.tell(report)
            if report.kind == "start" and script:
                lab.play(script)

        hosts = plural(len(lab.hosts), "host")
        watching.note(f"lab {lab.name!r}: {hosts}; inspect with shoal lab status, change with shoal lab set")
        coordinator = Coordinator(host=first, port=labs.MEETING_PORT, attempt=secrets.token_hex(8))
        ending = launch_workers(prepared, tell, server, command=command, coordinator=coordinator)
        watching.end(ending.exit_status)
    return watching.finish(ending.outcomes, ending.failures, ending.exit_status)


def launch_workers(
    prepared: Prepared, tell: Callable[[Report], None], server: ForkServer | None, **where: Any
) -> Ending:
    """Start this machine's workers and wait for them to exit. Further arguments are passed to `launch`."""
    run = prepared.job.run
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


def in_virtual_time(prepared: Prepared, shown: Shown, *, script: Sequence[Change] = (), open: bool = False) -> int:
    """Simulate in this process. Ctrl-C saves and stops after the step; a second one, or any in timing mode, at once.

    Args:
        script: faults to inject, timed from the start.
        open: simulate an elastic run.

    Raises:
        Exception: whatever the model's own code raised, after the timeline and the summary were written.
    """
    timing = shown.world == "timing"
    with Watching(prepared, shown) as watching, StopSignals(patience=0 if timing else 1) as signals:
        rehearsal = rehearse(
            prepared.job,
            prepared.cluster,
            prepared.plan,
            timing=timing,
            faults=planned(script, prepared.cluster),
            open=open or prepared.job.run.on_failure == "continue",
            folder=None if timing else prepared.folder,
            resume=prepared.resume,
            tell=watching.tell,
            should_stop=lambda: signals.asked,
        )
        _write_logs(prepared, rehearsal)
        failures: list[Failure] = []
        if not isinstance(rehearsal.error, KeyboardInterrupt | None):
            failures.append(failure(rehearsal.failed or "the virtual world", rehearsal.error))
        status = failures[0].exit_status if failures else 0
        if signals.first is not None:
            status = 128 + signals.first
        watching.end(status)
    watching.finish(rehearsal.outcomes, failures, status)
    if not signals.asked and isinstance(rehearsal.error, Exception) and not isinstance(rehearsal.error, ShoalError):
        raise rehearsal.error
    return status


def as_rank(here: RankInfo, make: Make, home: Path, shown: Shown) -> int:
    """Run as one rank under torchrun, srun or a similar launcher. Rank 0 prepares the run and reports; if it fails and
    the others finish, the first remaining rank shows the run afterwards.

    Args:
        home: the folder of the job file.
    """
    with assemble(here, make, home) as team:
        reports = list[Report]()  # only the leader reports, unless the run tolerates failures
        ending = None if here.leads else team.work(reports.append)
        members = [report.fields["peers"] for report in reports if report.kind == "members"]
        if ending is not None and not (ending.outcomes and members and members[-1][0] == team.peer):
            return ending.exit_status
        with Watching(team.prepared, shown) as watching:
            for report in reports:
                watching.tell(report)
            ending = ending or team.work(watching.tell)
            watching.end(ending.exit_status)
        return watching.finish(ending.outcomes, ending.failures, ending.exit_status)


@contextmanager
def _reporting_write_errors(path: Path) -> Iterator[None]:
    """Report a write error and continue, so that the run's summary is still shown."""
    try:
        yield
    except OSError as error:
        print(f"shoal: {path}: cannot be written: {error.strerror}", file=sys.stderr)  # noqa: T201


def _newest_checkpoint(prepared: Prepared) -> str | None:
    """The newest complete checkpoint of a run that ended before reporting one."""
    try:
        found = latest(prepared.folder.checkpoints, peers=prepared.workers)
    except UserError:
        return None
    return str(found.path) if found else None


def _write_logs(prepared: Prepared, rehearsal: Rehearsal) -> None:
    """Write a simulation's events and spans in the format of a real run."""
    session = secrets.token_hex(8)
    for peer, trace in rehearsal.traces.items():
        log = EventLog(prepared.folder.events(peer), session=session)
        for event in trace.events:
            log(event)
        log.close()
        with prepared.folder.spans(peer).open("w", encoding="utf-8") as file:
            write_spans(file, trace.spans, dropped=trace.dropped)
