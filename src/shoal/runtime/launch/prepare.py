"""Turns a command's arguments into a run folder with a job, cluster and plan, validated before any worker starts."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeVar

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.core.checks import with_checked_execution, with_checked_model, without_unreachable_losses
from shoal.core.epochs import with_steps
from shoal.core.plan import Plan
from shoal.core.state.checkpoint import committed
from shoal.core.tasks import with_task
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.stored import load_stored, resumed
from shoal.planners import planning, sync
from shoal.runtime.launch import heap, private_data
from shoal.runtime.launch.credentials import NetworkFolder
from shoal.runtime.launch.defaults import ample_pool, open_defaults, whole_or_pooled
from shoal.runtime.launch.devices import check_devices, warn_of_unusable_gpus
from shoal.runtime.launch.precision import check_precision, with_precision
from shoal.runtime.launch.resources import Resources
from shoal.runtime.launch.slots import Slot, cluster_for, numbered, on_this_machine, sharers, threads_each
from shoal.runtime.worker import RunFolder
from shoal.runtime.worker.pooling import is_pooled
from shoal.runtime.worker.resume_checks import refuse_other_paths, refuse_to_resume
from shoal.runtime.worlds.fast_links import priced
from shoal.utils import limits, registry
from shoal.utils.files import write_whole
from shoal.utils.text import size

T = TypeVar("T")
World = Literal["processes", "virtual", "lab", "open"]
"""Runs of different worlds are kept apart, so that ``--resume`` never mistakes one for the other."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared:
    """A run that can start.

    Args:
        resume: it continues from the newest complete checkpoint in `folder`.
        before: the resumed run's previous job; for a fresh run, the job before `settle` resolved its defaults.
        numbers: each worker's index among those of its machine with the same kind of device.
        gpus: the number of GPUs that the worker processes use in total.
        open: the run is elastic, and `cluster` lists only this machine's workers.
        joined: the workers enter a run in progress; otherwise they begin alone and merge with members that appear.
    """

    job: Job
    cluster: Cluster
    plan: Plan
    folder: RunFolder
    resume: bool = False
    before: Job | None = None
    numbers: tuple[int, ...] = ()
    gpus: int = 0
    open: bool = False
    joined: bool = False

    @property
    def workers(self) -> tuple[str, ...]:
        """The workers that are launched together and log to the folder."""
        return self.cluster.peers if self.open else self.plan.peers

    @property
    def as_one(self) -> bool:
        """Whether several workers take part in an elastic run as a unit, connected to each other over loopback."""
        return self.open and len(self.workers) > 1 and self.job.run.fast_links != "never"


