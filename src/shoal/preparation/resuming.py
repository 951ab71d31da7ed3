"""What ``--resume`` does for every command: find the run, load its stored job, and apply the user's changes to it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

from shoal.core.state.checkpoint import committed
from shoal.errors import UserError
from shoal.job import Job, migrations
from shoal.job.given import Given, typed_in, updated
from shoal.job.job import from_source
from shoal.job.paths import DATA_KEYS, LOCAL_KEYS, MODEL_KEYS
from shoal.preparation import relocation, rereading, resumed_inputs, run_choice, world_change
from shoal.preparation.stored_runs import COMMANDS, Request, World, is_run, run_name, stored_job, world_of
from shoal.runtime.loop.returns import checkpoint_steps
from shoal.runtime.worker import RunFolder
from shoal.utils import toml
from shoal.utils.files import Source, job_file_of
from shoal.utils.system import quoted

_TRAINING_KEYS = ("model", "data", "batch", "optimizer", "mixing", "run.seed")
"""These tables and keys tell one experiment from another."""


def request(
    path: Path,
    overrides: Sequence[str],
    *,
    runs: Path,
    world: World,
    resume: bool,
    command: Given = Given(),  # noqa: B008 - it is frozen
) -> Request:
    """Load the job at `path`, a job file or a run's folder, and find the run that it resumes.

    torchrun uses one command for the first start and for restarts, so there may be no run yet.

    Args:
        command: its options, and any typed keys that it has written into the job file.

    Raises:
        UserError: the job is invalid, or its data might enter a run that the user did not choose for it.
    """
    file = job_file_of(path)
    folder = RunFolder(file.parent)
    if resume and is_run(folder) and file == folder.job:
        if world_of(folder) == world or world_change.is_possible(world_of(folder), world):
            return _named(folder, Source().overridden(overrides), command, world)
        if file != path:
            hint = f"type: shoal {COMMANDS[world_of(folder)]} {quoted(str(path))} --resume"
            raise UserError("another command has started this run", file=str(path), hint=hint)
    written = Source.read(file)
    source = written.overridden(overrides)
    command = replace(command, file=written.raw, typed={**command.typed, **typed_in(source)})
    chosen = found(source, command, runs=runs, world=world) if resume else None
    if chosen is not None and chosen.stored is not None:
        return chosen
    return Request(job=from_source(source), given=command, folder=chosen and chosen.folder)


def found(
    source: Source, command: Given, *, runs: Path, world: World, is_wanted: Callable[[Job], bool] = lambda stored: True
) -> Request | None:
    """The run that the settings in `source` resume; None if there is none. It has no `stored` job if it starts over.

    Args:
        source: a job file with its overrides, or only overrides.
        is_wanted: whether a run with this job may be chosen.

    Raises:
        UserError: as for `request`.
    """
    place = from_source(replace(source, raw={key: source.raw[key] for key in ("name", "folder") if key in source.raw}))
    candidates = list[Request]()
    errors = list[UserError]()
    for folder in stored_folders(runs, place.name, world):
        stored = stored_job(folder)
        is_own = world_of(folder) == world
        if stored is None and is_own:
            candidates.append(Request(job=place, folder=folder))
        elif stored is not None and is_wanted(stored):
            try:
                candidates.append(_continued(folder, stored, source, command, world, base=place.base))
            except UserError as error:
                if is_own and world_change.has_saved(folder):
                    errors.append(error)
    if errors and not any(each.has_checkpoint for each in candidates):
        raise errors[0]
    continued = world_change.continued([each.folder for each in candidates if each.folder])

    def drawbacks(candidate: Request) -> tuple[bool, ...]:
        return not candidate.has_checkpoint, candidate.folder in continued, candidate.moves, candidate.omits_settings

    chosen = run_choice.chosen_run(sorted(candidates, key=drawbacks), world)
    if chosen is None or chosen.stored is None:
        return chosen
    members_may_have_state = world == "open" and run_choice.has_same_settings(chosen)
    if not (chosen.has_checkpoint or chosen.moves or members_may_have_state):
        return replace(chosen, stored=None)
    return _checked(chosen, world, names_data=True)


def going_back(wanted: Request, step: int | None) -> Request:
    """`wanted` from the checkpoint of `step`, if that is given.

    Raises:
        UserError: it resumes no run, or that has no such checkpoint.
    """
    if step is None or wanted.folder is None or wanted.stored is None:
        refuse_going_back(step)
        return wanted
    kept = sorted({0, *checkpoint_steps(wanted.folder)})
    if step not in kept:
        problem = f"{wanted.folder.root} has no checkpoint of that step"
        raise UserError(problem, key="--from-step", value=step, hint=f"write one of {', '.join(map(str, kept))}")
    return replace(wanted, from_step=step)


def refuse_going_back(step: int | None) -> None:
    """Raise a `UserError` if a `step` is given to go back to, although no run was found to resume."""
    if step is not None:
        hint = "name the run's folder, or leave it out to start a new run"
        raise UserError("there is no run with a checkpoint to resume", key="--from-step", value=step, hint=hint)


def stored_folders(runs: Path, name: str, world: World) -> list[RunFolder]:
    """The runs of the job `name` that can go on in `world`: its own, then those of another, each the newest first.

    Raises:
        UserError: `runs` cannot be read.
    """
    others: list[World] = [other for other in world_change.WORLDS if world_change.is_possible(other, world)]
    try:
        folders = [folder for other in others for folder in RunFolder.newest_first(runs, run_name(name, other))]
        return [*RunFolder.newest_first(runs, run_name(name, world)), *filter(world_change.has_saved, folders)]
    except OSError as error:
        raise UserError(f"cannot read it: {error.strerror}", file=str(runs), key="--runs") from error


def _named(folder: RunFolder, source: Source, command: Given, world: World) -> Request:
    """The run in `folder` continues with its own data, unless `source` names other data."""
    if world_of(folder) != world:
        folder = world_change.last_continuation(folder)
    command = replace(command, typed=typed_in(source))
    chosen = replace(_continued(folder, stored_job(folder), source, command, world), named=True)
    job = chosen.job
    changed = _local_keys(chosen.changed)
    if not {*changed} & {*MODEL_KEYS}:
        relocation.check_base_model(job, folder)
    if world == "open" and job.data.private and "data.files" not in changed and not chosen.moves:
        resumed_inputs.refuse_replaced_private_data(job, folder)
    if world == "open" and chosen.stored is not None and chosen.stored.data.private != job.data.private:
        raise job.error("data.private", "the members have joined with the other value", hint="start a new run")
    return _checked(chosen, world, names_data=bool({*changed} & {*DATA_KEYS}))


def _continued(
    folder: RunFolder, stored: Job | None, source: Source, command: Given, world: World, *, base: Path | None = None
) -> Request:
    """The run in `folder` with the changes that `source` makes to its job.

    Args:
        base: the job's folder. By default the run's project is looked for.

    Raises:
        UserError: the changed job is invalid.
    """
    before = Given.read(folder.given)
    source = _with_written_steps(source, stored, folder)
    update = updated(migrations.stored_source(folder.job), before, command, source)
    moves = world_of(folder) != world
    merged = world_change.reopened(update.source, update.given) if moves else update.source
    changed = [toml.dotted(path) for path in update.changed]
    if base is None:
        job = relocation.restored(from_source(merged), folder, given=_local_keys(changed))
    else:
        job = from_source(replace(merged, raw={**merged.raw, "folder": str(base)}))
        job = relocation.with_copies(job, folder, given=_local_keys(changed)).with_inputs(None)
    given = update.given
    if "cluster" in changed and "cluster" not in command.options:  # the key replaces an earlier --cluster
        given = replace(given, options={**given.options, "cluster": ""})
    omits = _omits_settings(before, source)
    return Request(
        job=job, given=given, folder=folder, stored=stored, changed=changed, omits_settings=omits, moves=moves
    )


def _with_written_steps(source: Source, stored: Job | None, folder: RunFolder) -> Source:
    """A run that has done the steps which were typed for it goes on to those of its job file, if that has more."""
    steps = source.value(("run", "steps"))
    if stored is None or stored.run.epochs is not None or not isinstance(steps, int) or source.value(("run", "serve")):
        return source
    done = max(committed(folder.checkpoints), default=0)
    return source.overridden([f"run.steps={steps}"]) if stored.run.steps <= done < steps else source


def _omits_settings(before: Given, source: Source) -> bool:
    """Whether `source` neither types nor writes one of the `_TRAINING_KEYS` that were typed `before`."""
    for key, value in before.typed.items():
        path = toml.key_path(key)
        if _is_within(key, _TRAINING_KEYS) and source.flag(path) is None and source.value(path) != value:
            return True
    return False


def _checked(chosen: Request, world: World, *, names_data: bool) -> Request:
    """`chosen` with the data that it reads: the files if the user `names_data`, and otherwise the run's own copy.

    Raises:
        UserError: its checkpoint does not suit its job.
    """
    if chosen.moves:
        world_change.check(chosen)
    if names_data:
        chosen = replace(chosen, job=chosen.job.with_inputs(None))
    resumed_inputs.refuse_other_inputs(chosen, as_written=world != "open")
    if chosen.stored is not None and chosen.folder is not None:
        rereading.update(chosen.stored, chosen.folder, hosted=world == "open")
    return resumed_inputs.with_same_shards(resumed_inputs.with_kept_data(chosen) if names_data else chosen)


def _local_keys(changed: Collection[str]) -> list[str]:
    """Those of `LOCAL_KEYS` that are `changed`, or are in a table that is."""
    return [key for key in LOCAL_KEYS if _is_within(key, changed)]


def _is_within(key: str, tables: Collection[str]) -> bool:
    return any(f"{key}.".startswith(f"{table}.") for table in tables)
