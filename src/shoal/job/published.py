"""Finds the files of a job's pretrained model and tokenizer, in a local folder or on the Hugging Face Hub."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.hub import added_tokens, repositories
from shoal.job.adapters import continuing
from shoal.job.job import Job, from_source

TEXT_SOURCES = ("stdlib", "files", "shards", "records", "tokens")
"""Values of ``data.source`` whose tokens are those of ``data.tokenizer``."""
FROM_SCRATCH = "pretrained_with_shoal"
"""The key in ``config.json`` that marks an export of ``shoal pretrain``."""


def model_folder(job: Job, *, weights: bool = False) -> Path:
    """The folder of ``model.pretrained``, with its configuration and tokenizer.

    Args:
        weights: download them too.

    Raises:
        UserError: the Hub does not provide it.
    """
    name = job.model.pretrained
    assert name is not None
    if not repositories.is_name(name, job.base):
        return job.base / name
    return repositories.snapshot(name, job.model.revision, "weights" if weights else "config", key="model.pretrained")


def configuration(job: Job) -> dict[str, Any]:
    """The model's ``config.json`` with the job's changes; empty if it has none. Loading reports an unusable one."""
    if job.model.pretrained is None:
        return {}
    try:
        return {**json.loads((model_folder(job) / "config.json").read_bytes()), **job.model.args}
    except OSError, ValueError, TypeError:
        return {}


def tokenizer(job: Job) -> str:
    """``data.tokenizer``, with a name on the Hub replaced by its cache folder, and with ``model.add_tokens``.

    Raises:
        UserError: as `model_folder`, or the tokens cannot be added.
    """
    name = _named_tokenizer(job)
    if not job.model.add_tokens:
        return name
    if name == "bytes":
        problem = "tokens cannot be added to bytes"
        hint = "name a Hugging Face tokenizer in data.tokenizer"
        raise UserError(problem, key="model.add_tokens", hint=hint)
    return str(added_tokens.extended(job.base / name, job.model.add_tokens))


def added_ids(job: Job) -> list[int]:
    """The ids of ``model.add_tokens``. Errors as for `tokenizer`."""
    ids = added_tokens.vocabulary(job.base / tokenizer(job)) if job.model.add_tokens else {}
    return [ids[token] for token in job.model.add_tokens or ()]


def _named_tokenizer(job: Job) -> str:
    name = job.data.tokenizer
    if not repositories.is_name(name, job.base):
        return name
    own = name == job.model.pretrained
    text = job.data.source in TEXT_SOURCES
    if own and not text:
        return str(model_folder(job))
    if not text:
        return name  # the user's own source interprets it
    return str(repositories.snapshot(name, model_folder(job).name if own else None, "tokenizer", key="data.tokenizer"))


def origin(job: Job) -> tuple[str, str | None] | None:
    """The Hub name and revision of ``model.pretrained``; None unless it is a model on the Hub."""
    name = job.model.pretrained
    return (name, job.model.revision) if name is not None and repositories.is_name(name, job.base) else None


def pinned(job: Job, *, weights: bool) -> Job:
    """`job` with its Hub model pinned to a commit, whose files are downloaded to the cache. See `model_folder`.

    An adapter on the Hub is downloaded and replaced by its base model; see `shoal.job.adapters`.
    """
    if job.model.pretrained is None or not repositories.is_name(job.model.pretrained, job.base):
        return job
    if (
        adapter := repositories.adapter_snapshot(job.model.pretrained, job.model.revision, key="model.pretrained")
    ) is not None:
        job = from_source(continuing(job.source, adapter, job.base)).model_copy(update={"folder": job.folder})
        if origin(job) is None:
            return job
    return job.with_values({"model.revision": model_folder(job, weights=weights).name})


def context_length(job: Job) -> int:
    """The most tokens that the job's model can see."""
    config = configuration(job) or (dict(job.model.args) if job.model.is_pretraining else {})
    config |= config.get("text_config") or {}
    lengths = [config.get(key) for key in ("max_position_embeddings", "n_positions", "max_seq_len")]
    unlimited = job.data.sequence if job.model.pretrained is None else 1 << 20  # as for ALiBi or a recurrent model
    return next((length for length in lengths if isinstance(length, int) and length > 0), unlimited)