def prepare(
    job_file: Path,
    *,
    overrides: Sequence[str] = (),
    cluster_file: Path | None = None,
    workers: int | None = None,
    runs: Path = Path("runs"),
    resume: bool = False,
    world: World = "processes",
    elastic: bool = False,
    used: Callable[[Path], int] = lambda folder: 0,
    slots: Sequence[Slot] | None = None,
    names: Sequence[str] = (),
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    judge: planning.Judge | None = None,
    settle: Callable[[Job, Cluster], Job] = lambda job, cluster: job,
    weights: bool = True,
    progress: Callable[[str], None] = lambda doing: None,
) -> Prepared:
    """Read the job and its cluster, check them, plan the run and write all three into its folder.

    Args:
        overrides: ``"run.steps=20"``, as given to ``--set``.
        cluster_file: instead of the one that the job names.
        workers: on this machine alone, without a cluster file; by default one for each GPU, or two.
        runs: the folder of all runs; a fresh run gets the next number under its job's name there.
        resume: continue the job's newest run that has a checkpoint, or start a fresh one if there is no run. The
            run keeps the defaults it began with (`shoal.job.stored`).
        world: where the workers will run.
        elastic: a simulation of an elastic run, which gets the same defaults.
        used: returns the highest run number in a folder on any machine, for machines that do not share it.
        slots: of externally launched processes; each is one device of the cluster.
        names: of this machine's workers in an elastic run; cluster files are then ignored.
        resources: limits for each of those workers.
        judge: evaluates the planner's final candidates by simulation.
        settle: resolves automatic settings (``mixing.name = "auto"``).
        weights: the run computes values, so the weights of a model on the Hub are downloaded now.
        progress: called with the name of each phase of planning.

    Raises:
        UserError: the job, the cluster or an option is invalid.
    """
    elastic = elastic or world == "open"
    keep = partial(_as_stored, runs=runs, world=world, elastic=elastic) if resume else None
    asked, cluster = load(job_file, overrides, cluster_file, workers, slots, names, keep=keep)
    if world != "virtual" and not slots and len(cluster.peers) > limits.PROCESSES:
        problem = f"{len(cluster.peers):,} worker processes would start here, and the limit is {limits.PROCESSES}"
        raise UserError(problem, hint="use fewer workers, or `shoal simulate`")
    taken = slots or on_this_machine(len(cluster.peers))
    if len(taken) != len(cluster.peers):
        raise UserError(
            f"{len(taken)} processes were started for a cluster of {len(cluster.peers)} devices",
            key="WORLD_SIZE",
            value=len(taken),
            hint=f"start {len(cluster.peers)}",
        )
    taken = numbered(taken, [device.kind for device in cluster.devices])
    gpus = 0
    if world == "processes" and any(device.kind != "cpu" for device in cluster.devices):
        gpus = _gpus(cluster, taken, ours=not (slots or names) and _file(asked, cluster_file) is not None)
        if gpus < sum(device.kind != "cpu" for device in cluster.devices):
            cluster = priced(asked, cluster, shared_gpus=True)
    asked = located(asked, partial(published.pinned, asked, weights=weights))
    asked = located(asked, partial(with_task, asked))
    if asked.model.pretrained is not None:
        progress("checking the model")
    earlier = _resumed_job(asked, runs=runs, world=world) if resume else None
    job = located(asked, partial(with_checked_model, asked, stored=earlier))
    job = located(job, partial(with_steps, job))  # again: records that cannot be packed take more steps
    job = with_threads(resources.job(job), taken)
    if world == "open":
        cluster = offered(job, cluster, resources)
    if world in ("processes", "lab"):  # the devices of a simulation, and of future members, are unknown
        job = with_precision(job, cluster, taken)
        cluster = cluster if job.model.pretrained is None else within_limit(cluster, heap.usable_bytes())
    if world in ("processes", "open"):
        warn_of_unusable_gpus()
        check_precision(job, cluster, taken)

    def fit(job: Job) -> planning.Fitted:
        job = settle(open_defaults(job) if elastic else job, cluster)
        if job.run.on_failure == "continue" or world == "open":
            _check_survivable(job, hosted=world == "open")
        job = without_unreachable_losses(job)
        nominal = world == "open" and is_pooled(job)
        devices = ample_pool(job) if nominal else cluster
        fitted = located(job, partial(planning.fit, job, devices, judge=judge, progress=progress))
        if not (fitted.plan.pipelined or (nominal and job.plan.name != "data-parallel")):
            return fitted
        progress("checking that the stages equal the whole model")
        checked = located(job, partial(with_checked_execution, job, _execution(fitted.plan)))
        if checked is job:
            return fitted
        return located(job, partial(planning.fit, checked, devices, judge=judge, progress=progress))

    if world == "open":
        stored = saved(runs, _run_name(job, world)) if resume else None
        fitted = whole_or_pooled(job, fit, stored=stored and _last_job(stored))
    else:
        fitted = fit(job)
    job, plan = fitted.job, fitted.plan
    for note in fitted.notes:
        warnings.warn(note, Notice, stacklevel=2)
    if slots and len(slots) != len(plan.peers):
        raise UserError(
            f"the plan uses {len(plan.peers)} of {len(slots)} devices",
            key="--cluster",
            hint=f"start {len(plan.peers)} processes, with a cluster file of {', '.join(plan.peers)}",
        )
    folder, resume = _folder(job, runs, resume=resume, world=world, used=used)
    if resume:
        refuse_to_resume(folder.checkpoints, job)
    before = _last_job(folder) if resume else asked
    if resume and before is not None and committed(folder.checkpoints):
        refuse_other_paths(before, job, where=str(folder.checkpoints))
    if resume and before is not None and before.mixing == job.mixing:
        plan = _with_stored_graphs(plan, cluster, folder)
    if resume and before is not None and world == "open" and _planned_by(before) == _planned_by(job):
        with suppress(UserError, ValueError):  # members that merge need the same plan
            plan = read(folder).plan
    prepared = Prepared(
        job=job,
        cluster=cluster,
        plan=plan,
        folder=folder,
        resume=resume,
        before=before,
        numbers=tuple(slot.local for slot in taken),
        gpus=gpus,
        open=world == "open",
    )
    try:
        with folder.claimed():
            write(folder, texts(prepared))
    except OSError as error:
        raise _cannot_write(error, folder.root) from error
    return prepared


def _execution(plan: Plan) -> Literal["modules", "graph"]:
    """How the stages of `plan` run."""
    segments = [segment for route in plan.routes for segment in route.segments]
    return "graph" if any(segment.ops and segment.span is None for segment in segments) else "modules"


