"""Downloads what a machine needs to join an elastic run, and checks that it can train that run.

The artifacts are those of the run's manifest (`shoal.club.manifest`). Everything that the host sends is
validated before it is used.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path

from pydantic import ValidationError

from shoal.club import cache_space, published_files, shard_files
from shoal.club.fetching import Fetcher
from shoal.club.fitting import TooSmall, check_extras
from shoal.club.manifest import (
    INDEX,
    SHARD_PREFIX,
    TOKENIZER_FILE,
    WEIGHT_LABELS,
    WEIGHTS_MANIFEST,
    RunManifest,
    has_template_file,
    rows_digest,
    weights_copy,
)
from shoal.club.versions import Versions, check_protocol, check_torch
from shoal.core import inputs, loading
from shoal.core.plan import Plan
from shoal.data import tokens
from shoal.data.shards import SUFFIX
from shoal.elastic.layout import is_pooled
from shoal.errors import BadMessage, ShoalError, UserError
from shoal.hub import pieces
from shoal.hub.pieces import Artifact
from shoal.job import Job
from shoal.job.model import PRETRAINED
from shoal.models.partial import Copy, Extent
from shoal.preparation import consent, private_data
from shoal.runtime.loop.weights import WeightsUnavailable
from shoal.transport.peering.downloads import REPEAT_JOIN, Downloader, NoSource
from shoal.utils.cache import use
from shoal.utils.files import Source, write_whole

MOST_BYTES = {
    "manifest": 64e6,
    "job": 1e6,
    **dict.fromkeys(("tokens", published_files.WEIGHTS, published_files.ADAPTER_WEIGHTS), math.inf),
}
"""Size limit for each downloaded artifact, disk space permitting. Others are limited to `SETTINGS_BYTES`."""
SETTINGS_BYTES = 256e6
DownloadProgress = Callable[[int, int, str], None]
"""``progress(bytes done, bytes in total, label)``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadedRun:
    """A downloaded run: the job and plan for this machine, and the artifacts that it can now serve."""

    job: Job
    plan: Plan
    manifest: bytes
    held: Mapping[str, Path]
    downloaded_bytes: int = 0


