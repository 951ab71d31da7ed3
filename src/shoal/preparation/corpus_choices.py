"""Decides whether data is a sharded corpus of raw text or ready tokens, and which fields of its records are read."""

from __future__ import annotations

import glob
import re
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal.core.tasks import saved_task, suggested_task
from shoal.data import record_texts, token_arrays
from shoal.data.content import MARKS, plain
from shoal.data.hub_datasets import copies, names
from shoal.data.hub_datasets.listings import Listing
from shoal.data.listing import is_content, is_table, kind_of, list_files
from shoal.data.record_texts import Records
from shoal.data.records import Forms
from shoal.data.records.names import ANSWERS
from shoal.data.shards.hub import used_files
from shoal.data.splits import FEW_TEXTS, Splits, are_records, find_files, find_splits, represents, split_of
from shoal.data.tasks.fields import LABELS
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.model import NEXT_TOKEN
from shoal.preparation.data_contents import Choices, Command, Contents, sample_record_files, shown
from shoal.utils.text import plural

SHARDS = "shards"
LARGE_BYTES = 32 * 10**6
"""`finetune` reads texts in records as shards from this size on. Fewer stay apart from each other within a window."""
OTHER_ANSWERS = ("summary", "translation", "reply")


class Sample(NamedTuple):
    """The first records of a file or of a dataset."""

    name: str
    records: Records


def takes_shards(job: Job) -> bool:
    """Whether a fine-tuning job can train on a sharded corpus, if its data is one."""
    is_causal = job.model.task in ("auto", "causal-lm") and saved_task(published.configuration(job)) == "causal-lm"
    is_plain = job.model.loss == NEXT_TOKEN and not job.grpo.rewards
    return is_causal and is_plain and not job.data.private


def is_corpus(job: Job, contents: Contents, *, has_records: bool) -> bool:
    """Whether a fine-tuning job reads its local files as shards: plain text, ready tokens, or many texts in records.

    Raises:
        UserError: they are ready tokens, which this job cannot take.
    """
    samples = samples_of(job, with_files=has_records)
    is_tokenised = bool(arrays_of(job, contents.paths)) or any(has_ids(job, sample) for sample in samples)
    if not takes_shards(job):
        if is_tokenised:
            problem = "these are ready tokens, which only a text generator learns, without rewards or private data"
            raise UserError(problem, key="DATA", hint="name the text from which they were made")
        return False
    if is_tokenised or not has_records:
        return True
    return contents.table_bytes >= LARGE_BYTES and bool(samples) and all(is_raw_text(job, each) for each in samples)


def is_raw_text(job: Job, sample: Sample) -> bool:
    """Whether the records are ready ids, or texts without an answer, a label or a mark."""
    given = job.data.fields
    if has_ids(job, sample):
        return True
    if job.data.template is not None or job.data.system is not None or len(given or ()) > 1:
        return False
    meaningful = {*ANSWERS, *OTHER_ANSWERS, *LABELS, *MARKS}
    if any(plain(key) in (MARKS if given else meaningful) for record in sample.records for key in record):
        return False
    with suppress(UserError, ValueError):
        forms = Forms(sample.records, sample.name, given)
        readings = [reading for reading in map(forms.read, sample.records) if reading.sample is not None]
        fields = {field for reading in readings for field in reading.used}
        is_text = len(fields) == 1 and all(isinstance(reading.sample, str) for reading in readings)
        is_same = fields == {*record_texts.text_fields(sample.records, sample.name, given)}
        return is_text and is_same and suggested_task("causal-lm", sample.records, given) == "causal-lm"
    return False


def has_ids(job: Job, sample: Sample) -> bool:
    """Whether the fields that `job` reads in these records hold ready ids."""
    fields = job.data.fields or record_texts.id_fields(sample.records)
    return bool(fields) and record_texts.has_ids(sample.records, fields)


def local_files(job: Job) -> list[str]:
    """The entries of ``data.files`` that are not read on the Hub."""
    return [name for name in job.data.files if names.pinned(name) is None]


def _listings(job: Job) -> list[Listing]:
    return [copies.listing(name) for name in job.data.files if names.pinned(name) is not None]


