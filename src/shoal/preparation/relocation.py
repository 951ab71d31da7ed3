"""Keeps a run's inputs in its folder, and finds them again after files have moved or changed or the cache was cleared.

`store` fills the folder of `shoal.core.inputs` whenever a run starts. `restored` turns the stored job into one that
works here and now: it names the user's own files where they are unchanged, and the run's copies otherwise.
"""

from __future__ import annotations

import filecmp
import glob
import os
import shutil
import warnings
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from shoal.core import inputs, loading
from shoal.core.inputs import Record
from shoal.core.state.checkpoint import committed
from shoal.data import Corpus
from shoal.data.chat import BUILT_IN
from shoal.data.shards import ShardedCorpus
from shoal.data.shards.corpus import KEPT_INDEX, KEPT_SHARDS
from shoal.data.tasks import ImageCorpus, SequenceCorpus
from shoal.data.text import TextCorpus
from shoal.errors import Notice, UserError
from shoal.hub import repositories
from shoal.job import Job, published
from shoal.job.paths import PATH_KEYS, absolute, paths_of, value_of
from shoal.models import partial
from shoal.preparation import consent
from shoal.runtime.worker import RunFolder
from shoal.utils import cache
from shoal.utils.cache import cache_folder
from shoal.utils.files import duplicate

_COPIES = {
    "data.tokenizer": ("tokenizer", "tokenizer.json"),
    "data.template": ("template.jinja",),
    "model.adapt.initial": ("adapter",),
    "model.weights": ("weights.safetensors",),
}
"""Key → the names that its copy may have: that of a folder first, and that of a file last."""
_FILES_OF_FOLDERS = {
    "data.tokenizer": (*repositories.TOKENIZER_FILES, "config.json"),
    "model.adapt.initial": (repositories.ADAPTER_CONFIG, *repositories.ADAPTER_WEIGHTS),
}


def store(job: Job, folder: RunFolder, world: str, *, skeleton: Sequence[partial.Extent] = ()) -> Job:
    """Keep the inputs of `job` in `folder`, and return the job that knows them.

    Args:
        skeleton: of a joined member's base model, the byte ranges that are needed to build it.

    Raises:
        OSError: the folder cannot be written.
    """
    root = folder.inputs.absolute()
    root.mkdir(exist_ok=True)
    earlier = inputs.record_in(root)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Notice)  # planning has shown them
        corpus = loading.load_corpus(job)
    _use_cache(job, corpus)
    outline = inputs.outline_of(corpus)
    if outline and earlier and earlier.outline and committed(folder.checkpoints):
        # the checkpoint's embeddings follow from the first data
        outline = outline.model_copy(update={"largest_token": earlier.outline.largest_token})
    for key in _COPIES:
        _keep_copy(job, key, root)
    if job.model.pretrained is not None:
        partial.keep(published.model_folder(job), root / inputs.PRETRAINED, skeleton)
    origin: dict[str, Any]
    if earlier is not None and (inputs.has_adapted_copy(job) or inputs.reads_copy(job)):
        origin = earlier.model_dump(include={"stamp", "files", "reading", "earlier_digest", "has_left_out"})
    else:
        origin = {"stamp": inputs.stamp_of(job), "files": absolute(job.data.files, job.base), "reading": inputs.READING}
        _keep_tokens(job, corpus, root / inputs.TOKENS, hosted=world == "open")
    record = Record(
        world=world,
        run_folder=str(folder.root.resolve()),
        digest=inputs.contents_of(job) if job.data.private else corpus.digest(),
        outline=outline,
        **origin,
    )
    inputs.write_record(root, record)
    return job.with_inputs(root)


def _use_cache(job: Job, corpus: Corpus) -> None:
    """Keep what the run reads from being evicted while its launcher lives."""
    for key in PATH_KEYS:
        for path in paths_of(job, key):
            cache.use(job.base / path)
    if isinstance(corpus, TextCorpus | SequenceCorpus):
        cache.use(corpus.rows.path)


def _keep_tokens(job: Job, corpus: Corpus, copy: Path, *, hosted: bool) -> None:
    """Private data is not kept, so that its owner can withdraw it. Images are if their archive is written anyway."""
    has_file = isinstance(corpus, TextCorpus | SequenceCorpus) or (hosted and isinstance(corpus, ImageCorpus))
    if isinstance(corpus, ShardedCorpus) and not job.data.private:
        corpus.keep(copy.parent)
    else:
        (copy.parent / KEPT_INDEX).unlink(missing_ok=True)
        shutil.rmtree(copy.parent / KEPT_SHARDS, ignore_errors=True)
    if job.data.private or not job.data.files or not has_file:
        copy.unlink(missing_ok=True)
        return
    try:
        duplicate(corpus.rows.path, copy, link=True)  # type: ignore[attr-defined]
    except OSError as error:
        copy.unlink(missing_ok=True)
        problem = f"{copy}: cannot be written: {error.strerror}; resuming this run will need its data files"
        warnings.warn(problem, Notice, stacklevel=2)


def _original(job: Job, key: str) -> Path | None:
    """The file or folder that `key` names, unless it is built in, on the Hub or part of the user's base model."""
    value = value_of(job, key)
    if value is None or (key == "data.template" and value in BUILT_IN):
        return None
    if key == "data.tokenizer" and value in ("bytes", job.model.pretrained):
        return None
    path = job.base / value
    if key == "model.weights" and not is_received(path):
        return None
    return path if path.exists() else None


