"""Writes a trained model into an empty folder: its weights, the files beside them and its card."""

from __future__ import annotations

import shutil
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from shoal.data import Corpus
from shoal.errors import Notice, UserError
from shoal.export import configuration, export_files, licences, loading_code
from shoal.export.export_files import FILE
from shoal.export.model_card import ModelCard
from shoal.hub import repositories
from shoal.hub.local_paths import relative_path
from shoal.job import Job, published
from shoal.models import hugging_face, partial, saving, vocabulary, weight_files
from shoal.models.frozen import dequantized
from shoal.models.weight_files import Source
from shoal.tensors import placeholders
from shoal.utils.files import write_whole

COMPILED = "_orig_mod."
"""The prefix that ``torch.compile`` adds to parameter names, which other programs do not expect."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """An export that is written to `folder`, but not yet in its place.

    Args:
        job: as the export has loaded it.
        model: what was written; most of its parameters are placeholders.
        dtype: that of most weights of a whole transformers model; otherwise None.
    """

    job: Job
    model: nn.Module
    folder: Path
    card: ModelCard
    dtype: torch.dtype | None = None

    @property
    def is_rounded(self) -> bool:
        return self.dtype in (torch.bfloat16, torch.float16)


def write_plain(draft: Draft, metadata: Mapping[str, str]) -> Draft:
    """One file with the model's ``state_dict``."""
    weight_files.write(draft.folder / FILE, plain_tensors(draft.model), placeholders.values, metadata)
    return draft


def plain_tensors(model: nn.Module) -> dict[str, torch.Tensor]:
    return {name.replace(COMPILED, ""): tensor for name, tensor in model.state_dict(keep_vars=True).items()}


def write_adapter(draft: Draft, corpus: Corpus, *, embeddings: bool, destination: Path) -> Draft:
    """The folder that `peft` reads; see `shoal.models.saving.save_adapter`.

    A base model that is not on the Hub is named by a relative path. `peft` follows it from the working folder, and the
    card's code from the export's `destination`.
    """
    card = draft.card
    base = card.base
    base_folder = None
    if base is None and draft.job.model.pretrained is not None:
        folder = published.model_folder(draft.job)
        base = relative_path(folder, Path.cwd()) or f"./{folder.name}", None
        base_folder = relative_path(folder, destination) or f"../{folder.name}"
    saving.save_adapter(draft.model, draft.folder, embeddings=embeddings, base=base)
    if base is None:  # the job's factory has loaded it
        configuration.drop_paths(draft.folder, [repositories.ADAPTER_CONFIG])
    export_files.write_labels(corpus, draft.model, draft.folder)
    _write_companions(draft, corpus)
    if changes := loading_code.changed_settings(draft.job):
        problem = f"an adapter's files cannot hold model.args, and it was trained with another {' and '.join(changes)}"
        remedy = f"load it with the code in its {export_files.CARD}, or export with --merge"
        warnings.warn(f"{problem}; {remedy}", Notice, stacklevel=2)
    return _with_card(draft, loading_code.of_adapter(card.task, draft.model, draft.folder, card.base, base_folder))


def write_whole_model(draft: Draft, corpus: Corpus, metadata: Mapping[str, str], dtype: torch.dtype | None) -> Draft:
    """The folder that ``from_pretrained`` reads.

    Args:
        dtype: None for those of the pretrained model's files.

    Raises:
        UserError: it is not a Hugging Face model.
    """
    inner = saved_part(draft.model)
    if inner is None:
        problem = f"{type(draft.model).__name__} is not a Hugging Face model: it has no save_pretrained"
        raise UserError(problem, key="--layout", value="huggingface", hint="write --layout plain")
    if inner.save_pretrained.__module__ == "transformers.modeling_utils":
        _write_transformers(draft.job, inner, draft.folder, metadata, dtype)
        draft = replace(draft, dtype=inner.config.dtype)
    else:
        placeholders.materialize(inner)
        with hugging_face.without_progress_bars():
            inner.to(dtype=dtype).save_pretrained(draft.folder, safe_serialization=True)
    _write_companions(draft, corpus)
    configuration.record_phases(draft.folder, draft.card.phases)
    return _with_card(draft, loading_code.of_whole_model(draft.card.task, inner, draft.folder))


def saved_part(model: nn.Module) -> Any:
    """The Hugging Face model that `model` is or wraps, or None."""
    return next((module for module in model.modules() if hasattr(module, "save_pretrained")), None)


def _write_transformers(
    job: Job, model: Any, out: Path, metadata: Mapping[str, str], dtype: torch.dtype | None
) -> None:
    sources = {} if job.model.pretrained is None else hugging_face.sources_in(published.model_folder(job))
    like = sources if dtype is None and job.run.precision != "float64" else {}
    unbuilt = _unbuilt_tensors(job, model, sources)
    saving.save_transformers(model, out, metadata, dtype=dtype, like=like, unbuilt=unbuilt)
    configuration.keep_spelling(job, out, type(model.config))
    if not unbuilt and not any("mtp" in name for name, _ in model.named_parameters()):
        configuration.drop_prediction_layers(out)


def _unbuilt_tensors(job: Job, model: Any, sources: dict[str, Source]) -> dict[str, Source]:
    """The parts of the pretrained model that transformers skips, if they still suit `model` and can be read."""
    config = published.configuration(job)
    if not sources or type(model).__name__ not in (config.get("architectures") or [type(model).__name__]):
        return {}
    if vocabulary.new_tokens(model) or job.model.fresh:  # their shapes may be of the old model
        return {}
    folder = published.model_folder(job)
    where = {"key": "model.pretrained", "value": str(folder)}
    sources = dequantized.dequantized(sources, dequantized.settings_in(config), model.config.dtype, where)
    unbuilt = saving.unbuilt_tensors(model, sources)
    try:
        partial.complete(folder, [extent for source in unbuilt.values() for extent in weight_files.extents_in(source)])
    except UserError:  # a member of a pool has never needed them
        return {}
    return unbuilt


def _write_companions(draft: Draft, corpus: Corpus) -> None:
    export_files.write_files(draft.job, corpus, draft.model, draft.folder)
    configuration.drop_missing_code(draft.folder)
    configuration.drop_paths(draft.folder)
    for file in licences.licence_files(draft.job):
        shutil.copyfile(file, draft.folder / file.name)


def _with_card(draft: Draft, code: loading_code.LoadingCode | None) -> Draft:
    card = replace(draft.card, code=code)
    write_whole(draft.folder / export_files.CARD, card.text())
    return replace(draft, card=card)