def samples_of(job: Job, *, with_files: bool) -> list[Sample]:
    """Those of the job's datasets on the Hub, and if `with_files`, of its unlike training files that have records."""
    samples = [Sample(listing.dataset.repository, listing.first_records) for listing in _listings(job)]
    if with_files and (local := local_files(job)):
        with warnings.catch_warnings(action="ignore", category=Notice):  # loading names what is left out
            paths = find_splits(local, None, job.base, held_out=0.0).train
        samples += [Sample(file.name, file.records) for file in sample_record_files(paths, job)]
    return samples


def shard_choices(job: Job, command: Command) -> Choices:
    """``data.source``, and the fields of records in the job's corpus or in each source of its mixture.

    Raises:
        UserError: it has no text, or it is not clear which.
    """
    if job.data.shares is None:
        return _of_corpus(job, command)
    sources = sources_of(job)
    choices = [_of_corpus(each, command) for each in sources]
    chosen: Choices = {"data.source": (SHARDS, "; ".join(each["data.source"][1] for each in choices))}
    fields = [each["data.fields"][0] if "data.fields" in each else [] for each in choices]
    if any(fields) or job.data.fields:
        chosen["data.source_fields"] = (fields, "the fields with the text of each source")
    return chosen


def sources_of(job: Job) -> list[Job]:
    """`job` with each source of its mixture alone. ``data.fields`` apply to the records that have them."""
    if job.data.shares is None:
        return [job]
    sources = list[Job]()
    for number, entry in enumerate(job.data.files):
        own = job.with_values({"data.files": [entry], "data.shares": None, "data.source_fields": None})
        fields = job.data.source_fields[number] if job.data.source_fields else job.data.fields
        if fields and not job.data.source_fields:
            samples = samples_of(own.with_values({"data.fields": None}), with_files=_has_tables(own))
            fields = any({*fields} <= record.keys() for each in samples for record in each.records) and fields
        sources.append(own.with_values({"data.fields": fields or None}))
    return sources


def _has_tables(job: Job) -> bool:
    return bool(local := local_files(job)) and any(map(is_table, find_files(local, job.base)))


def _of_corpus(job: Job, command: Command) -> Choices:
    local = local_files(job)
    contents = Contents.of(local, is_data=kind_of(SHARDS, job.data.fields)) if local else None
    if contents is None:
        listings = _listings(job)
        files = plural(sum(len(listing.files) for listing in listings), "file")
        if any(used_files(listing) != listing.files for listing in listings):
            files = f"{sum(len(used_files(listing)) for listing in listings):,} of {files}"
        return _of_records(job, f"{files} on the Hub, read as the run needs them", [])
    if arrays := arrays_of(job, contents.paths):
        return {"data.source": (SHARDS, f"{plural(len(arrays), 'file')} of ready tokens")}
    if contents.has_only_images:
        contents.listing.warn(Path.cwd())
        hint = "name text; `shoal finetune` trains an image model on them"
        raise UserError("these are images, and a language model reads text", key="DATA", hint=hint)
    if contents.holds_records(job, local, command):
        return _of_records(job, f"{plural(len(contents.tables), 'file')} of records", contents.paths)
    return {"data.source": (SHARDS, f"{plural(contents.text_count, 'file')} of plain text")}


def _of_records(job: Job, reason: str, paths: Sequence[Path]) -> Choices:
    """``data.fields`` would apply to all records, so they are set only if the corpus cannot be read without."""
    choices: Choices = {"data.source": (SHARDS, reason)}
    samples = samples_of(job, with_files=bool(paths))
    found = {tuple(record_texts.text_fields(each.records, each.name, job.data.fields)): each for each in samples}
    has_names = bool(samples) and all(record_texts.have_known_names(each.records) for each in samples)
    if job.data.fields is None and has_names and (not paths or are_records(paths)):
        fields, sample = next(iter(found.items()))
        return {"data.source": (SHARDS, f"{reason}, with {', '.join(fields)}: {_purpose(fields, sample.records)}")}
    if len(found) > 1:
        places = " and ".join(f"{sample.name} in {', '.join(fields)}" for fields, sample in [*found.items()][:2])
        raise UserError(f"the text is in different fields: that of {places}", key="DATA", hint="name only one kind")
    for fields, sample in found.items():
        choices["data.fields"] = ([*fields], _purpose(fields, sample.records))
    return choices