def _check_survivable(job: Job, *, hosted: bool) -> None:
    """Raise a `UserError` if `job` could not continue after a worker fails, or if `hosted`, a whole machine."""
    if job.run.collective == "engine":
        raise job.error("run.collective", "it cannot continue without a failed worker", hint='write "ring" or "auto"')
    if job.run.fast_links == "always" and not hosted:
        raise job.error("run.fast_links", "they cannot continue without a failed worker", hint='write "auto"')
    for part in job.by_mixing:
        topology, options = registry.split(part.mixing.topology or "")
        if topology in ("graph", "fmmd") or "links" in options:
            hint = 'write one that fits any number, such as "one-peer-exponential"'
            raise part.error("mixing.topology", "it is made for a fixed number of workers", hint=hint)
    if job.plan.name == "manual":
        raise job.error("plan.name", "it names devices, which may fail", hint='write "op-fence"')
    if job.plan.name == "experts":
        sync.check_open(job)


def load(
    job_file: Path,
    overrides: Sequence[str],
    cluster_file: Path | None,
    workers: int | None,
    slots: Sequence[Slot] | None = None,
    names: Sequence[str] = (),
    *,
    keep: Callable[[Job], Job] | None = None,
) -> tuple[Job, Cluster]:
    """Load and validate the job, as written, and its cluster. Arguments as for `prepare`.

    Args:
        keep: adds the settings of the run that is resumed.

    Raises:
        UserError: the job or the cluster is invalid.
    """
    job = jobs.load(job_file, overrides)
    job = keep(job) if keep else job
    cluster = here(names) if names else cluster_of(job, cluster_file, workers, slots)
    jobs.validate_options(job)
    job.check_peers(cluster.peers)
    job = located(job, partial(private_data.checked, job, cluster.peers, hosted=bool(names), launched=bool(slots)))
    return located(job, partial(with_steps, job)), cluster if names else priced(job, cluster)


def texts(prepared: Prepared) -> list[str]:
    """The job, the cluster and the plan, as their files hold them."""
    return [jobs.dump(prepared.job), clusters.dump(prepared.cluster), prepared.plan.to_json() + "\n"]


def write(folder: RunFolder, texts: Sequence[str]) -> None:
    """Write the result of `texts` to a run folder, each file atomically."""
    for path, text in zip((folder.job, folder.cluster, folder.plan), texts, strict=True):
        write_whole(path, text)


def read(folder: RunFolder) -> Prepared:
    """Read the run that `write` stored.

    Raises:
        UserError: `folder` is not the folder of a run.
    """
    for path in (folder.job, folder.cluster, folder.plan):
        if not path.is_file():
            raise UserError(
                f"not a run: it has no {path.name}", file=str(folder.root), hint="name a folder like runs/job/1"
            )
    plan = Plan.from_json(folder.plan.read_text(encoding="utf-8"))
    job, cluster, network = load_stored(folder.job), clusters.load(folder.cluster), NetworkFolder(folder.root)
    return Prepared(
        job=job, cluster=cluster, plan=plan, folder=folder, open=network.root.is_dir(), joined=network.joined
    )


def cluster_of(
    job: Job, file: Path | None = None, workers: int | None = None, slots: Sequence[Slot] | None = None
) -> Cluster:
    """The cluster in `file`, else the one that `job` names, else that of `slots`, else `workers` on this machine.

    Raises:
        UserError: the file is invalid, or `workers` contradicts the file or the slots.
    """
    named = _file(job, file)
    if named is None and slots and workers not in (None, len(slots)):
        hint = "leave it out: each process that was started is a worker"
        raise UserError(f"{len(slots)} processes were started", key="--workers", value=workers, hint=hint)
    if named is None:
        return cluster_for(slots or on_this_machine(workers))
    if workers is not None:
        raise UserError(
            f"the cluster {named} says how many workers there are", key="--workers", value=workers, hint="leave it out"
        )
    return clusters.load(named)


def _file(job: Job, file: Path | None) -> Path | None:
    return file or (job.base / job.cluster if job.cluster is not None else None)


def _gpus(cluster: Cluster, slots: Sequence[Slot], *, ours: bool) -> int:
    """How many GPUs there are for the workers.

    Args:
        ours: Shoal starts the workers, on the devices that a cluster file names.

    Raises:
        UserError: this machine lacks a device.
    """
    if ours:
        check_devices(cluster)
    return len(sharers([slot for slot, device in zip(slots, cluster.devices, strict=True) if device.kind != "cpu"]))


def here(names: Sequence[str]) -> Cluster:
    """A cluster of local workers with these names."""
    found = cluster_for(on_this_machine(len(names)))
    return replace(found, devices=tuple(replace(d, name=name) for d, name in zip(found.devices, names, strict=True)))