def _pairs(original: Path, key: str, root: Path) -> list[tuple[Path, Path]]:
    """Each file of `original` with the place of its copy."""
    if not original.is_dir():
        return [(original, root / _COPIES[key][-1])]
    names = [name for name in _FILES_OF_FOLDERS.get(key, ()) if (original / name).is_file()]
    return [(original / name, root / _COPIES[key][0] / name) for name in names]


def _is_kept(original: Path, key: str, root: Path) -> bool:
    return all(copy.is_file() and filecmp.cmp(file, copy) for file, copy in _pairs(original, key, root))


def _keep_copy(job: Job, key: str, root: Path) -> None:
    original = _original(job, key)
    if original is not None and _is_kept(original, key, root):
        return
    for name in _COPIES[key]:
        if (root / name).is_dir():
            shutil.rmtree(root / name)
        (root / name).unlink(missing_ok=True)
    if original is not None:
        for file, copy in _pairs(original, key, root):
            duplicate(file, copy, link=is_received(file))


def is_received(path: Path) -> bool:
    """Whether `path` is in Shoal's cache or among a run's inputs, and so none of the user's own files."""
    return path.is_relative_to(cache_folder()) or (path.parent / inputs.RECORD).is_file()


def has_received_data(job: Job) -> bool:
    """Whether the job's data has come from another member, or is a token file."""
    return any(is_received(job.base / path) or path.endswith(".tokens") for path in job.data.files)


def restored(job: Job, folder: RunFolder, *, given: Collection[str] = ()) -> Job:
    """The job that is stored in `folder`, with the places that its inputs have now.

    Args:
        given: keys that the user has just set, which stay as they are.
    """
    job = _relocated(job, folder, inputs.record_in(folder.inputs), [key for key in PATH_KEYS if key not in given])
    return with_copies(job, folder, given=given)


def with_copies(job: Job, folder: RunFolder, *, given: Collection[str] = ()) -> Job:
    """As `restored`, for a job that is in the right project folder."""
    root = folder.inputs.absolute()
    if inputs.record_in(root) is None:
        return job
    values = dict[str, str]()
    for key, names in _COPIES.items():
        copy = next((root / name for name in names if (root / name).exists()), None)
        if copy is None or key in given:
            continue
        original = _original(job, key)
        if original is None or is_received(original) or not _is_kept(original, key, root):
            values[key] = str(copy)
    if job.model.pretrained and (root / inputs.PRETRAINED).is_dir() and "model.pretrained" not in given:
        values["model.pretrained"] = str(cache_folder() / Path(job.model.pretrained).name)  # the name is a hash
    is_settled = "data.tokenizer" in (*values, *given) or job.data.source not in (*published.TEXT_SOURCES, "images")
    if not is_settled and job.model.pretrained and _is_missing(job, job.data.tokenizer):
        values["data.tokenizer"] = job.model.pretrained  # any other would have been copied
    job = job.with_values(values).with_inputs(root)
    inputs.restore_model(job)
    return job


def _is_missing(job: Job, name: str) -> bool:
    return name != "bytes" and not repositories.is_name(name, job.base) and not (job.base / name).exists()


def check_base_model(job: Job, folder: RunFolder) -> None:
    """Raise a `UserError` that says what to do if the base model of the run in `folder` is no longer at its place."""
    for key in ("model.pretrained", "model.weights"):
        for path in paths_of(job, key):
            if _is_missing(job, path) and not is_received(job.base / path):
                problem = f"the base model is no longer at {job.base / path}"
                raise UserError(problem, file=str(folder.job), key=key, hint="write its new path into this file")


def _relocated(job: Job, folder: RunFolder, record: Record | None, keys: Sequence[str]) -> Job:
    """`job` in the project folder that has most of its files: the stored one, or one that has moved."""
    root = folder.root.resolve()
    if job.base.is_dir() and (record is None or record.run_folder == str(root)):
        return job
    if record is None:
        bases = [*root.parents[2:3]]  # PROJECT/runs/NAME/NUMBER
    else:
        moved_along = Path(os.path.normpath(root / os.path.relpath(job.base, record.run_folder)))
        bases = [moved_along, job.base, Path.cwd()]
    candidates = [_at(job, base, keys) for base in bases if base.is_dir()]

    def evidence(candidate: Job) -> tuple[bool, int]:
        paths = [path for key in keys for path in paths_of(candidate, key)]
        paths += [f"{name.partition(':')[0].partition('.')[0]}*" for name in consent.callables_in(candidate)]
        same_data = record is not None and record.stamp is not None and inputs.stamp_of(candidate) == record.stamp
        return same_data and bool(job.data.files), sum(_exists(path, candidate.base) for path in paths)

    best = max(candidates, key=evidence, default=job)
    return job if job.base.is_dir() and not any(evidence(best)) else best


def _at(job: Job, base: Path, keys: Sequence[str]) -> Job:
    """`job` in the project folder `base`. An absolute path may have moved with it, and a relative one stayed behind."""

    def place(path: str) -> str:
        (before,) = absolute([path], job.base)
        after = os.path.normpath(base / os.path.relpath(before, job.base))
        return next((each for each in (path, after, before) if _exists(each, base)), path)

    values: dict[str, object] = {"folder": str(base)}
    for key in keys:
        if places := [place(path) for path in paths_of(job, key)]:
            values[key] = places if isinstance(value_of(job, key), list) else places[0]
    return job.with_values(values)


def _exists(pattern: str, base: Path) -> bool:
    pattern = os.path.expanduser(pattern)
    return os.path.exists(base / pattern) or any(glob.iglob(pattern, root_dir=base, recursive=True))