def _purpose(fields: Sequence[str], records: Records) -> str:
    if record_texts.has_ids(records, fields):
        return "ready tokens"
    if len(fields) == 1 and all(isinstance(record.get(fields[0]) or "", str) for record in records):
        return "the text of each record"
    return "each record is learned as one text; `shoal finetune` would learn only its answers"


# ------------------------------------------------------------------------------------------------------ ready tokens


def arrays_of(job: Job, paths: Sequence[Path]) -> list[Path]:
    """The arrays of ready tokens among these files of the job, if they are its data."""
    return token_arrays.arrays_among(paths) if job.data.encoding is None and job.data.fields is None else []


def has_ready_tokens(job: Job) -> bool:
    """Whether the job's sharded corpus has token ids instead of text, so that it needs the tokenizer that made them."""
    if job.data.shares is not None:
        return any(map(has_ready_tokens, sources_of(job)))
    local = local_files(job)
    if local and arrays_of(job, find_files(local, job.base)):
        return True
    return any(has_ids(job, sample) for sample in samples_of(job, with_files=job.data.fields is not None))


def divided_arrays(job: Job, *, resumes: bool) -> Choices:
    """``data.files`` and ``data.validation``, if the data is arrays of tokens with other files beside them.

    Raises:
        UserError: unless the job `resumes` a run, the ids are those of characters, or an input has no arrays.
    """
    if job.data.encoding is not None or local_files(job) != job.data.files:
        return {}
    listing = list_files(job.data.files, job.base, key="DATA")
    if listing.omitted and sum(map(is_content, listing.files)) <= FEW_TEXTS:  # nanoGPT's repository ignores the arrays
        listing = list_files(job.data.files, job.base, key="DATA", is_data=token_arrays.is_token_array)
    paths = listing.files
    arrays = [path for path in paths if token_arrays.is_token_array(path)]
    train = [path for path in arrays if _split(path) == "train"]
    if not train:
        return {}
    if (characters := train[0].with_name("meta.pkl")).is_file():
        if any(path.suffix == ".txt" for path in paths):
            return {}  # the text from which nanoGPT has made them
        if not resumes:
            problem = f"{shown(characters)} suggests that the ids are those of single characters"
            hint = "name the text instead, or move that file away if your tokenizer has the same ids"
            raise UserError(problem, key="DATA", hint=hint)
    choices: Choices = {}
    if not resumes:
        Splits(train=train, inputs=listing.inputs).check_arrays()
    listing.warn(job.base)
    train = [path for path in arrays if _split(path) not in ("validation", "test")]
    if train != paths:
        choices["data.files"] = (_patterns(train), "the training split of the ready tokens")
    beside = sorted(path for folder in {each.parent for each in arrays} for path in folder.iterdir())
    prefixes = {_prefix(path) for path in train}
    held = [path for path in beside if _split(path) == "validation" and (path in arrays or _prefix(path) in prefixes)]
    held = [path for path in held if token_arrays.is_token_array(path)]
    if job.data.validation is None and job.data.held_out and represents(held, train):
        choices["data.validation"] = (_patterns(held), "their validation split")
    return choices


def _split(path: Path) -> str | None:
    return split_of(Path(path.name))


def _prefix(path: Path) -> str:
    """The name of an array's dataset: ``fineweb_`` for ``fineweb_train_000001.bin``."""
    return re.split("train|val|dev", path.name, maxsplit=1, flags=re.IGNORECASE)[0]


def _patterns(paths: Sequence[Path]) -> list[str]:
    """A glob for the last number in their names if it matches exactly these files, and otherwise their names."""
    typed = [shown(path) for path in paths]
    pattern = re.sub(r"[0-9]+(?=[^0-9/\\]*$)", "*", glob.escape(typed[0]))
    return [pattern] if len(typed) > 1 and sorted(glob.glob(pattern)) == sorted(typed) else typed
