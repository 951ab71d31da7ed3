"""Records a run while its workers are active: metrics, trackers and events, and then the timeline and the summary."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from shoal.analysis.report import Metrics, Progress, summarize, write_timeline
from shoal.analysis.report.measured import flat, pace_debts
from shoal.analysis.report.members import client_lines
from shoal.analysis.report.memory import above_plan, peak_memory
from shoal.analysis.report.metrics import scalars
from shoal.analysis.report.next_commands import Commands
from shoal.analysis.report.speed_up import SpeedUp
from shoal.analysis.report.summary import World
from shoal.analysis.trackers.tracker import Tracker, check_installed
from shoal.core import inputs, loading, private
from shoal.core.state.checkpoint import committed, latest
from shoal.core.tasks import load_task
from shoal.data.hub_datasets.names import pinned
from shoal.errors import Notice, PeerLost, UserError
from shoal.export.export import newest, peers_of
from shoal.job import Job, published
from shoal.job.phases import is_phase
from shoal.launcher import events
from shoal.launcher.internal.opening import opening_lines
from shoal.launcher.spec import RUNS, option_words
from shoal.preparation.data_contents import shown
from shoal.preparation.prepare import Prepared
from shoal.preparation.pretraining.continuation import recipe_of
from shoal.preparation.relocation import has_received_data
from shoal.processes.log_reader import SIMULATED
from shoal.processes.logs import last_session, read_events
from shoal.processes.messages import Failure, failure
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop.resume_checks import trained_by
from shoal.runtime.worker import Outcome, Report
from shoal.transport.peering.admission import expelled_text
from shoal.utils.system import command_line
from shoal.utils.text import clock, count
from shoal.utils.trace import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """One start of a run.

    Args:
        command: resumes the run if ``--resume`` is added, and ``--steps`` with `steps` if the run did not finish.
        options: for ``shoal join``, when this machine returns to an elastic run.
    """

    emit: events.Emit
    world: World
    command: str
    steps: int | None = None
    options: tuple[str, ...] = ()


class Recorder:
    """Logs and emits the reports of one attempt while it is entered. `finish` follows however the attempt ends."""

    def __init__(self, prepared: Prepared, session: Session) -> None:
        self._prepared = prepared
        self._session = session
        self._emit = session.emit
        model = prepared.job.model
        simulated = prepared.cluster.devices if session.world in SIMULATED else ()
        speed_up = SpeedUp(_first_machine(prepared), {device.name: device.flops for device in simulated})
        self._progress = Progress(
            pretrained=bool(model.pretrained or model.weights), task=model.task, speed_up=speed_up
        )
        self._metrics = Metrics(prepared.folder, tensorboard=prepared.job.run.tensorboard, resume=prepared.resume)
        self._tracker = _tracker(prepared, self.note)
        self._has_shown_first_step = False
        self._stack = ExitStack()

    def __enter__(self) -> Recorder:
        self._stack.enter_context(self._prepared.folder.claimed())
        self._stack.enter_context(self._metrics)
        self._emit(events.AttemptBegan(folder=self._prepared.folder.root, progress=self._progress))
        self._stack.callback(self._emit, events.AttemptEnded())
        for line in opening_lines(self._prepared, real=self._session.world not in (*SIMULATED, "lab")):
            self.note(line)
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
        data = {"kind": "clients", "clients": [asdict(client) for client in clients]}
        self.note("\n".join(client_lines(job.data.split, clients)), data)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._stack.close()

    def note(self, text: str, data: Mapping[str, Any] | None = None) -> None:
        """Emit a `Note`."""
        self._emit(events.Note(text, data))

    @property
    def progress(self) -> Progress:
        return self._progress

    def explain(self, cause: str) -> None:
        """Show why the run is waiting; an empty `cause` ends that."""
        self._progress.cause = cause

    def name_machines(self, names: Mapping[str, str]) -> None:
        """Show each of these workers under the name of its machine."""
        self._progress.overall.machines = dict(names)

    def tell(self, report: Report) -> None:
        """Record and emit a report from the leader."""
        self._progress(report)
        self._metrics(report)
        if self._tracker is not None and (metrics := scalars(report)):
            self._tracker.log(report.fields["step"], metrics)
        self._emit(events.Reported(report))
        if report.kind == "activity":
            self._show_first_step(report.fields["step"])
        if report.kind == "start" and self._prepared.resume and not report.fields["first_step"]:
            self.note("no checkpoint to resume from: starting at the first step")
        for text in report.fields.get("notes", ()):
            self.note(text)

    def _show_first_step(self, done: int) -> None:
        """It is announced at once, unless it has a report of its own."""
        progress = self._progress
        if progress.first_step_s is not None and not self._has_shown_first_step:
            self._has_shown_first_step = True
            if done % self._prepared.job.run.log_every and done < progress.steps:
                self.note(f"step {done}/{progress.steps}  the first step took {clock(progress.first_step_s)}")

    def end(self, status: int) -> None:
        """Give the tracker the run's exit status, before this context closes it."""
        if self._tracker is not None:
            self._tracker.end(status)

    def finish(self, outcomes: Mapping[str, Outcome], failures: Sequence[Failure], status: int) -> int:
        """Write the timeline and the summary, emit the summary, and return `status`."""
        folder = self._prepared.folder
        peers = self._prepared.workers
        with _reporting_write_errors(self._emit, folder.timeline):
            write_timeline(folder, peers, simulated=self._session.world in SIMULATED)
        logs = last_session({peer: read_events(folder.events(peer)) for peer in peers})
        if not outcomes:  # the leader's last report may be some steps old
            steps = (e.fields["step"] + 1 for log in logs.values() for e in log if e.kind == "step")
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
            world=self._session.world,
            outcomes=outcomes,
            failures=failures,
            exit_status=status,
            checkpoint=None if outcomes else _newest_checkpoint(self._prepared),
            command=self._commands(status, failures, logs),
            pace_debt=pace_debts(logs),
            memory_above_plan=above_plan(self._prepared, peak_memory(logs)),
            step_flops=_step_flops(self._prepared, self._progress.parameters),
        )
        with _reporting_write_errors(self._emit, folder.summary):
            summary.write(folder)
        self._emit(events.Summarised(summary))
        return status

    def _commands(self, status: int, failures: Sequence[Failure], logs: Mapping[str, Sequence[Event]]) -> Commands:
        job = self._prepared.job
        start = self._session.command
        if status and self._session.steps:
            start += f" --steps {self._session.steps}"
        is_usable = job.model.pretrained is not None or job.model.is_pretraining
        can_chat = job.data.source in (*published.TEXT_SOURCES, "images") and is_usable
        has_raw_text = is_usable and self._progress.held_out_bits_per_byte is not None
        return Commands(
            start=start,
            options=self._session.options,
            peer=_own_model(self._prepared),
            can_chat=can_chat,
            can_evaluate=has_raw_text or (self._progress.held_out is not None and _has_answers(job)),
            is_new_model=job.model.is_pretraining,
            further_phase=_further_phase(self._prepared, self._progress.steps),
            can_replay=_can_replay(self._prepared, logs),
            is_host=self._prepared.open and NetworkFolder(self._prepared.folder.root).is_host,
            expelled=any(expelled_text("") in each.text for each in failures),
        )


