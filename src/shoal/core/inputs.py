"""The ``inputs`` folder of a run: what the run needs besides its base model, kept from the cache and the user's files.

    inputs/
      inputs.json      a `Record`
      data.tokens      the tokenised data, unless it is private
      data.index  shards/     instead, of a sharded corpus: its index, its first block and its held-out shard
      tokenizer…  template.jinja  adapter/  weights.safetensors     see `shoal.preparation.relocation`
      pretrained/      a joined member's part of the base model: see `shoal.models.partial.keep`

A job that was read from a run folder knows this folder (`Job.inputs`). Nothing in it is sent to other machines.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict
from torch import Tensor

from shoal.data import Corpus
from shoal.data.listing import Listing, kind_of, list_files
from shoal.data.packing import IGNORE, Packed
from shoal.data.records.system_prompts import system_prompt_of
from shoal.data.records.template_usage import (
    TemplateUsage,
    template_usage_of,
)
from shoal.data.shards import ShardedCorpus, local_names
from shoal.data.shards.corpus import KEPT_INDEX
from shoal.data.tasks.image_folders import is_image
from shoal.data.text import TextCorpus
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.paths import absolute
from shoal.models import partial
from shoal.utils import cache
from shoal.utils.files import write_whole

RECORD = "inputs.json"
TOKENS = "data.tokens"
PRETRAINED = "pretrained"
READING = 1
"""The version of the rules by which files are listed and read. Increase it when they leave out more."""
_SAMPLED = 64
_RESTORES = 3


class Outline(BaseModel):
    """What a model and its prompts depend on in the data.

    Args:
        labels, pad: a classifier's classes in the order of its outputs, and the id of its padding.
        largest_token: of a causal language model's data.
        has_prompts: some samples begin with tokens that are not learned.
        system: the system prompt of most conversations.
    """

    model_config = ConfigDict(frozen=True)
    vocab: int | None
    labels: list[str] | None
    pad: int | None
    largest_token: int | None
    has_prompts: bool
    system: str | None = None
    template_usage: TemplateUsage = TemplateUsage()


class Record(BaseModel):
    """Where a run was last started, and with which data.

    Args:
        run_folder, files: absolute paths of the run and of ``data.files``.
        stamp: see `stamp_of`.
        digest: of the corpus; of private data, `contents_of`.
        outline: None if a source of the user's has classes or padding of its own types.
        reading: the `READING` that the run's copy of its data conforms to.
        earlier_digest: the `digest` before the copy was adapted to that; see `shoal.preparation.rereading`.
            Such a copy is read instead of the files, which might give other held-out data.
        has_left_out: the adapted copy may still hold text from files that are left out, so members must not get it.
    """

    model_config = ConfigDict(frozen=True)
    format: int = 1
    world: str
    run_folder: str
    files: list[str]
    stamp: str | None
    digest: str
    outline: Outline | None
    reading: int = 0
    earlier_digest: str | None = None
    has_left_out: bool = False


class _NoSamples:
    def __len__(self) -> int:
        return 0

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, ...]:
        raise IndexError("an outline has no samples")


class OutlinedCorpus(Corpus):
    """Stands in for a run's data where its model is only built and prompted."""

    train = held_out = _NoSamples()
    tokens_per_sample = 1

    def __init__(self, outline: Outline) -> None:
        self.outline = outline
        self.vocab = outline.vocab
        self.labels = outline.labels
        self.pad = outline.pad
        self.system = outline.system
        self.template_usage = outline.template_usage

    def digest(self) -> str:
        return ""


def record_in(inputs: Path | None) -> Record | None:
    """None if the record is missing or damaged."""
    if inputs is not None:
        with suppress(OSError, ValueError):
            return Record.model_validate_json((inputs / RECORD).read_bytes())
    return None


def write_record(inputs: Path, record: Record) -> None:
    write_whole(inputs / RECORD, record.model_dump_json(indent=1) + "\n")


def outline_of(corpus: Any) -> Outline | None:
    """None if the corpus has values that cannot be stored."""
    with suppress(ValueError):
        return Outline(
            vocab=corpus.vocab,
            labels=getattr(corpus, "labels", None),
            pad=getattr(corpus, "pad", None),
            largest_token=largest_token(corpus),
            has_prompts=has_prompts(corpus),
            system=system_prompt_of(corpus),
            template_usage=template_usage_of(corpus),
        )
    return None


def largest_token(corpus: Corpus) -> int | None:
    """The largest id in the data of a causal language model; None for other data."""
    if isinstance(corpus, OutlinedCorpus):
        return corpus.outline.largest_token
    if isinstance(corpus, ShardedCorpus):
        return corpus.largest
    return corpus.rows.largest if isinstance(corpus, TextCorpus) else None


