"""The manifest of an elastic run: the artifacts that a joining machine downloads, and the versions that they require.

The artifacts are the job, the plan, the tokenised text or the images, and the initial weights. The served job names no
file of the host. Downloads go into each member's cache, which may hold them already. Training state is not an artifact:
members transfer it directly. A pretrained model's weights have a manifest of their own (`shoal.models.partial`), so a
member of a pooled run downloads only those of its stages, once these are assigned. Of a sharded corpus the artifacts
are only the index and the first shards; see `shoal.runtime.elastic.shards`. Of private data nothing is served, not even
a digest.
"""

from __future__ import annotations

import asyncio
import filecmp
import hashlib
import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

from pydantic import Field, ValidationError

import shoal
from shoal import job as jobs
from shoal.core import inputs, loading, private
from shoal.core.checks.machines import reference_pass
from shoal.core.plan import Plan
from shoal.data import tokens
from shoal.data.chat import BUILT_IN
from shoal.data.chat.sources import read_template
from shoal.data.shards import SUFFIX, ShardedCorpus
from shoal.data.tasks import ImageCorpus, SequenceCorpus
from shoal.data.text import TextCorpus
from shoal.errors import BadMessage, ShoalError, UserError
from shoal.job import Job, published
from shoal.job.model import PRETRAINED
from shoal.models.partial import MANIFEST, Copy, Extent, manifest_in, restore
from shoal.runtime.elastic.layout import is_pooled
from shoal.runtime.loop.weights import LocalWeights, Weights, WeightsUnavailable
from shoal.runtime.members import cache_space, published_files, shard_files
from shoal.runtime.members.fetching import Fetcher
from shoal.runtime.members.fitting import TooSmall, check_extras
from shoal.runtime.members.versions import Versions, check_protocol, check_torch
from shoal.runtime.preparation import consent, private_data, relocation
from shoal.runtime.preparation.prepare import Prepared
from shoal.runtime.step.handshake import torch_release
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.downloads import REPEAT_JOIN, ArtifactStore, Downloader, NoSource
from shoal.utils import pieces
from shoal.utils.cache import use
from shoal.utils.files import Source, duplicate, write_whole
from shoal.utils.installation import full_version
from shoal.utils.pieces import Artifact

MOST_BYTES = {
    "manifest": 64e6,
    "job": 1e6,
    **dict.fromkeys(("tokens", published_files.WEIGHTS, published_files.ADAPTER_WEIGHTS), math.inf),
}
"""Size limit for each downloaded artifact, disk space permitting. Others are limited to `SETTINGS_BYTES`."""
SETTINGS_BYTES = 256e6
T = TypeVar("T")
_RUN_MANIFEST = "luggage.json"
_HELD = "held.json"
_WEIGHTS_MANIFEST = f"{published_files.PRETRAINED}/{MANIFEST}"
_DOWNLOADED = "downloaded"
_TOKENIZER = "tokenizer.json"
_SERVED = "served"
_INDEX = "index"
_SHARD = "shard-"
"""With a shard's number, its label."""
_WEIGHTS = (published_files.PRETRAINED, published_files.WEIGHTS)

Progress = Callable[[int, int, str], None]
"""``progress(bytes done, bytes in total, label)``."""


class RunManifest(Versions):
    """Lists all artifacts of a run.

    Args:
        corpus: the digest of the data; for private data, what the members' data must have in common.
        rows: the digest of the tokens and the sizes of their splits; empty for a source of the user's.
        skeleton: the byte ranges of the pretrained weights that are read to build the model with placeholders.
        tensors: the byte ranges that each parameter reads.
        reference: the host's `reference_pass`, which members with another release of torch must reproduce.
    """

    corpus: str
    rows: str = ""
    artifacts: dict[str, Artifact] = Field(alias="parcels")
    skeleton: list[Extent] = Field(default_factory=list)
    tensors: dict[str, list[Extent]] = Field(default_factory=dict)
    reference: list[float] = Field(default_factory=list)