def offered(job: Job, cluster: Cluster, resources: Resources) -> Cluster:
    """This machine's `cluster` with the memory that its user and its limits allow."""
    cluster = resources.cluster(cluster)
    return cluster if job.model.pretrained is None else within_limit(cluster, heap.usable_bytes())


def within_limit(cluster: Cluster, usable_bytes: float) -> Cluster:
    """`cluster` with the memory of its CPU devices capped at `usable_bytes`."""
    short = [device for device in cluster.devices if device.kind == "cpu" and device.memory_bytes > usable_bytes]
    if not short:
        return cluster
    warnings.warn(f"ulimit -d leaves each worker {size(usable_bytes)}: planning for that", Notice, stacklevel=2)
    devices = tuple(replace(d, memory_bytes=usable_bytes) if d in short else d for d in cluster.devices)
    return replace(cluster, devices=devices)


def with_threads(job: Job, slots: Sequence[Slot]) -> Job:
    """`job` with an explicit thread count: results depend on it bitwise, so a replay needs the same."""
    if job.run.threads is not None:
        return job
    return job.model_copy(update={"run": job.run.model_copy(update={"threads": threads_each(slots)})})


def located(job: Job, make: Callable[[], T]) -> T:
    """Call `make`, adding the location in the job file to any error about a job key."""
    try:
        return make()
    except UserError as error:
        if error.file is not None or error.key is None:
            raise
        raise job.error(error.key, error.problem, hint=error.hint) from error


def _last_job(folder: RunFolder) -> Job | None:
    """The run's stored job; None if another version wrote it in an unreadable form."""
    try:
        return load_stored(folder.job)
    except UserError:
        return None


def _as_stored(job: Job, *, runs: Path, world: World, elastic: bool) -> Job:
    """`job` with the resumed run's original defaults."""
    stored = _resumed_job(job, runs=runs, world=world)
    return job if stored is None else resumed(job, stored, open=elastic)


def _resumed_job(job: Job, *, runs: Path, world: World) -> Job | None:
    """The stored job of the run that `job` resumes. A fixed-membership run without a checkpoint starts over."""
    try:
        found = saved(runs, _run_name(job, world))
    except OSError as error:
        raise _cannot_write(error, runs) from error
    return _last_job(found) if found and (world == "open" or committed(found.checkpoints)) else None


def _with_stored_graphs(plan: Plan, cluster: Cluster, folder: RunFolder) -> Plan:
    """`plan` with the stored run's designed gossip graphs, if run and cluster are unchanged: another version might
    design different ones."""
    try:
        stored = read(folder)
    except (UserError, ValueError):
        return plan
    designed = any(registry.split(part.mixing.topology or "")[0] == "fmmd" for part in stored.job.by_mixing)
    old, new = (([replace(sync, topology=None) for sync in p.sync], p.blocks, p.peers) for p in (stored.plan, plan))
    return replace(plan, sync=stored.plan.sync) if designed and old == new and stored.cluster == cluster else plan


def _planned_by(job: Job) -> dict[str, Any]:
    """The settings that the plan of an elastic run depends on."""
    return job.model_dump(mode="json", exclude={"run", "schedule", "folder", "cluster"})


def _run_name(job: Job, world: World) -> str:
    return job.name if world == "processes" else f"{job.name}-{world}"


def _folder(job: Job, runs: Path, *, resume: bool, world: World, used: Callable[[Path], int]) -> tuple[RunFolder, bool]:
    """The run folder, and whether it is resumed. torchrun uses one command for the first start and for restarts, so
    with ``--resume`` there may be no run yet.
    """
    name = _run_name(job, world)
    try:
        found = saved(runs, name) if resume else None
        if found is not None:
            return found.make(), True
        return RunFolder.fresh(runs, name, after=used(runs / name)), False
    except OSError as error:
        raise _cannot_write(error, runs) from error


def saved(runs: Path, name: str) -> RunFolder | None:
    """The newest run of this name that has a checkpoint, or else the newest run."""
    before = RunFolder.newest_first(runs, name)
    return next((folder for folder in before if committed(folder.checkpoints)), before[0] if before else None)


def interrupted_step(before: RunFolder) -> int:
    """The step of the newest checkpoint if the run ended without a summary (its machine went down or its launcher was
    killed); otherwise 0."""
    saved = committed(before.checkpoints)
    try:
        with before.claimed():  # fails while the run is active
            told = json.loads(before.summary.read_bytes())["step"] if before.summary.exists() else -1
    except (UserError, OSError, ValueError, LookupError, TypeError):
        return 0
    return saved[-1] if saved and saved[-1] > told else 0


def _cannot_write(error: OSError, folder: Path) -> UserError:
    where = str(error.filename or folder)
    return UserError(f"cannot write here: {error.strerror}", file=where, key="--runs", hint="name another folder")
