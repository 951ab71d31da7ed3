"""The manifest of an elastic run: the artifacts that a joining machine downloads, and the versions that they require.

The artifacts are the job, the plan, the tokenised text or the images, and the initial weights. The served job names no
file of the host. Downloads go into each member's cache, which may hold them already. Training state is not an artifact:
members transfer it directly. A pretrained model's weights have a manifest of their own (`shoal.models.partial`), so a
member of a pooled run downloads only those of its stages, once these are assigned. Of a sharded corpus the artifacts
are only the index and the first shards; see `shoal.elastic.shards`. Of private data nothing is served, not even
a digest.

This module defines the manifest, and stores and serves it. `shoal.club.packing` writes it at the host, and
`shoal.club.run_download` downloads it at a joining machine.
"""

from __future__ import annotations

import filecmp
import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from pydantic import Field

from shoal.club import published_files
from shoal.club.fetching import Fetcher
from shoal.club.versions import Versions
from shoal.core import inputs
from shoal.data import tokens
from shoal.data.chat import BUILT_IN
from shoal.errors import UserError
from shoal.hub.pieces import Artifact
from shoal.job import Job
from shoal.models.partial import MANIFEST, Copy, Extent, manifest_in, restore
from shoal.preparation import relocation
from shoal.runtime.loop.weights import LocalWeights, Weights
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.downloads import ArtifactStore, Downloader
from shoal.utils.files import duplicate, write_whole

_RUN_MANIFEST = "luggage.json"
_HELD = "held.json"
WEIGHTS_MANIFEST = f"{published_files.PRETRAINED}/{MANIFEST}"
_DOWNLOADED = "downloaded"
TOKENIZER_FILE = "tokenizer.json"
_SERVED = "served"
INDEX = "index"
SHARD_PREFIX = "shard-"
"""A shard's label is this prefix and its number."""
WEIGHT_LABELS = (published_files.PRETRAINED, published_files.WEIGHTS)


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


def keep(folder: Path, manifest: bytes, held: Mapping[str, Path], downloaded_bytes: int = 0) -> None:
    """Store the manifest and its artifacts in `folder`, so that they can be served whatever becomes of their sources.

    Of the base model's weights only the paths are stored: ``pretrained`` maps to their folder.
    """
    places = dict[str, str]()
    for label, source in held.items():
        path = source.absolute()
        if label not in WEIGHT_LABELS and not path.is_relative_to(folder.absolute()):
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
    return label == "tokens" or label.startswith(SHARD_PREFIX) or relocation.is_received(path)


def _kept_tokens(folder: Path, path: Path) -> Path:
    """The run's copy of the token file `path` if it has one, so that one copy serves both purposes."""
    kept = RunFolder(folder.parent).inputs / inputs.TOKENS
    return kept if kept.is_file() and filecmp.cmp(kept, path) else path


def skeleton_in(manifest: bytes) -> list[Extent]:
    """The `RunManifest.skeleton` of a stored or downloaded manifest."""
    return RunManifest.model_validate_json(manifest).skeleton


def stored_in(folder: Path) -> bytes:
    """The manifest that `keep` has stored."""
    return (folder / _RUN_MANIFEST).read_bytes()


def shelf(folder: Path) -> tuple[ArtifactStore, Artifact]:
    """The artifacts recorded by `keep`, ready to serve, and the manifest's own artifact."""
    content = stored_in(folder)
    manifest = RunManifest.model_validate_json(content)
    held = held_in(folder)
    store = ArtifactStore(partial(_restore_weights, folder, held.get(published_files.PRETRAINED)))
    for label in held.keys() & manifest.artifacts.keys():
        store.put(held[label], manifest.artifacts[label])
    if (copy := weights_copy(held)) is not None:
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
    if (copy := weights_copy(held_in(folder))) is None:
        return LocalWeights()
    tensors = RunManifest.model_validate_json(stored_in(folder)).tensors
    return Fetcher(copy, tensors, downloader, log, RunFolder(folder.parent).inputs / inputs.PRETRAINED)


def held_in(folder: Path) -> dict[str, Path]:
    """Label → path, of the artifacts that `keep` has recorded in `folder`."""
    return {label: folder.absolute() / path for label, path in json.loads((folder / _HELD).read_bytes()).items()}


def weights_copy(held: Mapping[str, Path]) -> Copy | None:
    """The local copy of the pretrained model among the artifacts `held`; None if the run has none."""
    manifest = manifest_in(held[WEIGHTS_MANIFEST].parent) if WEIGHTS_MANIFEST in held else None
    return manifest and Copy(held[published_files.PRETRAINED], manifest)


def has_template_file(job: Job) -> bool:
    return job.data.template not in (None, *BUILT_IN)


def rows_digest(token_file: tokens.Tokens) -> str:
    """The value of `RunManifest.rows` for `token_file`. A task's settings count too: equal ids may have other label
    names."""
    settings = token_file.about.get("settings")
    suffix = f":{hashlib.sha256(json.dumps(settings).encode()).hexdigest()[:16]}" if settings else ""
    return f"{token_file.digest}:{len(token_file.train)}:{len(token_file.held_out)}{suffix}"