def has_prompts(corpus: Corpus) -> bool:
    """Whether any of some samples begins with tokens that are not learned."""
    if isinstance(corpus, OutlinedCorpus):
        return corpus.outline.has_prompts
    if not isinstance(windows := corpus.train, Packed):
        return False
    targets = windows.batch(range(0, len(windows), -(-len(windows) // _SAMPLED)))[1]
    return bool((targets[:, 0] == IGNORE).any())


def listings_of(job: Job) -> list[Listing]:
    """Those of the local training files, and of the validation files."""
    is_sharded = job.data.source == "shards"
    lists = [local_names(names or ()) if is_sharded else names for names in (job.data.files, job.data.validation)]
    is_data = is_image if job.data.source == "images" else kind_of(job.data.source, job.data.fields)
    return [list_files(patterns, job.base, is_data=is_data) for patterns in lists if patterns]


def _data_files(job: Job) -> list[Path]:
    return [path for listing in listings_of(job) for path in listing.files]


def stamp_of(job: Job) -> str | None:
    """A hash of the sizes and modification times of the data files, which moving keeps. None if some are missing."""
    try:
        stats = [path.stat() for path in _data_files(job)]
    except UserError, OSError:
        return None
    return hashlib.sha256(repr([(stat.st_size, stat.st_mtime_ns) for stat in stats]).encode()).hexdigest()[:16]


def contents_of(job: Job) -> str:
    """A hash of the bytes of the data files; empty if there are none, or some cannot be read."""
    digests = list[str]()
    try:
        for path in _data_files(job):
            with path.open("rb") as file:
                digests.append(hashlib.file_digest(file, "sha256").hexdigest())
    except UserError, OSError:
        return ""
    return hashlib.sha256(repr(sorted(digests)).encode()).hexdigest()[:16] if digests else ""


def reads_copy(job: Job) -> bool:
    """Whether the data files have changed or gone, and the job's run has a copy of their tokens."""
    if copy_of(job) is None or (record := record_in(job.inputs)) is None:
        return False
    return record.stamp is None or stamp_of(job) != record.stamp


def has_adapted_copy(job: Job) -> bool:
    """Whether the job's run has a copy of its data that was made under other rules, and stands for its files."""
    record = record_in(job.inputs)
    return record is not None and record.earlier_digest is not None and copy_of(job) is not None


def copy_of(job: Job) -> Path | None:
    """The token file or the index of shards that the job's run has kept."""
    copies = [] if job.inputs is None else [job.inputs / TOKENS, job.inputs / KEPT_INDEX]
    return next((copy for copy in copies if copy.is_file()), None)


def has_index(job: Job) -> bool:
    """Whether the job's run has kept an index of shards."""
    return (copy := copy_of(job)) is not None and copy.name == KEPT_INDEX


def with_index_file(job: Job, path: str) -> Job:
    """`job` with its shards in an index file, which fixes how they are read and what is held out."""
    fixed = ("validation", "encoding", "fields", "shares", "source_fields", "earlier")
    return job.with_values({"data.files": [path], **{f"data.{key}": None for key in fixed}})


def with_token_file(job: Job, path: str) -> Job:
    """`job` with its data in a token file, which fixes the fields and the held-out split."""
    values: dict[str, Any] = {"data.files": [path], "data.validation": None}
    if job.data.source != "images":
        values |= {"data.source": "tokens", "data.encoding": None, "data.fields": None}
    return job.with_values(values)


def with_available_data(job: Job) -> Job:
    """`job` with the run's copy of its data, if it `reads_copy` or `has_adapted_copy`.

    The kept index of shards also serves while the files are at their place: a new one might have another order.
    """
    copy = copy_of(job)
    if copy is None or (record := record_in(job.inputs)) is None:
        return job
    if copy.name == TOKENS:
        return with_token_file(job, str(copy)) if has_adapted_copy(job) or reads_copy(job) else job
    is_in_place = record.files == absolute(job.data.files, job.base)
    return with_index_file(job, str(copy)) if is_in_place or has_adapted_copy(job) or reads_copy(job) else job


def restore_model(job: Job) -> bool:
    """Put what the run has kept of a joined member's base model back into the cache. Returns whether it was gone."""
    if job.inputs is None or job.model.pretrained is None:
        return False
    return partial.restore(job.inputs / PRETRAINED, cache.use(job.base / job.model.pretrained))


def with_restored_model[T](job: Job, read: Callable[[], T]) -> T:
    """Call `read`, which reads the base model, and again if the cache was cleared meanwhile."""
    restore_model(job)
    for _ in range(_RESTORES):
        try:
            return read()
        except UserError, OSError:
            if not restore_model(job):
                raise
    return read()
