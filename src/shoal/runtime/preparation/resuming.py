"""Finds the run that ``--resume`` continues: the one that is named, or one of the same job and data.

An elastic run gives its data, or updates that were trained on it, to its members. So data enters such a run only if it
was in it before, or if the user names both the run and the data.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from shoal import job as jobs
from shoal.core import inputs, loading
from shoal.core.state import checkpoint
from shoal.data.shards import ShardedCorpus
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.paths import DATA_KEYS, LOCAL_KEYS, MODEL_KEYS, PATH_KEYS, absolute, paths_of, value_of
from shoal.job.stored import load_stored, resumed
from shoal.runtime.loop.resume_checks import refuse_other_job, trained_by
from shoal.runtime.preparation import relocation, rereading
from shoal.runtime.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils.files import job_file_of
from shoal.utils.system import quoted
from shoal.utils.text import plural

World = Literal["processes", "virtual", "lab", "open"]
"""Runs of different worlds are kept apart, so that ``--resume`` never mistakes one for the other."""
COMMANDS = {"processes": "train", "virtual": "simulate", "lab": "train --world lab", "open": "host"}
"""World → the command that starts its runs."""
LISTED = 5
"""The runs that a refusal describes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A job, and the run that it resumes.

    Args:
        folder: None for a new run.
        stored: that run's job; None if another version wrote it in an unreadable form.
        named: the user has named the run, so `job` is its stored one.
    """

    job: Job
    folder: RunFolder | None = None
    stored: Job | None = None
    named: bool = False


def run_name(job: Job, world: World) -> str:
    """The folder of the job's runs."""
    return job.name if world == "processes" else f"{job.name}-{world}"


def request(
    path: Path, overrides: Sequence[str], *, runs: Path, world: World, resume: bool, elastic: bool = False
) -> Request:
    """Load the job at `path`, a job file or a run's folder, and find the run that it resumes.

    torchrun uses one command for the first start and for restarts, so there may be no run yet.

    Raises:
        UserError: the job is invalid, or its data might enter a run that the user did not choose for it.
        OSError: `runs` cannot be read.
    """
    file = job_file_of(path)
    if resume and _is_run(folder := RunFolder(file.parent)) and file == folder.job:
        if _world_of(folder) == world:
            return _named(folder, overrides, world)
        if file != path:
            hint = f"type: shoal {COMMANDS[_world_of(folder)]} {quoted(str(path))} --resume"
            raise UserError("another command has started this run", file=str(path), hint=hint)
    job = jobs.load(file, overrides)
    folders = RunFolder.newest_first(runs, run_name(job, world)) if resume else []
    if not folders:
        return Request(job=job)
    folders.sort(key=lambda folder: not checkpoint.committed(folder.checkpoints))
    candidates = [_candidate(job, folder, world, elastic=elastic) for folder in folders]
    if world == "open":
        chosen = _choose_private(job, candidates) if job.data.private else _choose_shared(job, candidates)
    else:
        chosen = _best(candidates, as_written=True) or candidates[0]
    _refuse_other_inputs(chosen, as_written=world != "open")
    _update_data(chosen)
    return _with_same_shards(_with_kept_data(chosen))


def _is_run(folder: RunFolder) -> bool:
    """A user's own folder may also have a job, a cluster and a plan."""
    with suppress(OSError, ValueError):
        written = folder.job.read_text(encoding="utf-8").startswith("# A complete job")
        has_logs = folder.checkpoints.is_dir() or (folder.root / "events").is_dir()
        return written and has_logs and folder.cluster.is_file() and folder.plan.is_file()
    return False


def _world_of(folder: RunFolder) -> str:
    if (record := inputs.record_in(folder.inputs)) is not None:
        return record.world
    if NetworkFolder(folder.root).root.is_dir():
        return "open"
    suffix = folder.root.resolve().parent.name.rpartition("-")[2]
    return suffix if suffix in ("virtual", "lab") else "processes"


def stored_job(folder: RunFolder) -> Job | None:
    """The run's job; None if it is missing, or another version wrote it in an unreadable form."""
    try:
        return relocation.restored(load_stored(folder.job), folder)
    except UserError:
        return None


