"""Turns a command's arguments into a run folder with a job, cluster and plan, validated before any worker starts."""

from __future__ import annotations

import errno
import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.core import loading, resolution
from shoal.core.checks import refuse_lost_losses, with_checked_model
from shoal.core.loading import with_steps
from shoal.core.own_models.reference import reference_pass
from shoal.core.plan import MemorySettings, Plan, ReferencePass
from shoal.core.state import matrices
from shoal.core.state.checkpoint import committed
from shoal.core.tasks import load_task, with_task
from shoal.devices import heap
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.paths import without_local_keys
from shoal.job.stored import load_stored
from shoal.planners import planning
from shoal.planners.sync import traits_of
from shoal.preparation import private_data, relocation, resumed_inputs, resuming, world_change
from shoal.preparation.checked_plans import fit_checked, located
from shoal.preparation.defaults import implied_mixing, open_defaults, whole_or_pooled
from shoal.preparation.devices import warn_of_unusable_gpus
from shoal.preparation.gpu_choice import on_chosen_gpus, stored_cluster
from shoal.preparation.initial_weights import refuse_other_reference, refuse_other_tokenizer
from shoal.preparation.memory_settings import inherited_row
from shoal.preparation.precision import check_precision, with_members_precision, with_precision
from shoal.preparation.resources import Resources, less_launcher, offered, within_limit
from shoal.preparation.slots import (
    Slot,
    cluster_of,
    gpu_count,
    here,
    named_cluster_file,
    numbered,
    slots_of,
    with_threads,
    within_free_memory,
)
from shoal.preparation.stored_runs import Request, World, run_name
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop import returns, settings
from shoal.runtime.loop.resume_checks import refuse_to_resume
from shoal.runtime.loop.settings import Revision
from shoal.runtime.step.generation import can_generate
from shoal.runtime.worker import RunFolder
from shoal.tasks import Task
from shoal.utils import limits, registry, toml
from shoal.utils.files import write_whole
from shoal.worlds.fast_links import priced


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared:
    """A run that can start.

    Args:
        resume: it continues from the newest complete checkpoint in `folder`.
        before: the resumed run's previous job.
        notes: lines on what has changed for a resumed run.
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
    notes: tuple[str, ...] = ()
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


@resolution.resolving()
def prepare(
    job_file: Path | Request,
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
    progress: Callable[[str], None] = lambda phase: None,
) -> Prepared:
    """Read the job and its cluster, check them, plan the run and write all three into its folder.

    Args:
        job_file: or a run's folder; or the result of `resuming.request`, which has used `overrides` and `resume`.
        overrides: ``"run.steps=20"``, as given to ``--set``.
        cluster_file: instead of the one that the job names.
        workers: on this machine alone, without a cluster file; by default one for each GPU that helps, or two.
        runs: the folder of all runs; a fresh run gets the next number under its job's name there.
        resume: continue the run that `resuming` finds, or start a fresh one if there is no run.
        world: where the workers will run.
        elastic: a simulation of an elastic run, which gets the same defaults.
        used: returns the highest run number in a folder on any machine, for machines that do not share it.
        slots: of externally launched processes; each is one device of the cluster.
        names: of this machine's workers in an elastic run; cluster files are then ignored.
        resources: limits for each worker of this machine.
        judge: evaluates the planner's final candidates by simulation.
        settle: resolves automatic settings (``mixing.policy``).
        weights: the run computes values, so the weights of a model on the Hub are downloaded now.
        progress: called with the name of each phase of planning.

    Raises:
        UserError: the job, the cluster or an option is invalid.
    """
    elastic = elastic or world == "open"
    if isinstance(job_file, Request):
        requested = job_file
    else:
        requested = resuming.request(job_file, overrides, runs=runs, world=world, resume=resume)
    if elastic and (mixing := implied_mixing(requested.job)):
        requested = replace(requested, job=requested.job.with_values({"mixing.name": mixing}))
    if world == "open" and (requested.stored is None or requested.stored.mixing.name != requested.job.mixing.name):
        requested = replace(requested, job=located(requested.job, partial(private_data.secured, requested.job)))
    named_cluster = named_cluster_file(requested.job, cluster_file)
    if requested.stored is not None and not (cluster_file or workers or slots or names):
        named_cluster, cluster_file, workers = _stored_machines(requested)
    written_job, cluster = _with_cluster(_with_open_threads(requested), cluster_file, workers, slots, names)
    if world == "processes" and not (named_cluster or cluster_file or slots):
        cluster = within_free_memory(cluster)
    worker_slots = _slots_for(cluster, slots, world)
    gpus = 0
    if world == "processes" and any(device.kind != "cpu" for device in cluster.devices):
        gpus = gpu_count(cluster, worker_slots, ours=not (slots or names) and named_cluster is not None)
        if gpus < sum(device.kind != "cpu" for device in cluster.devices):
            cluster = priced(written_job, cluster, shared_gpus=True)

    if world in ("processes", "open"):
        warn_of_unusable_gpus()  # before the download
    written_job = located(written_job, partial(published.pinned, written_job, weights=weights))
    written_job = located(written_job, partial(with_task, written_job))
    located(written_job, partial(check_task, written_job))
    job = _with_checked_model(written_job, requested, progress)

    has_gpus = any(device.kind != "cpu" for device in cluster.devices)
    memory_varies = world in ("processes", "open") and (has_gpus or not (named_cluster or resources.memory_bytes))

    def fit(job: Job, cluster: Cluster) -> planning.Fitted:
        job = open_defaults(job) if elastic else job
        settled_job = settle(with_members_precision(job) if world == "open" else job, cluster)
        stored = requested.stored if memory_varies else None
        row = 0 if requested.folder is None else inherited_row(job, requested.stored, requested.folder.plan)
        return fit_checked(
            settled_job, cluster, hosted=world == "open", stored=stored, row_limit=row, judge=judge, progress=progress
        )

    def adapted(job: Job, cluster: Cluster) -> tuple[Job, Cluster]:
        return _adapted_to_devices(job, cluster, _slots_for(cluster, slots, world), resources, world)

    def adapt_and_fit(job: Job, cluster: Cluster) -> planning.Fitted:
        return fit(*adapted(job, cluster))

    if has_gpus and world in ("processes", "open") and (names or not (named_cluster or cluster_file or slots)):
        earlier = None if requested.moves else stored_cluster(requested.folder)
        cluster = on_chosen_gpus(job, cluster, workers, resources, adapt_and_fit, earlier=earlier, hosted=bool(names))
        worker_slots = _slots_for(cluster, slots, world)
        gpus = min(gpus, len(cluster.devices))
    job, cluster = adapted(job, cluster)
    fit_cluster = partial(fit, cluster=cluster)
    fitted = whole_or_pooled(job, fit_cluster) if world == "open" else fit_cluster(job)
    if requested.stored is None:
        refuse_lost_losses(job, fitted.job)
    for note in fitted.notes:
        warnings.warn(note, Notice, stacklevel=2)
    _check_generation(fitted.job, fitted.plan)
    _check_all_used(fitted.plan, slots)
    _note_matrices(fitted.job)
    reference = _reference(fitted.job, requested.folder) if weights else None

    if requested.folder is not None:
        _check_resumable(fitted.job, requested.folder, requested.from_step)
    prepared = Prepared(
        job=jobs.with_default_options(fitted.job),
        cluster=cluster,
        plan=fitted.plan,
        folder=_run_folder(fitted.job, requested, runs, world, used),
        numbers=tuple(slot.local for slot in worker_slots),
        gpus=gpus,
        open=world == "open",
    )
    if requested.folder is not None:
        prepared = _resumed(prepared, requested)
    prepared = replace(prepared, plan=replace(prepared.plan, reference=reference))
    prepared = _stored(prepared, requested, world, with_inputs=weights)
    resolution.end()
    return prepared


def _stored_machines(requested: Request) -> tuple[Path | None, Path | None, int | None]:
    """For a resumed run whose command names no machines: its user's cluster file, the one to load, and the workers.

    A run that is named keeps its whole cluster. Otherwise this machine is measured again.
    """
    folder = requested.folder
    assert folder is not None
    options = requested.given.options
    named = named_cluster_file(requested.job, Path(options["cluster"]) if options.get("cluster") else None)
    if named is not None and (named.is_file() or "cluster" in requested.changed):
        return named, named, None
    if requested.moves:
        return None, None, len(clusters.load(folder.cluster).devices)
    if requested.named or named is not None:
        return None, folder.cluster, None
    return None, None, options.get("workers") or None


def _with_open_threads(requested: Request) -> Job:
    """The job without the number of threads that its run has chosen, if this machine is measured again."""
    keeps_cluster = requested.stored is None or (requested.named and not requested.moves)
    is_given = requested.given.source.value(("run", "threads")) is not None
    return requested.job if keeps_cluster or is_given else requested.job.with_values({"run.threads": None})


def _slots_for(cluster: Cluster, slots: Sequence[Slot] | None, world: World) -> Sequence[Slot]:
    """One slot for each device: those of the processes that were launched externally, or else on this machine."""
    devices = len(cluster.peers)
    if world != "virtual" and not slots and devices > limits.PROCESSES:
        problem = f"{devices:,} worker processes would start here, and the limit is {limits.PROCESSES}"
        raise UserError(problem, hint="use fewer workers, or `shoal simulate`")
    worker_slots = slots or slots_of(cluster)
    if len(worker_slots) != devices:
        problem = f"{len(worker_slots)} processes were started for a cluster of {devices} devices"
        raise UserError(problem, key="WORLD_SIZE", value=len(worker_slots), hint=f"start {devices}")
    return numbered(worker_slots, [device.kind for device in cluster.devices])


def _with_checked_model(job: Job, requested: Request, progress: Callable[[str], None]) -> Job:
    """`job` with the settings that its model trains correctly with."""
    if job.model.uses_transformers:
        progress("checking the model")
    if requested.stored is None:
        refuse_other_tokenizer(job)
        refuse_other_reference(job)
    job = located(job, partial(with_checked_model, job, stored=requested.stored))
    return located(job, partial(with_steps, job))  # again: records that cannot be packed take more steps


def _adapted_to_devices(
    job: Job, cluster: Cluster, slots: Sequence[Slot], resources: Resources, world: World
) -> tuple[Job, Cluster]:
    """The job with its threads and precision, and the cluster with the memory that may be used."""
    job = with_threads(resources.job(job), slots)
    if world == "open":
        cluster = offered(job, cluster, resources)
    elif resources.memory_bytes is not None:
        cluster = less_launcher(resources.cluster(cluster))
    if world in ("processes", "lab"):  # the devices of a simulation, and of future members, are unknown
        job = with_precision(job, cluster, slots)
        if job.model.uses_transformers:
            cluster = within_limit(cluster, heap.usable_bytes())
    if world in ("processes", "open"):
        check_precision(job, cluster, slots)
    return job, cluster


def _check_all_used(plan: Plan, slots: Sequence[Slot] | None) -> None:
    """Refuse a plan that leaves externally launched processes without work."""
    if slots and len(slots) != len(plan.peers):
        hint = f"start {len(plan.peers)} processes, with a cluster file of {', '.join(plan.peers)}"
        raise UserError(f"the plan uses {len(plan.peers)} of {len(slots)} devices", key="--cluster", hint=hint)


def _note_matrices(job: Job) -> None:
    """Say what an optimizer that works on whole matrices trains."""
    if getattr(registry.load("optim", job.optimizer.name), "matrices", False):
        text = loading.inspect_job(job, lambda loaded: matrices.describe(loaded.model))
        warnings.warn(text, Notice, stacklevel=3)


def _reference(job: Job, folder: RunFolder | None) -> ReferencePass | None:
    """`Plan.reference`. A run that has a checkpoint in `folder` keeps its own, or stays without one."""
    if folder is None or not committed(folder.checkpoints):
        with warnings.catch_warnings(action="ignore", category=Notice):  # planning has shown them
            return located(job, partial(reference_pass, job))
    with suppress(OSError, TypeError, ValueError):
        return Plan.from_json(folder.plan.read_text(encoding="utf-8")).reference
    return None


def _run_folder(job: Job, requested: Request, runs: Path, world: World, used: Callable[[Path], int]) -> RunFolder:
    """The folder of the resumed run, or a new one."""
    try:
        if requested.folder is not None and not requested.moves:
            return requested.folder.make()
        if requested.folder is not None and requested.folder.root.name.isdigit():
            runs = requested.folder.root.parent.parent  # where `world_change.last_continuation` looks
        job_folder = runs / run_name(job.name, world)
        return RunFolder.fresh(runs, job_folder.name, after=used(job_folder))
    except OSError as error:
        raise cannot_write(error, runs) from error


def _check_resumable(job: Job, folder: RunFolder, from_step: int | None) -> None:
    """Refuse a job that cannot go on from the checkpoint in `folder`, and say if its data has changed."""
    if from_step is None:
        refuse_to_resume(folder.checkpoints, job)
    elif from_step < job.run.steps:
        refuse_to_resume(folder.checkpoints, job, if_finished=None)
    else:
        problem = f"that leaves none of the run's {job.run.steps:,} steps to do"
        raise UserError(problem, key="--from-step", value=from_step, hint="lower it, or raise the total with --steps")
    resumed_inputs.refuse_other_classes(job, folder)
    resumed_inputs.note_changed_data(job, folder)


def _resumed(prepared: Prepared, requested: Request) -> Prepared:
    """`prepared` as the continuation of the `requested` run."""
    job = prepared.job
    stored = requested.stored
    changes = requested.changes(job).items()
    notes = [f"{key} is now {_shown(now)}; it was {_shown(before)}" for key, (before, now) in changes]
    if stored is not None and (requested.moves or not prepared.open):  # an elastic run's members say it themselves
        notes += filter(None, [_rise_of_rate(job, stored, requested)])
    plan = prepared.plan
    if requested.moves and requested.folder is not None:
        notes.insert(0, f"this run goes on from {requested.folder.root}, which stays as it is")
    elif stored is not None:
        if stored.mixing == job.mixing:
            plan = _with_stored_graphs(plan, prepared.cluster, prepared.folder)
        if prepared.open and _planned_by(stored) == _planned_by(job):
            with suppress(UserError, ValueError):  # members that merge need the same plan
                plan = _with_memory_of(plan, read(prepared.folder).plan)
    return replace(prepared, plan=plan, resume=True, before=stored, notes=tuple(notes))


def _rise_of_rate(job: Job, before: Job, requested: Request) -> str:
    assert requested.folder is not None
    revision = settings.stored(Revision, requested.folder.revision) or Revision.of(before)
    return Revision.of(job).rise_since(revision, requested.steps_done, job)


def _shown(value: object) -> str:
    return "not set" if value is None else toml.inline(value)


def _with_memory_of(new: Plan, stored: Plan) -> Plan:
    """The `stored` plan of an elastic run, within the memory that the `new` one has found."""
    if not (new.own or stored.own):
        return stored.with_shortest_rows(new)
    return replace(stored, own=new.own or {peer: MemorySettings.of(new, peer, new.micro) for peer in new.peers})


def _stored(prepared: Prepared, requested: Request, world: World, *, with_inputs: bool) -> Prepared:
    """Write the run into its folder, and return it with the places of its inputs there."""
    folder = prepared.folder
    given = requested.given
    try:
        with folder.claimed():
            if requested.moves and requested.folder is not None:
                given = replace(given, origin=world_change.take_over(requested.folder, folder))
                prepared = replace(prepared, job=world_change.with_own_inputs(prepared.job, requested.folder, folder))
            if with_inputs:
                prepared = replace(prepared, job=relocation.store(prepared.job, folder, world))
            write(folder, texts(prepared))
            given.write(folder.given)
            if requested.from_step is not None:
                returns.order(folder, requested.from_step)
    except OSError as error:
        raise cannot_write(error, folder.root) from error
    return prepared


def check_task(job: Job) -> None:
    task = load_task(job)
    if type(task).check is not Task.check:  # otherwise the data need not be read yet
        task.check(loading.load_corpus(job))


def _check_generation(job: Job, plan: Plan) -> None:
    """Refuse a plan whose workers could not generate for a task that makes its batches from the model."""
    if not load_task(job).makes_batches:
        return
    problem = "the task makes its batches with the model, and the stages of this plan cannot generate"
    if plan.flows or plan.shared or plan.experts:
        raise job.error("plan.name", problem, hint='write "data-parallel" or "op-fence"')
    if any(traits_of(part).windows or traits_of(part).gathers for part in job.by_mixing):
        problem = "the task generates between steps, when this algorithm leaves the parameters incomplete"
        raise job.error("mixing.name", problem, hint='write "all-reduce"')
    if not all(can_generate(route) for route in plan.routes):
        key = "plan.execution" if job.plan.layers is None else "plan.layers"
        raise job.error(key, problem, hint="leave it out")


def load(
    job_file: Path,
    overrides: Sequence[str],
    cluster_file: Path | None,
    workers: int | None,
    slots: Sequence[Slot] | None = None,
    names: Sequence[str] = (),
) -> tuple[Job, Cluster]:
    """Load and validate the job, as written, and its cluster. Arguments as for `prepare`.

    Raises:
        UserError: the job or the cluster is invalid.
    """
    return _with_cluster(jobs.load(job_file, overrides), cluster_file, workers, slots, names)


def _with_cluster(
    job: Job, cluster_file: Path | None, workers: int | None, slots: Sequence[Slot] | None, names: Sequence[str]
) -> tuple[Job, Cluster]:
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
    """Read the run that `write` stored, with the places that its inputs have now.

    Raises:
        UserError: `folder` is not the folder of a run.
    """
    for path in (folder.job, folder.cluster, folder.plan):
        if not path.is_file():
            raise UserError(
                f"not a run: it has no {path.name}", file=str(folder.root), hint="name a folder like runs/job/1"
            )
    plan = Plan.from_json(folder.plan.read_text(encoding="utf-8"))
    job = relocation.restored(load_stored(folder.job), folder)
    cluster = clusters.load(folder.cluster)
    network = NetworkFolder(folder.root)
    return Prepared(
        job=job, cluster=cluster, plan=plan, folder=folder, open=network.root.is_dir(), joined=network.joined
    )


def _with_stored_graphs(plan: Plan, cluster: Cluster, folder: RunFolder) -> Plan:
    """`plan` with the stored run's designed gossip graphs, if run and cluster are unchanged: another version might
    design different ones."""
    try:
        stored = read(folder)
    except UserError, ValueError:
        return plan
    has_designed_graph = any(registry.split(part.mixing.topology or "")[0] == "fmmd" for part in stored.job.by_mixing)
    is_same_plan = _without_graphs(stored.plan) == _without_graphs(plan)
    is_unchanged = is_same_plan and _without_memory(stored.cluster) == _without_memory(cluster)
    return replace(plan, sync=stored.plan.sync) if has_designed_graph and is_unchanged else plan


def _without_graphs(plan: Plan) -> tuple[object, ...]:
    return [replace(group, topology=None) for group in plan.sync], plan.blocks, plan.peers


def _without_memory(cluster: Cluster) -> Cluster:
    """The free memory differs between sessions."""
    devices = tuple(replace(device, memory_bytes=math.inf, below_bytes=0.0) for device in cluster.devices)
    hosts = {name: replace(host, memory_bytes=math.inf) for name, host in cluster.hosts.items()}
    return replace(cluster, devices=devices, hosts=hosts)


def _planned_by(job: Job) -> dict[str, Any]:
    """The settings that the plan of an elastic run depends on."""
    tables = job.model_dump(mode="json", exclude={"run", "schedule", "folder", "cluster", "defaults"})
    del tables["optimizer"]["lr"], tables["optimizer"]["clip"]
    return without_local_keys(tables)


def cannot_write(error: OSError, folder: Path) -> UserError:
    path = str(error.filename or folder)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return UserError(f"cannot write here: {error.strerror}", file=path, hint="free some space on that disk")
    return UserError(f"cannot write here: {error.strerror}", file=path, key="--runs", hint="name another folder")