def pack(prepared: Prepared, folder: Path) -> None:
    """Write the manifest and the artifacts for joining machines to `folder`."""
    job = prepared.job
    corpus = loading.load_corpus(prepared.job)
    held = {"job": folder / "job.toml", "plan": folder / "plan.json"}
    changes: dict[str, Any] = {}
    rows = ""
    if job.data.private:
        changes["data"] = private_data.public(job.data)
    elif isinstance(corpus, ImageCorpus | TextCorpus | SequenceCorpus):
        held["tokens"] = corpus.rows.path
        rows = _rows(corpus.rows)
        name = "images.tokens" if isinstance(corpus, ImageCorpus) else "texts.tokens"
        changes["data"] = inputs.with_token_file(job, name).data
    elif isinstance(corpus, ShardedCorpus):
        held[_INDEX] = folder / f"corpus{SUFFIX}"
        corpus.index.public().write(held[_INDEX])
        first = shard_files.first_shards(corpus.index, job)
        corpus.store.make(first)
        held |= {f"{_SHARD}{number}": corpus.store.path(number) for number in first}
        changes["data"] = inputs.with_index_file(job, held[_INDEX].name).data
    if isinstance(corpus, ImageCorpus):
        changes["data.tokenizer"] = "bytes"
    elif isinstance(corpus, TextCorpus | SequenceCorpus | ShardedCorpus) and job.data.tokenizer != "bytes":
        named = job.base / published.tokenizer(job)
        held |= published_files.tokenizer_of(named) if named.is_dir() else {"tokenizer": named}
        changes["data.tokenizer"] = _TOKENIZER
    if _has_template_file(job):
        held["template"] = folder / "template.jinja"
        write_whole(held["template"], read_template(str(job.data.template), job.base))
        changes["data.template"] = held["template"].name
    held |= published_files.weights_of(job, folder)
    skeleton: list[Extent] = []
    tensors: dict[str, list[Extent]] = {}
    if job.model.pretrained is not None:
        files = [held.pop(label) for label in [*held] if label.endswith(".safetensors")]
        held[_WEIGHTS_MANIFEST], skeleton, tensors = published_files.survey(job, files, folder)
        held[published_files.PRETRAINED] = files[0].parent
    initial_weights = {"pretrained": published_files.PRETRAINED, "weights": published_files.WEIGHTS}
    changes |= {f"model.{key}": name for key, name in initial_weights.items() if getattr(job.model, key) is not None}
    if adapter := published_files.adapter_of(job, folder):
        held |= adapter
        changes["model.adapt.initial"] = published_files.ADAPTER
    changes |= {"folder": ".", "cluster": None, "run.threads": None, "run.serve": False, "plan.profile": None}
    changes["grpo.run_functions"] = True  # each member decides that for itself
    write_whole(held["job"], jobs.dump(job.with_values(changes)))
    write_whole(held["plan"], prepared.plan.to_json())
    manifest = RunManifest(
        protocol=shoal.PROTOCOL,
        shoal=full_version(),
        torch=torch_release(),
        corpus=private.terms_of(job, corpus) if job.data.private else corpus.digest(),
        rows=rows,
        parcels={label: Artifact.of(path) for label, path in held.items() if label != published_files.PRETRAINED},
        skeleton=skeleton,
        tensors=tensors,
        reference=reference_pass(job),
    )
    keep(folder, manifest.model_dump_json(by_alias=True).encode(), held)


def keep(folder: Path, manifest: bytes, held: Mapping[str, Path], downloaded_bytes: int = 0) -> None:
    """Store the manifest and its artifacts in `folder`, so that they can be served whatever becomes of their sources.

    Of the base model's weights only the paths are stored: ``pretrained`` maps to their folder.
    """
    places = dict[str, str]()
    for label, source in held.items():
        path = source.absolute()
        if label not in _WEIGHTS and not path.is_relative_to(folder.absolute()):
            with suppress(OSError):  # without room it is served from where it is
                copy = folder.absolute() / _SERVED / label
                duplicate(_kept_tokens(folder, path) if label == "tokens" else path, copy, link=_is_ours(label, path))
                path = copy
        places[label] = str(path.relative_to(folder.absolute()) if path.is_relative_to(folder.absolute()) else path)
    write_whole(folder / _HELD, json.dumps(places))
    write_whole(folder / _RUN_MANIFEST, manifest)
    if downloaded_bytes:
        write_whole(folder / _DOWNLOADED, str(downloaded_bytes))


