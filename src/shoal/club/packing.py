"""Writes the manifest of an elastic run, and the artifacts that its members serve to joining machines."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import shoal
from shoal import job as jobs
from shoal.club import published_files, shard_files
from shoal.club.manifest import (
    INDEX,
    SHARD_PREFIX,
    TOKENIZER_FILE,
    WEIGHTS_MANIFEST,
    RunManifest,
    has_template_file,
    held_in,
    keep,
    rows_digest,
    stored_in,
    weights_copy,
)
from shoal.club.versions import Versions, check_torch
from shoal.core import inputs, loading, private
from shoal.core.checks.machines import reference_pass
from shoal.data.chat.sources import read_template
from shoal.data.shards import SUFFIX, ShardedCorpus
from shoal.data.tasks import ImageCorpus, SequenceCorpus
from shoal.data.text import TextCorpus
from shoal.hub import pieces
from shoal.hub.pieces import Artifact
from shoal.job import published
from shoal.models.partial import Extent
from shoal.preparation import private_data
from shoal.preparation.prepare import Prepared
from shoal.runtime.step.handshake import torch_release
from shoal.utils.files import write_whole
from shoal.utils.installation import full_version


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
        rows = rows_digest(corpus.rows)
        name = "images.tokens" if isinstance(corpus, ImageCorpus) else "texts.tokens"
        changes["data"] = inputs.with_token_file(job, name).data
    elif isinstance(corpus, ShardedCorpus):
        held[INDEX] = folder / f"corpus{SUFFIX}"
        corpus.index.public().write(held[INDEX])
        first = shard_files.first_shards(corpus.index, job)
        corpus.store.make(first)
        held |= {f"{SHARD_PREFIX}{number}": corpus.store.path(number) for number in first}
        changes["data"] = inputs.with_index_file(job, held[INDEX].name).data
    if isinstance(corpus, ImageCorpus):
        changes["data.tokenizer"] = "bytes"
    elif isinstance(corpus, TextCorpus | SequenceCorpus | ShardedCorpus) and job.data.tokenizer != "bytes":
        named = job.base / published.tokenizer(job)
        held |= published_files.tokenizer_of(named) if named.is_dir() else {"tokenizer": named}
        changes["data.tokenizer"] = TOKENIZER_FILE
    if has_template_file(job):
        held["template"] = folder / "template.jinja"
        write_whole(held["template"], read_template(str(job.data.template), job.base))
        changes["data.template"] = held["template"].name
    held |= published_files.weights_of(job, folder)
    skeleton: list[Extent] = []
    tensors: dict[str, list[Extent]] = {}
    if job.model.pretrained is not None:
        files = [held.pop(label) for label in [*held] if label.endswith(".safetensors")]
        held[WEIGHTS_MANIFEST], skeleton, tensors = published_files.survey(job, files, folder)
        held[published_files.PRETRAINED] = files[0].parent
    initial_weights = {"pretrained": published_files.PRETRAINED, "weights": published_files.WEIGHTS}
    changes |= {f"model.{key}": name for key, name in initial_weights.items() if getattr(job.model, key) is not None}
    if adapter := published_files.adapter_of(job, folder):
        held |= adapter
        changes["model.adapt.initial"] = published_files.ADAPTER
    held |= published_files.anonymous(held, folder)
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


def renew(prepared: Prepared, folder: Path) -> None:
    """Update what a returning member serves from `folder`, which may have moved or be of another protocol.

    Raises:
        UserError: the job's model or data cannot be read, or torch has changed to a release that does not suit.
    """
    job = prepared.job
    try:
        content = stored_in(folder)
        held = held_in(folder)
        current = Versions.model_validate_json(content).protocol == shoal.PROTOCOL
    except OSError, ValueError:
        return pack(prepared, folder)
    if job.model.weights is not None and job.model.weights.endswith(".safetensors"):
        held[published_files.WEIGHTS] = job.base / job.model.weights
    if job.model.pretrained is not None and (copy := weights_copy(held)) is not None:
        own = published.model_folder(job, weights=True)
        if all(pieces.exists(own / name) for name in copy.files):
            held[published_files.PRETRAINED] = own
    if current and all(path.exists() for path in held.values()):
        stored = RunManifest.model_validate_json(content)
        check_torch(stored.torch, stored.reference, job, prepared.plan)
        return keep(folder, content, held)
    return pack(prepared, folder)