def _further_phase(prepared: Prepared, steps: int) -> str:
    """The command that pretrains the run's model for so many `steps` again; empty if this machine cannot."""
    job = prepared.job
    if not is_phase(job) or not job.data.files or has_received_data(job) or job.data.source != "shards":
        return ""
    paths = [name if pinned(name) else shown(job.base / name) for name in job.data.files]
    tokens = count(steps * job.batch.size * job.data.sequence).replace("G", "B")
    runs = prepared.folder.root.parent.parent
    options = option_words(tokens=tokens, host=prepared.open, runs=None if runs == RUNS else runs)
    return command_line(["shoal", "pretrain", *paths, "--from", str(prepared.folder.root), *options])


def _step_flops(prepared: Prepared, parameters: int) -> float:
    """The FLOPs of an average step of a model with so many `parameters`.

    For a model that the scaling rules describe, they are the same on any device. A plan counts what the kernels
    compute, which on a CPU includes the masked half of attention.
    """
    recipe = recipe_of(prepared.job)
    if recipe is not None and recipe.shape.parameters == parameters:
        return recipe.flops_per_step
    costs = prepared.plan.costs
    return prepared.job.batch.size * (costs.forward_flops + costs.backward_flops)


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
    steps = [event.fields["step"] for log in logs.values() for event in log if event.kind == "step"]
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


@contextmanager
def _reporting_write_errors(emit: events.Emit, path: Path) -> Iterator[None]:
    """Report a write error and continue, so that the run's summary is still shown."""
    try:
        yield
    except OSError as error:
        emit(events.Problem(f"{path}: cannot be written: {error.strerror}"))


def _newest_checkpoint(prepared: Prepared) -> str | None:
    """The newest complete checkpoint of a run that ended before reporting one."""
    try:
        newest_complete = latest(prepared.folder.checkpoints, peers=prepared.workers)
    except UserError:
        return None
    return str(newest_complete.path) if newest_complete else None
