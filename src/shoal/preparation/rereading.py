"""Adapts a resumed run whose data was listed, read or tokenised under other rules, and says what differs for it.

This happens once. The run goes on with its own token file or index, less what is now left out, so that its held-out
text stays held out. Only a hosted run also loses held-out text, if that is from a file which its members must not get.
A run without such a copy, as with private data, reads its files anew.
"""

from __future__ import annotations

import glob
import os
import warnings
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from shoal.core import inputs, loading
from shoal.core.inputs import Record
from shoal.core.state import checkpoint
from shoal.data import token_filter, tokens
from shoal.data.accounting import escaped
from shoal.data.listing import list_files
from shoal.data.shards import ShardedCorpus, read_index, revising
from shoal.data.shards.corpus import KEPT_INDEX, load_index
from shoal.data.shards.surveying import readable
from shoal.data.tasks import ImageCorpus, SequenceCorpus
from shoal.data.text import TextCorpus
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice, UserError
from shoal.job import Job, migrations, published
from shoal.job.paths import absolute
from shoal.preparation import relocation
from shoal.runtime.worker import RunFolder
from shoal.utils.text import names, plural


@dataclass(frozen=True, slots=True, kw_only=True)
class _Files:
    """A run's data files, as they are listed now.

    Args:
        omitted: the files and folders that are left out; none if the run has read just those that are `listed`.
        are_modified: since the run's last session.
    """

    listed: Collection[Path]
    omitted: Collection[Path]
    are_modified: bool


def update(job: Job, folder: RunFolder, *, hosted: bool = False) -> None:
    """Bring the run in `folder`, whose stored job is `job`, in line with today's rules. Call this before that job is
    written again.

    Args:
        hosted: the run goes on as a hosted one, even if it has not been one so far.

    Warns:
        Notice: says what now differs for the run, if anything does.

    Raises:
        UserError: the run is in progress, or cannot go on with its files.
    """
    changes = migrations.differences(folder.job)
    if not relocation.has_received_data(job):
        with warnings.catch_warnings(action="ignore", category=Notice):
            has_copy = inputs.copy_of(job) is not None
            changes += _revise_copy(job, folder, hosted=hosted) if has_copy else _compare_tokens(job, folder)
    if changes:
        warnings.warn(escaped(f"another version of Shoal began this run: {'; '.join(changes)}"), Notice, stacklevel=2)


def _compare_tokens(job: Job, folder: RunFolder) -> list[str]:
    """Returns a phrase if a run without a copy of its data gets other tokens than its checkpoint has had."""
    if job.data.files and migrations.has_other_tokens(folder.job):
        with suppress(UserError):  # whoever reads the checkpoint or the data next reports it
            saved = checkpoint.newest(folder.checkpoints)
            if saved is not None and saved.meta.get("corpus") != loading.load_corpus(job).digest():
                return ["its data is tokenised again by today's rules, so its losses may shift"]
    return []


def _revise_copy(job: Job, folder: RunFolder, *, hosted: bool) -> list[str]:
    """Adapt the run's copy of its data, unless that conforms to `inputs.READING`. Returns a phrase for each change."""
    record = inputs.record_in(folder.inputs)
    if record is None:
        return []
    is_hosted = hosted or record.world == "open"
    is_current = record.reading >= inputs.READING and not (is_hosted and record.has_left_out)
    if (is_current and record.earlier_digest is None) or not (is_hosted or checkpoint.committed(folder.checkpoints)):
        return []
    if (stamp := inputs.stamp_of(job)) is None:
        if is_hosted and not is_current:
            _refuse_left_out_data(job)
        return []
    session_ns = (folder.inputs / inputs.RECORD).stat().st_mtime_ns
    if inputs.has_index(job):
        record = _relocated(job, folder, record)
    if is_current:
        return []
    with readable(), folder.claimed():
        files = _files(job, session_ns, is_same=stamp == record.stamp and not record.has_left_out)
        revise = _revise_index if inputs.has_index(job) else _revise_tokens
        changes = revise(job, folder, files, is_hosted=is_hosted)
        values = {"reading": inputs.READING, "stamp": record.stamp if files.are_modified else stamp}
        values |= {"earlier_digest": record.digest, "has_left_out": bool(files.omitted) and not is_hosted}
        record = record.model_copy(update=values)
        inputs.write_record(folder.inputs, record)
        if changes:
            inputs.write_record(folder.inputs, record.model_copy(update={"digest": loading.load_corpus(job).digest()}))
    return changes


def refuse_earlier_data(folder: RunFolder, digest: str) -> None:
    """Refuse to join members whose corpus, which has this `digest`, is the one that `update` has replaced."""
    record = inputs.record_in(folder.inputs)
    if record is not None and digest == record.earlier_digest != record.digest:
        problem = "members are training on the data as it was read under other rules"
        raise UserError(problem, file=str(folder.root), hint="ask them to stop, resume here, and let them join again")


def _refuse_left_out_data(job: Job) -> None:
    """Raise a `UserError` if the run's copy may hold files that are now left out, but cannot be compared with its
    inputs, because one of them has gone or gives no files."""
    try:
        inputs.listings_of(job)
    except UserError as error:
        patterns = [*job.data.files, *(job.data.validation or ())]
        present = [pattern for pattern in patterns if _has_files(pattern, job.base)]
        if error.value in present:
            hint = "its members would get those files: let no rule exclude the data that you mean, and resume"
        elif present and list_files(present, job.base).omitted:
            hint = "restore it and resume, so that Shoal can remove the files that members must not get"
        else:
            return
        raise UserError(error.problem, key="data.files", value=error.value, hint=hint) from error