class _CachedArtifacts:
    """Downloads the artifacts of a `manifest` into this machine's cache, unless they are there already.

    Attributes:
        held: label → path, of each artifact that has been located.
        weights: the local copy of the pretrained model, once it is known. It may have the tokenizer's files.
    """

    def __init__(self, manifest: RunManifest, downloader: Downloader, host: str, progress: DownloadProgress) -> None:
        self._manifest = manifest
        self._downloader = downloader
        self._host = host
        self._progress = progress
        self.held: dict[str, Path] = {}
        self.weights: Copy | None = None
        self.cache = tokens.cache_folder()
        self.cache.mkdir(parents=True, exist_ok=True)

    def locate(self, label: str) -> Path:
        """The path at which an artifact is, or will be after its download."""
        _validated(self._host, lambda: self._manifest.artifacts[label].hashes)
        known = _cached_tokens(self.cache, self._manifest.rows) if label == "tokens" else None
        return self.held.setdefault(label, use(known or _validated(self._host, lambda: self._cache_path(label))))

    def _cache_path(self, label: str) -> Path:
        """An artifact's path in the cache. Those labelled ``FOLDER/NAME`` share a folder named by their joint hash."""
        artifacts = self._manifest.artifacts
        group, _, name = label.partition("/")
        if not name:
            return self.cache / f"{artifacts[label].name}.{label}"
        labels = sorted(other for other in artifacts if other.startswith(f"{group}/"))
        named = [(published_files.name_of(other), artifacts[other].name) for other in labels]
        folder = self.cache / f"{hashlib.sha256(repr(named).encode()).hexdigest()}.{group}"
        return folder / published_files.name_of(label)

    async def get(self, label: str) -> Path:
        """The path of an artifact, which is downloaded if need be."""
        path = self.held.get(label) or self.locate(label)
        if path.exists():
            return path
        artifact = self._manifest.artifacts[label]
        most = MOST_BYTES.get(label, SETTINGS_BYTES)
        pieces.check_room(self.cache, min(artifact.size, most))
        path.parent.mkdir(exist_ok=True)
        is_tokenizer = label.startswith(f"{published_files.TOKENIZER}/")
        cached = self.weights.cached(path.name, artifact) if is_tokenizer and self.weights is not None else None
        if cached is not None:
            write_whole(path, cached.read_bytes())
        else:
            await self._downloader.fetch(
                artifact,
                path,
                most=most,
                progress=lambda done, of: self._progress(done, of, label),
                is_weights=label in WEIGHT_LABELS,
            )
        return path

    async def get_folder(self, group: str) -> Path:
        """The folder with all artifacts that are labelled ``group/NAME``."""
        paths = [await self.get(label) for label in self._manifest.artifacts if label.startswith(f"{group}/")]
        return _validated(self._host, lambda: paths[0].parent)

    async def with_shards(self, job: Job) -> Job:
        """`job` with the run's index, once this machine has the first shards from the Hub or the members."""
        host = self._host
        path = await self.get(INDEX)
        corpus = _validated(host, lambda: shard_files.corpus_of(inputs.with_index_file(job, str(path))))
        store = corpus.store
        labels = {number: f"{SHARD_PREFIX}{number}" for number in shard_files.first_shards(corpus.index, job)}
        artifacts = self._manifest.artifacts
        first = _validated(host, lambda: {number: artifacts[label] for number, label in labels.items()})
        total = sum(artifact.size for artifact in first.values())
        await asyncio.to_thread(cache_space.make_room, self.cache, total)
        if not await asyncio.to_thread(shard_files.reads_hub, store, first):
            path = use(path.with_suffix(f".members{SUFFIX}"))
            shard_files.without_origins(corpus.index).write(path)
        done = 0
        for number, artifact in first.items():
            if not store.has(number):
                self._progress(done, total, "shards")
                _validated(host, lambda artifact=artifact: artifact.hashes)
                most = SETTINGS_BYTES + corpus.index.shard_bytes(number)
                content = await self._downloader.fetch_bytes(artifact, most=most)
                _validated(host, partial(store.put, number, content))
                self._progress(done + artifact.size, total, "shards")
            done += artifact.size
            self.held[labels[number]] = store.path(number)
        return inputs.with_index_file(job, str(path))