def _named(folder: RunFolder, overrides: Sequence[str], world: World) -> Request:
    """The run in `folder` continues with its own data, unless the overrides name other data."""
    job = load_stored(folder.job, ["run.serve=false", *overrides])
    flags = [".".join(map(str, path)) for path in job.source.flags]
    overridden = [key for key in LOCAL_KEYS if any(f"{key}.".startswith(f"{flag}.") for flag in flags)]
    job = relocation.restored(job, folder, given=overridden)
    if not {*overridden} & {*MODEL_KEYS}:
        relocation.check_base_model(job, folder)
    if {*overridden} & {*DATA_KEYS} and inputs.stamp_of(job) is not None:
        job = job.with_inputs(None)
    chosen = Request(job=job, folder=folder, stored=stored_job(folder), named=True)
    if world == "open" and job.data.private and "data.files" not in overridden:
        refuse_replaced_private_data(job, folder)
    if world == "open" and chosen.stored is not None and chosen.stored.data.private != job.data.private:
        raise job.error("data.private", "the members have joined with the other value", hint="start a new run")
    _refuse_other_inputs(chosen, as_written=world != "open")
    _update_data(chosen)
    return _with_same_shards(chosen)


def _update_data(chosen: Request) -> None:
    if chosen.stored is not None and chosen.folder is not None:
        rereading.update(chosen.stored, chosen.folder)


def _candidate(job: Job, folder: RunFolder, world: World, *, elastic: bool) -> Request:
    """`job` with the defaults of the run in `folder`. A fixed-membership run without a checkpoint starts over."""
    stored = stored_job(folder)
    if stored is not None and (world == "open" or checkpoint.committed(folder.checkpoints)):
        job = resumed(job, stored, open=elastic or world == "open")
    return Request(job=job, folder=folder, stored=stored)


def _best(candidates: Sequence[Request], *, as_written: bool) -> Request | None:
    """The first run with the same data, preferably one with the same model and settings."""
    same_data = [each for each in candidates if each.stored and not _other_key(each, DATA_KEYS, as_written)]
    same_data = same_data or [each for each in candidates if _has_same_corpus(each)]
    return next((each for each in same_data if _has_same_settings(each)), next(iter(same_data), None))


def _choose_shared(job: Job, candidates: Sequence[Request]) -> Request:
    shared = [each for each in candidates if each.stored is not None and not each.stored.data.private]
    if (chosen := _best(shared, as_written=False)) is not None:
        return chosen
    problem = f"no run of this name shares this data with its members: {_listed(candidates)}"
    hint = "continue one with `shoal host RUN --resume`, or start a new run without --resume"
    raise job.error("data.files", problem, hint=hint, shown=False)


def _choose_private(job: Job, candidates: Sequence[Request]) -> Request:
    """The only run that has had this data: files of the same contents, or else of the same paths."""
    contents = inputs.contents_of(job)
    same_contents = list[Request]()
    same_paths = list[Request]()
    for each in candidates:
        if each.stored is None or not each.stored.data.private:
            continue
        record = inputs.record_in(each.stored.inputs)
        has_paths = not _other_key(each, ("data.files", "data.source"), as_written=False)
        if (record and contents and record.digest == contents) or (has_paths and not record):
            same_contents.append(each)
        elif has_paths:
            same_paths.append(each)
    matches = same_contents or same_paths
    if not matches:
        problem = f"this private data was given to no run of this name: {_listed(candidates)}"
        options = "".join(f" --data {quoted(path)}" for path in absolute(job.data.files, job.base))
        hint = f"to give it to one and its members, type `shoal join RUN{options}`; or start a new run without --resume"
        raise job.error("data.files", problem, hint=hint, shown=False)
    matches = [each for each in matches if _has_same_settings(each)] or matches
    if len(matches) > 1:
        problem = f"this private data is in {plural(len(matches), 'run')}, whose members may differ: {_listed(matches)}"
        raise UserError(problem, key="--resume", hint="name one, with `shoal host RUN --resume`")
    (chosen,) = matches
    if chosen.folder is not None and checkpoint.committed(chosen.folder.checkpoints):
        _refuse_other_settings(chosen)  # now, since a run in progress would be joined with its own settings
    return chosen


def _listed(candidates: Sequence[Request]) -> str:
    """Each run with its data, its newest checkpoint and the members that it has met."""
    texts = list[str]()
    for each in candidates[:LISTED]:
        assert each.folder is not None
        facts = list[str]()
        if each.stored is not None and each.stored.data.source == "tokens":
            facts.append("tokenised data")
        elif each.stored is not None:
            facts.append(" ".join(each.stored.data.files) or each.stored.data.source)
        steps = checkpoint.committed(each.folder.checkpoints)
        facts.append(f"step {steps[-1]:,}" if steps else "no checkpoint")
        members = [contact.peer for contact in NetworkFolder(each.folder.root).contacts()]
        facts.append(f"with {' and '.join(members)}" if members else "nobody has joined")
        texts.append(f"{each.folder.root} ({', '.join(facts)})")
    if len(candidates) > LISTED:
        texts.append(f"and {len(candidates) - LISTED} more")
    return ", ".join(texts)