def _is_ours(label: str, path: Path) -> bool:
    """Whether Shoal has written the file, which is then never changed in place."""
    return label == "tokens" or label.startswith(_SHARD) or relocation.is_received(path)


def _kept_tokens(folder: Path, path: Path) -> Path:
    """The run's copy of the token file `path` if it has one, so that one copy serves both purposes."""
    kept = RunFolder(folder.parent).inputs / inputs.TOKENS
    return kept if kept.is_file() and filecmp.cmp(kept, path) else path


def renew(prepared: Prepared, folder: Path) -> None:
    """Update what a returning member serves from `folder`, which may have moved or be of an earlier version.

    Raises:
        UserError: the job's model or data cannot be read, or torch has changed to a release that does not suit.
    """
    job = prepared.job
    try:
        content = (folder / _RUN_MANIFEST).read_bytes()
        held = _held(folder)
        current = Versions.model_validate_json(content).protocol == shoal.PROTOCOL
    except (OSError, ValueError):
        return pack(prepared, folder)
    if job.model.weights is not None and job.model.weights.endswith(".safetensors"):
        held[published_files.WEIGHTS] = job.base / job.model.weights
    if job.model.pretrained is not None and (copy := _copy(held)) is not None:
        own = published.model_folder(job, weights=True)
        if all(pieces.exists(own / name) for name in copy.files):
            held[published_files.PRETRAINED] = own
    if current and all(path.exists() for path in held.values()):
        stored = RunManifest.model_validate_json(content)
        check_torch(stored.torch, stored.reference, job, prepared.plan)
        return keep(folder, content, held)
    return pack(prepared, folder)


def skeleton_in(manifest: bytes) -> list[Extent]:
    """The `RunManifest.skeleton` of a stored or downloaded manifest."""
    return RunManifest.model_validate_json(manifest).skeleton


def stored_in(folder: Path) -> bytes:
    """The manifest that `keep` has stored."""
    return (folder / _RUN_MANIFEST).read_bytes()


def shelf(folder: Path) -> tuple[ArtifactStore, Artifact]:
    """The artifacts recorded by `keep`, ready to serve, and the manifest's own artifact."""
    content = (folder / _RUN_MANIFEST).read_bytes()
    manifest = RunManifest.model_validate_json(content)
    held = _held(folder)
    store = ArtifactStore(partial(_restore_weights, folder, held.get(published_files.PRETRAINED)))
    for label in held.keys() & manifest.artifacts.keys():
        store.put(held[label], manifest.artifacts[label])
    if (copy := _copy(held)) is not None:
        for name, artifact in copy.files.items():
            store.put(copy.folder / name, artifact)
    return store, store.put(content)


def _restore_weights(folder: Path, copy: Path | None) -> None:
    """Rebuild a member's `copy` of the base model from its run folder, if the cache has been cleared."""
    if copy is not None and not copy.is_dir():
        with suppress(UserError):  # the piece is reported as missing
            restore(RunFolder(folder.parent).inputs / inputs.PRETRAINED, copy)


def weights(folder: Path, downloader: Downloader, log: Callable[..., None]) -> Weights:
    """The weight source for a worker of the run whose manifest is in `folder`. `log`: as `World.event`."""
    with suppress(FileNotFoundError):  # one worker logs what the launcher has downloaded
        nbytes = int((folder / _DOWNLOADED).read_text(encoding="ascii"))
        (folder / _DOWNLOADED).unlink()
        log("fetched", bytes=nbytes, background=False)
    if (copy := _copy(_held(folder))) is None:
        return LocalWeights()
    tensors = RunManifest.model_validate_json(stored_in(folder)).tensors
    return Fetcher(copy, tensors, downloader, log, RunFolder(folder.parent).inputs / inputs.PRETRAINED)


def _held(folder: Path) -> dict[str, Path]:
    return {label: folder.absolute() / path for label, path in json.loads((folder / _HELD).read_bytes()).items()}


