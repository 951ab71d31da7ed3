"""Compares the model and the data of a job with those of the run that it resumes, and decides which data is read."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from shoal.core import inputs, loading
from shoal.core.state import checkpoint
from shoal.data.shards import ShardedCorpus
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.paths import DATA_KEYS, MODEL_KEYS, PATH_KEYS, absolute, paths_of, value_of
from shoal.preparation import relocation
from shoal.preparation.stored_runs import Request
from shoal.runtime.worker import RunFolder
from shoal.utils.system import quoted


def other_key(candidate: Request, keys: Sequence[str], as_written: bool) -> str | None:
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


def has_same_corpus(candidate: Request) -> bool:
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


def names_other_data(chosen: Request) -> bool:
    """Whether the job's data is not the resumed run's."""
    if chosen.stored is None or not other_key(chosen, DATA_KEYS, as_written=False):
        return False
    return not has_same_corpus(chosen)


def refuse_other_inputs(chosen: Request, *, as_written: bool) -> None:
    """Refuse another model or other data than the checkpoint's. A member may return with other private files."""
    job = chosen.job
    stored = chosen.stored
    folder = chosen.folder
    if stored is None or folder is None or not checkpoint.committed(folder.checkpoints):
        return
    own_files = ("data.files", "data.validation") if job.data.private and job.data.split is None else ()
    key = other_key(chosen, [key for key in DATA_KEYS if key not in own_files], as_written)
    if key is not None and has_same_corpus(chosen):
        key = None
    if key := other_key(chosen, MODEL_KEYS, as_written) or key:
        problem = f"the checkpoint was trained with {value_of(stored, key)!r}"
        hint = "restore that value, or start a new run without --resume"
        raise UserError(problem, file=str(folder.checkpoints), key=key, value=value_of(job, key), hint=hint)


def with_kept_data(chosen: Request) -> Request:
    """A run whose data is named again continues with the files as they are now, or with its copy if they are gone.

    A run that has trained on shards always continues with its own index of them. One whose copy was revised keeps
    that while the files stay as they are.
    """
    stored = chosen.stored
    if stored is None or chosen.folder is None:
        return chosen
    has_shards = inputs.has_index(stored) and bool(checkpoint.committed(chosen.folder.checkpoints))
    keys = [key for key in DATA_KEYS if key != "data.tokenizer" or not has_shards]  # it may be the run's copy
    reads_files = inputs.stamp_of(chosen.job) is not None
    if inputs.has_adapted_copy(stored) and not inputs.reads_copy(chosen.job.with_inputs(stored.inputs)):
        reads_files = False
    if (not has_shards and reads_files) or other_key(chosen, keys, as_written=True):
        return chosen
    if has_shards and not _has_same_tokenizer(chosen.job, stored):
        return chosen
    return replace(chosen, job=chosen.job.with_inputs(stored.inputs))


def _has_same_tokenizer(job: Job, stored: Job) -> bool:
    with suppress(UserError):
        return len({load_tokenizer(published.tokenizer(each), each.base).digest for each in (job, stored)}) == 1
    return False


def with_same_shards(chosen: Request) -> Request:
    """Files that were copied or touched, and have the same text, are the origin of the run's shards again."""
    job = chosen.job
    if not inputs.has_index(job) or not inputs.reads_copy(job) or inputs.stamp_of(job) is None:
        return chosen
    anew = replace(chosen, job=job.with_inputs(None))
    return anew if has_same_corpus(anew) else chosen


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