def _refuse_other_settings(candidate: Request) -> None:
    assert candidate.stored is not None and candidate.folder is not None
    where = str(candidate.folder.checkpoints)
    refuse_other_job(trained_by(candidate.stored), trained_by(candidate.job), where=where)


def _has_same_settings(candidate: Request) -> bool:
    try:
        _refuse_other_settings(candidate)
    except UserError:
        return False
    return not _other_key(candidate, MODEL_KEYS, as_written=True)


def _has_same_corpus(candidate: Request) -> bool:
    """Whether the job's data gives the samples that the run has trained on, whatever its files are called."""
    if candidate.folder is None or candidate.stored is None or candidate.job.data.private:
        return False
    with suppress(UserError), warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # planning shows them
        if (record := inputs.record_in(candidate.folder.inputs)) is not None:
            return record.digest == loading.load_corpus(candidate.job).digest()
        if (newest := checkpoint.newest(candidate.folder.checkpoints)) is not None:
            return newest.meta.get("corpus") == loading.load_corpus(candidate.job).digest()
    return False


def _other_key(candidate: Request, keys: Sequence[str], as_written: bool) -> str | None:
    """The first of `keys` under which the job names another input than the stored one.

    Args:
        as_written: equal relative paths name the same input, also in another project folder.
    """
    job = candidate.job
    stored = candidate.stored
    assert stored is not None
    for key in keys:
        before = absolute(paths_of(stored, key), stored.base)
        now = absolute(paths_of(job, key), job.base)
        is_data = key in ("data.files", "data.validation")
        if value_of(stored, key) == value_of(job, key) and (as_written or not is_data):
            continue
        if key not in PATH_KEYS and value_of(stored, key) != value_of(job, key):
            return key
        if before and now and not is_data and _is_replaceable(stored, key, Path(before[0])):
            continue
        if before != now or (not before and value_of(stored, key) != value_of(job, key)):
            return key
    return None


def _is_replaceable(stored: Job, key: str, path: Path) -> bool:
    """Whether the user cannot name `path` again: it is a copy of Shoal's, or a base model that has moved."""
    is_base = value_of(stored, key) in (stored.model.pretrained, stored.model.weights)
    return relocation.is_received(path) or (is_base and stored.model.revision is None and not path.exists())


def _refuse_other_inputs(chosen: Request, *, as_written: bool) -> None:
    """Refuse another model or other data than the checkpoint's. A member may return with other private files."""
    job = chosen.job
    stored = chosen.stored
    folder = chosen.folder
    if stored is None or folder is None or not checkpoint.committed(folder.checkpoints):
        return
    own_files = ("data.files", "data.validation") if job.data.private and job.data.split is None else ()
    key = _other_key(chosen, [key for key in DATA_KEYS if key not in own_files], as_written)
    if key is not None and _has_same_corpus(chosen):
        key = None
    if key := _other_key(chosen, MODEL_KEYS, as_written) or key:
        problem = f"the checkpoint was trained with {value_of(stored, key)!r}"
        hint = "restore that value, or start a new run without --resume"
        raise UserError(problem, file=str(folder.checkpoints), key=key, value=value_of(job, key), hint=hint)


def _with_kept_data(chosen: Request) -> Request:
    """A job file's run continues with its data as it is now, and with the run's copy only if that is gone.

    A run that has trained on shards always continues with its own index of them. A run of an earlier version keeps
    its copy while the files stay as they are.
    """
    stored = chosen.stored
    if stored is None or chosen.folder is None:
        return chosen
    has_shards = inputs.has_index(stored) and bool(checkpoint.committed(chosen.folder.checkpoints))
    keys = [key for key in DATA_KEYS if key != "data.tokenizer" or not has_shards]  # it may be the run's copy
    reads_files = inputs.stamp_of(chosen.job) is not None
    if inputs.has_adapted_copy(stored) and not inputs.reads_copy(chosen.job.with_inputs(stored.inputs)):
        reads_files = False
    if (not has_shards and reads_files) or _other_key(chosen, keys, as_written=True):
        return chosen
    if has_shards and not _has_same_tokenizer(chosen.job, stored):
        return chosen
    return replace(chosen, job=chosen.job.with_inputs(stored.inputs))