def _copy(held: Mapping[str, Path]) -> Copy | None:
    manifest = manifest_in(held[_WEIGHTS_MANIFEST].parent) if _WEIGHTS_MANIFEST in held else None
    return manifest and Copy(held[published_files.PRETRAINED], manifest)


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadedRun:
    """A downloaded run: the job and plan for this machine, and the artifacts that it can now serve."""

    job: Job
    plan: Plan
    manifest: bytes
    held: Mapping[str, Path]
    downloaded_bytes: int = 0


async def take(
    downloader: Downloader,
    catalogue: Artifact,
    host: str,
    *,
    allowed: Collection[str] = (),
    home: Path,
    progress: Progress = lambda done, total, label: None,
    fit: Callable[[Job, Plan], Plan] = lambda job, plan: plan,
    check: Callable[[Job], None] = lambda job: None,
    data: Sequence[str] = (),
    new_data: bool = False,
) -> DownloadedRun:
    """Download what this machine needs to join. Obstacles to training are reported before the weights are fetched.

    Args:
        host: the admitting member, named in errors.
        allowed: names outside Shoal that the job may use; see `shoal.runtime.preparation.consent`.
        home: contains the user's own modules.
        fit: adapts the plan of a run that is not pooled to this machine; see `shoal.runtime.members.fitting`.
        check: may refuse the job before anything large is downloaded.
        data: this machine's files, for a run with private data.
        new_data: they have not been in the run before.

    Raises:
        UserError: a version mismatch, a missing or disallowed module, unusable `data`, or too little disk or memory.
        BadMessage: `host` sent invalid data.
        PeerLost: every member has left, or the download has stalled for too long.
    """
    content = await downloader.fetch_bytes(
        catalogue, most=MOST_BYTES["manifest"], progress=lambda done, of: progress(done, of, "manifest")
    )
    check_protocol(_validated(host, lambda: Versions.model_validate_json(content)))
    manifest = _validated(host, lambda: RunManifest.model_validate_json(content))
    cache = tokens.cache_folder()
    held: dict[str, Path] = {}
    copy: Copy | None = None
    cache.mkdir(parents=True, exist_ok=True)

    def place(label: str) -> Path:
        """An artifact's cache path. Those labelled ``FOLDER/NAME`` share a folder named by their joint hash."""
        group, _, name = label.partition("/")
        if not name:
            return cache / f"{manifest.artifacts[label].name}.{label}"
        labels = sorted(other for other in manifest.artifacts if other.startswith(f"{group}/"))
        named = [(published_files.name_of(other), manifest.artifacts[other].name) for other in labels]
        return cache / f"{hashlib.sha256(repr(named).encode()).hexdigest()}.{group}" / published_files.name_of(label)

    def locate(label: str) -> Path:
        _validated(host, lambda: manifest.artifacts[label].hashes)
        known = _cached_tokens(cache, manifest.rows) if label == "tokens" else None
        return held.setdefault(label, use(known or _validated(host, lambda: place(label))))

    async def get(label: str) -> Path:
        if not (path := held.get(label) or locate(label)).exists():
            artifact = manifest.artifacts[label]
            most = MOST_BYTES.get(label, SETTINGS_BYTES)
            pieces.check_room(cache, min(artifact.size, most))
            path.parent.mkdir(exist_ok=True)
            is_tokenizer = label.startswith(f"{published_files.TOKENIZER}/")
            if is_tokenizer and copy is not None and (cached := copy.cached(path.name, artifact)) is not None:
                write_whole(path, cached.read_bytes())
            else:
                await downloader.fetch(
                    artifact,
                    path,
                    most=most,
                    progress=lambda done, of: progress(done, of, label),
                    is_weights=label in _WEIGHTS,
                )
        return path

    async def get_folder(group: str) -> Path:
        paths = [await get(label) for label in manifest.artifacts if label.startswith(f"{group}/")]
        return _validated(host, lambda: paths[0].parent)

    async def get_weights(extents: list[Extent]) -> None:
        try:
            if fetcher is not None:
                await fetcher.download(extents, lambda done, of: progress(done, of, "weights"), patient=True)
        except WeightsUnavailable as error:
            raise NoSource("", 0, f"{error}; {REPEAT_JOIN}") from error

    async def with_shards(job: Job) -> Job:
        """`job` with the run's index, once this machine has the first shards from the Hub or the members."""
        path = await get(_INDEX)
        corpus = _validated(host, lambda: shard_files.corpus_of(inputs.with_index_file(job, str(path))))
        store = corpus.store
        labels = {number: f"{_SHARD}{number}" for number in shard_files.first_shards(corpus.index, job)}
        first = _validated(host, lambda: {number: manifest.artifacts[label] for number, label in labels.items()})
        total = sum(artifact.size for artifact in first.values())
        await asyncio.to_thread(cache_space.make_room, cache, total)
        if not await asyncio.to_thread(shard_files.reads_hub, store, first):
            path = use(path.with_suffix(f".members{SUFFIX}"))
            shard_files.without_origins(corpus.index).write(path)
        done = 0
        for number, artifact in first.items():
            if not store.has(number):
                progress(done, total, "shards")
                _validated(host, lambda artifact=artifact: artifact.hashes)
                _validated(
                    host,
                    partial(
                        store.put,
                        number,
                        await downloader.fetch_bytes(artifact, most=SETTINGS_BYTES + corpus.index.shard_bytes(number)),
                    ),
                )
                progress(done + artifact.size, total, "shards")
            done += artifact.size
            held[labels[number]] = store.path(number)
        return inputs.with_index_file(job, str(path))

    text = (await get("job")).read_text(encoding="utf-8")
    job = _validated(host, lambda: Source.parse(text, file="the run's job").validate(Job))
    job = consent.with_allowed_rewards(job.model_copy(update={"folder": str(home)}), allowed, home)
    has_own_files = job.data.private or shard_files.has_shards(job)  # the host's are replaced below
    public = job.with_values({"data.files": [], "data.validation": None}) if has_own_files else job
    consent.check(public, allowed, home)
    job = private_data.with_files(job, data)
    check_extras(job)
    check(job)
    written = (await get("plan")).read_text(encoding="utf-8")
    plan = _validated(host, lambda: Plan.from_json(written))
    consent.check_plan(plan, allowed, home)

    pooled = is_pooled(job)
    fetcher = None
    wanted: list[Extent] = []
    coming_bytes = 0
    if job.model.pretrained is not None:
        held[published_files.PRETRAINED] = await get_folder(published_files.PRETRAINED)
        copy = _validated(host, lambda: _checked_copy(held, manifest))
        await asyncio.to_thread(copy.link_cached)
        wanted = manifest.skeleton if pooled and job.model.factory == PRETRAINED else copy.everything
        fetcher = Fetcher(copy, {}, downloader)
        coming_bytes = copy.bytes_of(copy.missing(wanted))
        job = job.with_values({"model.pretrained": str(copy.folder)})
    await asyncio.to_thread(check_torch, manifest.torch, manifest.reference, job, plan)
    if job.model.adapt.initial is not None:
        job = job.with_values({"model.adapt.initial": str(await get_folder(published_files.ADAPTER))})
    shared = job.data.source in ("tokens", "images") and not job.data.private
    large: list[str] = []
    if shared:
        large.append("tokens")
    if job.model.weights is not None:
        large.append(published_files.WEIGHTS)
    large_bytes = sum(manifest.artifacts[label].size for label in large if not locate(label).exists())
    await asyncio.to_thread(cache_space.make_room, cache, coming_bytes + large_bytes)

    sent = job.data.tokenizer == _TOKENIZER if job.data.private else job.data.source == "shards"
    sent = sent or job.data.source == "tokens"
    if sent and job.data.tokenizer != "bytes":
        whole = "tokenizer" in manifest.artifacts
        tokenizer = await (get("tokenizer") if whole else get_folder(published_files.TOKENIZER))
        job = job.with_values({"data.tokenizer": str(tokenizer)})
    if shared:
        job = job.with_values({"data.files": [str(await get("tokens"))], "data.validation": None})
    if shard_files.has_shards(job):
        job = await with_shards(job)
    if _has_template_file(job):
        job = job.with_values({"data.template": str(await get("template"))})
    if job.data.private and (terms := await asyncio.to_thread(private_data.own_terms, job)) != manifest.corpus:
        problem = f"the data here is {terms}, but the run needs {manifest.corpus!r}"
        raise UserError(problem, key="--data", hint="use the same tokenizer and classes as the host")
    if job.data.private and new_data:
        await asyncio.to_thread(private_data.refuse_mostly_dropped, job)
    await get_weights(manifest.skeleton)

    def examine(job: Job) -> Plan:
        _check(job, plan, manifest)
        return plan if pooled else fit(job, plan)

    own = None
    try:
        own = await asyncio.to_thread(examine, job.with_values({"model.weights": None}))
    except UserError as error:  # a model may need its values to be built or measured
        if isinstance(error, TooSmall) or not coming_bytes or error.key == "data.source":
            raise
    await get_weights(wanted)
    if job.model.weights is not None:
        job = job.with_values({"model.weights": str(await get(published_files.WEIGHTS))})
    own = own or await asyncio.to_thread(examine, job)
    downloaded = downloader.received_bytes + (fetcher.hub_bytes if fetcher else 0)
    return DownloadedRun(job=job, plan=own, manifest=content, held=held, downloaded_bytes=downloaded)