def _has_files(pattern: str, base: Path) -> bool:
    (pattern,) = absolute([pattern], base)
    return any(os.path.isfile(path) for each in (pattern, f"{pattern}/**") for path in glob.iglob(each, recursive=True))


def _files(job: Job, session_ns: int, *, is_same: bool) -> _Files:
    listings = inputs.listings_of(job)
    listed = {path for listing in listings for path in listing.files}
    omitted = set[Path]() if is_same else {path for listing in listings for path in listing.omitted} - listed
    is_newer = any(path.stat().st_mtime_ns > session_ns for path in listed)
    return _Files(listed=listed, omitted=omitted, are_modified=not is_same and (is_newer or not omitted))


def _relocated(job: Job, folder: RunFolder, record: Record) -> Record:
    """Point the run's index at files that have moved, since a survey of them would hold out other text."""
    files = absolute(job.data.files, job.base)
    if files == record.files or len(files) != len(record.files):
        return record
    before, now = map(Path, next(pair for pair in zip(record.files, files, strict=True) if pair[0] != pair[1]))
    while before.name == now.name and before != before.parent:
        before, now = before.parent, now.parent

    def moved(file: str) -> str:
        if not Path(file).is_relative_to(before) or not (path := now / Path(file).relative_to(before)).is_file():
            return file
        return str(path)

    path = folder.inputs / KEPT_INDEX
    record = record.model_copy(update={"files": files})
    with readable(), folder.claimed():
        revising.renamed(read_index(path), moved).write(path)
        inputs.write_record(folder.inputs, record)
    return record


def _revise_index(job: Job, folder: RunFolder, files: _Files, *, is_hosted: bool) -> list[str]:
    """Returns a phrase for each change."""
    tokenizer = load_tokenizer(published.tokenizer(job), job.base)
    corpus = load_index(folder.inputs / KEPT_INDEX, tokenizer=tokenizer, sequence=job.data.sequence)
    listed = {*map(os.path.realpath, files.listed)}
    present = filter(os.path.isfile, revising.local_files(corpus.index))
    left_out = [file for file in present if os.path.realpath(file) not in listed]
    revision = revising.revised(corpus, left_out, keeps_held_out=not is_hosted)
    earlier = corpus.index
    index = revision.index
    if index.digest == earlier.digest:
        return []
    ShardedCorpus(index, corpus.tokenizer, corpus.store.kept).keep(folder.inputs)
    changes = [f"it leaves out {_named(left_out, job)}"] if left_out else []
    changes += [f"it gets other text from {_named(revision.changed, job)}"] if revision.changed else []
    changes.append(f"the run goes on with about {index.tokens:,} training tokens instead of {earlier.tokens:,}")
    return [*changes, _held_out_text(index.held_out_tokens, earlier.held_out_tokens, "token")]


def _revise_tokens(job: Job, folder: RunFolder, files: _Files, *, is_hosted: bool) -> list[str]:
    """Returns a phrase for each change."""
    path = folder.inputs / inputs.TOKENS
    has_secrets = is_hosted and bool(files.omitted)
    earlier = tokens.read(path)
    if earlier is None or (files.are_modified and not has_secrets):
        return []
    if not files.omitted and migrations.has_other_tokens(folder.job):  # a comparison would remove sound samples
        return []
    try:
        found = token_filter.filtered(earlier, _current(job, earlier), keeps_held_out=not has_secrets)
        if found.removed[0] == len(found.splits[0]):
            hint = "start a new run without --resume"
            raise UserError("none of the run's training samples is read from them now", key="data.files", hint=hint)
    except UserError as error:
        if has_secrets:
            raise
        return [error.problem, "the run goes on with its own copy of the earlier data"]
    if not any(found.removed) and not found.relabelled:
        return []
    found.write(path)
    unit = "document" if token_filter.is_raw_text(earlier) else "sample"
    train, held_out = map(len, found.splits)
    changes = [f"it leaves out {_named(files.omitted, job)}"] if files.omitted else []
    if found.relabelled:
        changes.append(f"it learns other tokens of {plural(found.relabelled, unit)}")
    changes.append(f"the run goes on with {train - found.removed[0]:,} of its {plural(train, f'training {unit}')}")
    return [*changes, _held_out_text(held_out - found.removed[1], held_out, unit)]


def _current(job: Job, earlier: tokens.Tokens) -> list[token_filter.StoredCorpus]:
    """The corpus of the job's files. Raw text is also read without a held-out share, which cuts a document."""
    job = job.with_inputs(None)
    corpora = list[object]()
    if token_filter.is_raw_text(earlier):
        corpora.append(loading.load_corpus(job.with_values({"data.held_out": 0.0})))
    with suppress(*[UserError] * bool(corpora)):  # what remains may be too little to hold out a share
        corpora.append(loading.load_corpus(job))
    return [corpus for corpus in corpora if isinstance(corpus, TextCorpus | SequenceCorpus | ImageCorpus)]


def _held_out_text(now: int, before: int, unit: str) -> str:
    if now == before:
        return "its held-out data is the same"
    return f"it keeps {now:,} of its {plural(before, f'held-out {unit}')}, so held-out losses may shift"


def _named(paths: Collection[str] | Collection[Path], job: Job) -> str:
    base = job.base.resolve()
    return names(
        sorted(str(path.relative_to(base) if path.is_relative_to(base) else path) for path in map(Path, paths))
    )