def _has_same_tokenizer(job: Job, stored: Job) -> bool:
    with suppress(UserError):
        return len({load_tokenizer(published.tokenizer(each), each.base).digest for each in (job, stored)}) == 1
    return False


def _with_same_shards(chosen: Request) -> Request:
    """Files that were copied or touched, and have the same text, are the origin of the run's shards again."""
    job = chosen.job
    if not inputs.has_index(job) or not inputs.reads_copy(job) or inputs.stamp_of(job) is None:
        return chosen
    anew = replace(chosen, job=job.with_inputs(None))
    return anew if _has_same_corpus(anew) else chosen


def names_other_data(chosen: Request) -> bool:
    """Whether the job's data is not the resumed run's."""
    if chosen.stored is None or not _other_key(chosen, DATA_KEYS, as_written=False):
        return False
    return not _has_same_corpus(chosen)


def note_changed_data(job: Job, folder: RunFolder) -> None:
    """Say which data a resumed run uses if the user's files have changed since it last ran."""
    record = inputs.record_in(folder.inputs)
    stamp = inputs.stamp_of(job)
    if record is None or relocation.has_received_data(job) or stamp == record.stamp:
        return
    files = ", ".join(job.data.files)
    if inputs.reads_copy(job):
        state = "is missing" if stamp is None else "has been modified"
        text = f"{files} {state}: the run continues with {_kept_data(job, folder, record)}"
    elif record.world != "open":
        return  # the workers compare the data with their checkpoint's
    elif record.digest != (inputs.contents_of(job) if job.data.private else loading.load_corpus(job).digest()):
        text = f"the data has changed since the run's last session: it continues with {files}"
    else:
        return
    warnings.warn(f"data.files: {text}", Notice, stacklevel=2)


def _kept_data(job: Job, folder: RunFolder, record: inputs.Record) -> str:
    """A description of the data with which a run continues after its files have changed.

    Raises:
        UserError: its remaining steps need a shard that can no longer be made, and it has no members to get it from.
    """
    corpus = loading.load_corpus(job) if inputs.has_index(job) else None
    if not isinstance(corpus, ShardedCorpus) or corpus.index.is_exact:
        return "its own copy of the earlier data"
    if record.world != "open":
        start = max(checkpoint.committed(folder.checkpoints), default=0) * job.batch.size
        corpus.store.check(corpus.index.shards_between(job.run.seed, start, job.run.steps * job.batch.size))
    return "the earlier text, as far as the cache and the unchanged files have it"


def refuse_other_classes(job: Job, folder: RunFolder) -> None:
    """Refuse to resume a classifier whose outputs would change their meaning."""
    record = inputs.record_in(folder.inputs)
    if record is None or record.outline is None or not record.outline.labels:
        return
    labels = getattr(loading.load_corpus(job), "labels", None)
    if labels != record.outline.labels and checkpoint.committed(folder.checkpoints):
        problem = f"the run has learned the classes {record.outline.labels}, and the data now has {labels}"
        raise job.error("data.files", problem, hint="restore them, or start a new run without --resume", shown=False)


def refuse_replaced_private_data(job: Job, folder: RunFolder) -> None:
    """After a move, files of the same names may be other data, which the user has not chosen for this run."""
    record = inputs.record_in(folder.inputs)
    if record is None or not job.data.files:
        return
    files = absolute(job.data.files, job.base)
    moved = (record.run_folder, record.files) != (str(folder.root.resolve()), files)
    if inputs.stamp_of(job) is None and ":" not in job.data.source:
        problem = f"this member's private data is missing: {', '.join(files)}"
    elif moved and inputs.contents_of(job) != record.digest:
        problem = f"the run or its project has moved, and {', '.join(files)} is not the data that it had"
    else:
        return
    hint = f"name the data for this run: shoal join {quoted(str(folder.root))} --data PATH"
    raise UserError(problem, key="--data", hint=hint)


def interrupted_step(before: RunFolder) -> int:
    """The step of the newest checkpoint if the run ended without a summary (its machine went down or its launcher was
    killed); otherwise 0."""
    saved = checkpoint.committed(before.checkpoints)
    try:
        with before.claimed():  # fails while the run is active
            summarised = json.loads(before.summary.read_bytes())["step"] if before.summary.exists() else -1
    except UserError, OSError, ValueError, LookupError, TypeError:
        return 0
    return saved[-1] if saved and saved[-1] > summarised else 0