def _has_template_file(job: Job) -> bool:
    return job.data.template not in (None, *BUILT_IN)


def _checked_copy(held: Mapping[str, Path], manifest: RunManifest) -> Copy:
    """The local copy of the pretrained weights.

    Raises:
        LookupError, ValueError: the weights' manifest and the run's manifest disagree.
    """
    if (copy := _copy(held)) is None:
        raise LookupError(_WEIGHTS_MANIFEST)
    sizes = {name: artifact.size for name, artifact in copy.files.items() if artifact.hashes}
    for name, start, stop in chain(manifest.skeleton, *manifest.tensors.values()):
        if not 0 <= start <= stop <= sizes[name]:
            raise ValueError(f"bytes {start} to {stop} of {name}")
    return copy


def _check(job: Job, plan: Plan, manifest: RunManifest) -> None:
    """Check that the model and data built by the user's own code match those of the run."""
    if job.data.source != "tokens" and not job.data.private and loading.load_corpus(job).digest() != manifest.corpus:
        hint = "ask for the same data, or its newest version"
        raise UserError("its data on this machine differ from the run's", key="data.source", hint=hint)
    if job.model.factory in consent.HARMLESS:
        return
    shapes = loading.inspect_job(
        job, lambda loaded: {name: tuple(p.shape) for name, p in loaded.model.named_parameters()}
    )
    for piece in (piece for spec in plan.blocks for piece in spec.slices):
        if (shape := shapes.get(piece.name)) != piece.shape:
            difference = "is not in it" if shape is None else f"has shape {shape} in it"
            problem = f"it builds a different model here: {piece.name!r}, trained in shape {piece.shape}, {difference}"
            hint = "ask for the newest version of the module"
            raise UserError(problem, key="model.factory", value=job.model.factory, hint=hint)


def _cached_tokens(cache: Path, rows: str) -> Path | None:
    """A cached token file with the same contents, if any."""
    for path in sorted(cache.glob("*.tokens")):
        token_file = tokens.read(path)
        if token_file is not None and _rows(token_file) == rows:
            return path
    return None


def _rows(token_file: tokens.Tokens) -> str:
    """A task's settings count too: equal ids may have other label names."""
    settings = token_file.about.get("settings")
    suffix = f":{hashlib.sha256(json.dumps(settings).encode()).hexdigest()[:16]}" if settings else ""
    return f"{token_file.digest}:{len(token_file.train)}:{len(token_file.held_out)}{suffix}"


def _validated(host: str, make: Callable[[], T]) -> T:
    """Call `make`, reporting any failure as invalid data from `host`."""
    try:
        return make()
    except (ValidationError, ShoalError, ValueError, TypeError, LookupError) as error:
        first = " ".join(str(error).split())[:200]
        raise BadMessage(host, 0, f"sent invalid data: {first}") from None