async def download_run(
    downloader: Downloader,
    catalogue: Artifact,
    host: str,
    *,
    allowed: Collection[str] = (),
    home: Path,
    progress: DownloadProgress = lambda done, total, label: None,
    fit: Callable[[Job, Plan], Plan] = lambda job, plan: plan,
    check: Callable[[Job], None] = lambda job: None,
    data: Sequence[str] = (),
    new_data: bool = False,
) -> DownloadedRun:
    """Download what this machine needs to join. Obstacles to training are reported before the weights are fetched.

    Args:
        host: the admitting member, named in errors.
        allowed: names outside Shoal that the job may use; see `shoal.preparation.consent`.
        home: contains the user's own modules.
        fit: adapts the plan of a run that is not pooled to this machine; see `shoal.club.fitting`.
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
    artifacts = _CachedArtifacts(manifest, downloader, host, progress)

    text = (await artifacts.get("job")).read_text(encoding="utf-8")
    job = _validated(host, lambda: Source.parse(text, file="the run's job").validate(Job))
    job = consent.with_allowed_rewards(job.model_copy(update={"folder": str(home)}), allowed, home)
    has_own_files = job.data.private or shard_files.has_shards(job)  # the host's are replaced below
    public = job.with_values({"data.files": [], "data.validation": None}) if has_own_files else job
    consent.check(public, allowed, home)
    job = private_data.with_files(job, data)
    check_extras(job)
    check(job)
    written = (await artifacts.get("plan")).read_text(encoding="utf-8")
    plan = _validated(host, lambda: Plan.from_json(written))
    consent.check_plan(plan, allowed, home)

    pooled = is_pooled(job)
    fetcher = None
    wanted: list[Extent] = []
    coming_bytes = 0
    if job.model.pretrained is not None:
        artifacts.held[published_files.PRETRAINED] = await artifacts.get_folder(published_files.PRETRAINED)
        copy = _validated(host, lambda: _checked_copy(artifacts.held, manifest))
        artifacts.weights = copy
        await asyncio.to_thread(copy.link_cached)
        wanted = manifest.skeleton if pooled and job.model.factory == PRETRAINED else copy.everything
        fetcher = Fetcher(copy, {}, downloader)
        coming_bytes = copy.bytes_of(copy.missing(wanted))
        job = job.with_values({"model.pretrained": str(copy.folder)})
    await asyncio.to_thread(check_torch, manifest.torch, manifest.reference, job, plan)
    if job.model.adapt.initial is not None:
        job = job.with_values({"model.adapt.initial": str(await artifacts.get_folder(published_files.ADAPTER))})
    shared = job.data.source in ("tokens", "images") and not job.data.private
    large: list[str] = []
    if shared:
        large.append("tokens")
    if job.model.weights is not None:
        large.append(published_files.WEIGHTS)
    large_bytes = sum(manifest.artifacts[label].size for label in large if not artifacts.locate(label).exists())
    await asyncio.to_thread(cache_space.make_room, artifacts.cache, coming_bytes + large_bytes)

    sent = job.data.tokenizer == TOKENIZER_FILE if job.data.private else job.data.source == "shards"
    sent = sent or job.data.source == "tokens"
    if sent and job.data.tokenizer != "bytes":
        whole = "tokenizer" in manifest.artifacts
        tokenizer = await (artifacts.get("tokenizer") if whole else artifacts.get_folder(published_files.TOKENIZER))
        job = job.with_values({"data.tokenizer": str(tokenizer)})
    if shared:
        job = job.with_values({"data.files": [str(await artifacts.get("tokens"))], "data.validation": None})
    if shard_files.has_shards(job):
        job = await artifacts.with_shards(job)
    if has_template_file(job):
        job = job.with_values({"data.template": str(await artifacts.get("template"))})
    if job.data.private and (terms := await asyncio.to_thread(private_data.own_terms, job)) != manifest.corpus:
        problem = f"the data here is {terms}, but the run needs {manifest.corpus!r}"
        raise UserError(problem, key="--data", hint="use the same tokenizer and classes as the host")
    if job.data.private and new_data:
        await asyncio.to_thread(private_data.refuse_mostly_dropped, job)

    async def get_weights(extents: list[Extent]) -> None:
        try:
            if fetcher is not None:
                await fetcher.download(extents, lambda done, of: progress(done, of, "weights"), patient=True)
        except WeightsUnavailable as error:
            raise NoSource("", 0, f"{error}; {REPEAT_JOIN}") from error

    def examine(job: Job) -> Plan:
        _check(job, plan, manifest)
        return plan if pooled else fit(job, plan)

    await get_weights(manifest.skeleton)
    own = None
    try:
        own = await asyncio.to_thread(examine, job.with_values({"model.weights": None}))
    except UserError as error:  # a model may need its values to be built or measured
        if isinstance(error, TooSmall) or not coming_bytes or error.key == "data.source":
            raise
    await get_weights(wanted)
    if job.model.weights is not None:
        job = job.with_values({"model.weights": str(await artifacts.get(published_files.WEIGHTS))})
    own = own or await asyncio.to_thread(examine, job)
    downloaded = downloader.received_bytes + (fetcher.hub_bytes if fetcher else 0)
    return DownloadedRun(job=job, plan=own, manifest=content, held=artifacts.held, downloaded_bytes=downloaded)


def _checked_copy(held: Mapping[str, Path], manifest: RunManifest) -> Copy:
    """The local copy of the pretrained weights.

    Raises:
        LookupError, ValueError: the weights' manifest and the run's manifest disagree.
    """
    if (copy := weights_copy(held)) is None:
        raise LookupError(WEIGHTS_MANIFEST)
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
        if token_file is not None and rows_digest(token_file) == rows:
            return path
    return None


def _validated[T](host: str, make: Callable[[], T]) -> T:
    """Call `make`, reporting any failure as invalid data from `host`."""
    try:
        return make()
    except (ValidationError, ShoalError, ValueError, TypeError, LookupError) as error:
        first = " ".join(str(error).split())[:200]
        raise BadMessage(host, 0, f"sent invalid data: {first}") from None
