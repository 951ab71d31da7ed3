"""Prepares and starts a job on the devices of its cluster: in processes, as a rank, in a lab or in a simulation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from shoal.errors import UserError
from shoal.launcher.events import Advice, Emit, phase
from shoal.launcher.internal import running
from shoal.launcher.internal.recording import Session
from shoal.launcher.internal.requests import request_of, world_of
from shoal.launcher.internal.resources import limits_of
from shoal.launcher.job_settings import PLANNING, settled
from shoal.launcher.spec import JobSource, Lab, LaunchSpec, Managed, Simulation
from shoal.preparation.prepare import Prepared, prepare
from shoal.preparation.slots import Slot
from shoal.preparation.stored_runs import COMMANDS, interrupted_step
from shoal.processes.external.ranks import RankInfo, as_started
from shoal.processes.forkserver import ForkServer
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import judge
from shoal.simulation.lab import Change, load_script
from shoal.utils.files import job_file_of
from shoal.utils.system import command_line, quoted

SWITCH_NOW_HINT = """\
  these can change only together with the algorithm: to try them, press Ctrl-C twice before the next checkpoint, and
  resume with --set"""


def train(spec: LaunchSpec, emit: Emit, server: ForkServer | None) -> int:
    """Run the job on this machine, and return the exit status."""
    prepared = _prepare(spec, emit)
    command = spec.resume_command(prepared.folder.root, serves=prepared.job.run.serve)
    session = Session(emit=emit, world=world_of(spec), command=command)
    match spec.placement:
        case Lab(name=name, faults=faults, pace=pace):
            script = _fault_script(faults, prepared, elastic=False)
            return running.in_lab(prepared, session, name=name, script=script, pace=pace, server=server)
        case Simulation(timing=timing, faults=faults, elastic=elastic):
            if timing:  # it saves nothing to resume from
                command = command_line(["shoal", *spec.typed_words()])
                session = Session(emit=emit, world="timing", command=command, steps=spec.steps)
            script = _fault_script(faults, prepared, elastic=elastic)
            return running.in_virtual_time(prepared, session, script=script, open=elastic)
        case _:
            return running.in_processes(prepared, session, server=server)


def train_as_rank(spec: LaunchSpec, emit: Emit, rank: RankInfo) -> int:
    """Be one worker of the job. The ranks may not share a run folder, and their launcher repeats one command."""
    assert isinstance(spec.source, JobSource)
    command = command_line(["shoal", *spec.typed_words()])
    if not isinstance(spec.placement, Managed):
        command = as_started(command, rank)
    session = Session(emit=emit, world="processes", command=command, steps=spec.steps)
    home = job_file_of(spec.source.path).parent if spec.source.request is None else Path()
    return running.as_rank(rank, partial(_prepare, spec, emit), home, spec.runs, session)


def _prepare(
    spec: LaunchSpec,
    emit: Emit,
    slots: Sequence[Slot] | None = None,
    used: Callable[[Path], int] = lambda folder: 0,
) -> Prepared:
    """Plan the run and create its folder. `slots` and `used` are as for `prepare`."""
    source = spec.source
    assert isinstance(source, JobSource)
    simulation = spec.placement if isinstance(spec.placement, Simulation) else Simulation()
    with phase(emit, PLANNING) as tell:
        prepared = prepare(
            request_of(spec),
            cluster_file=source.cluster,
            workers=spec.resources.workers,
            runs=spec.runs,
            world=world_of(spec),
            elastic=simulation.elastic,
            used=used,
            slots=slots,
            resources=limits_of(spec.resources),
            judge=judge,
            settle=(lambda job, cluster: job) if simulation.elastic else partial(settled, tell=tell),
            weights=not simulation.timing,
            progress=partial(tell, 0, 0),
        )
    if not prepared.resume:
        _mention_earlier_run(spec, emit, prepared.folder)
    if (source.cluster or prepared.job.cluster) and not simulation.elastic:
        _warn_of_slow_plan(prepared, emit)
    if lines := _tuning_advice(prepared):
        emit(Advice("\n".join(lines)))
    return prepared


def _mention_earlier_run(spec: LaunchSpec, emit: Emit, new: RunFolder) -> None:
    """Say if ``--resume`` found nothing, or if the run before the `new` one was interrupted and can be resumed."""
    runs = new.root.parent
    if spec.resume:
        emit(Advice(f"nothing to resume in {runs}: starting at the first step"))
    for before in new.newest_first(runs.parent, runs.name)[1:2]:
        if steps := interrupted_step(before):
            command = f"shoal {COMMANDS[world_of(spec)]} {quoted(str(before.root))} --resume"
            hint = f"to resume it instead, press Ctrl-C twice and type: {command}"
            emit(Advice(f"{before.root} was interrupted, with a checkpoint at step {steps:,}; {hint}"))


def _warn_of_slow_plan(prepared: Prepared, emit: Emit) -> None:
    """The speeds in a cluster file may show that one of its devices would be faster than all."""
    from shoal.analysis.report.predicting import slow_plan_warning

    with suppress(UserError):  # a job that cannot be planned for one device has nothing to be compared with
        if warning := slow_plan_warning(prepared.job, prepared.cluster, prepared.plan):
            emit(Advice(warning))


def _tuning_advice(prepared: Prepared) -> list[str]:
    """The settings to try if the run switches to gossip."""
    from shoal.analysis.predict.advice import advised, open_still
    from shoal.analysis.report.predicting import advice_lines

    before = prepared.before
    workers = len(prepared.plan.peers)
    if before is None or not advised(before, prepared.job.mixing.name):
        return []
    untried = open_still(before, prepared.job, workers)
    return [*advice_lines(untried), SWITCH_NOW_HINT] if untried else []


def _fault_script(path: Path | None, prepared: Prepared, *, elastic: bool) -> Sequence[Change]:
    """Load the fault script, if any. Joining and leaving need an elastic run."""
    changes = [] if path is None else load_script(path, list(prepared.cluster.hosts))
    for change in changes:
        if change.do in ("join", "leave") and not elastic:
            problem = f"workers cannot {change.do} a fixed-membership run"
            raise UserError(problem, file=str(path), key="event.do", value=change.do, hint="use shoal simulate --open")
    return changes
