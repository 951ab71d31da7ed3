"""Compares an export's keys, tensors and configuration with the trained model's, one tensor at a time."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.core import assembly, loading
from shoal.core.tasks import load_task
from shoal.export import configuration, export_files
from shoal.export.writing import Draft, plain_tensors, saved_part
from shoal.models import hugging_face, weight_files
from shoal.tensors import placeholders

_ROUNDING = {"rtol": 2**-7, "atol": 2**-24}
"""Twice the relative error of bfloat16, and the smallest step of float16."""
_REWRITTEN = (
    *("_name_or_path", "transformers_version", "architectures", "dtype", "bos_token_id", "eos_token_id"),
    *configuration.CODE_KEYS,
)
"""The keys of a configuration that an export may change."""


class Mismatch(Exception):
    """The export is not the trained model; the message says where they differ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """What the check of an export has found.

    Args:
        trained_loss, exported_loss: on so many of the run's `samples`; None if they were not compared.
        obstacle: why they were not.
        fault: how the export differs from the trained model, other than by rounding.
        rounding: what rounding has done, if it has undone much of the training.
    """

    trained_loss: float | None = None
    exported_loss: float | None = None
    samples: int = 0
    obstacle: str = ""
    fault: str = ""
    rounding: str = ""

    @property
    def passed(self) -> bool:
        return not (self.fault or self.rounding)


def compare_keys(draft: Draft) -> None:
    """Check that the libraries find every tensor of a whole model in its export, with its shape, and no other.

    Raises:
        Mismatch, UserError: they do not.
    """
    model = saved_part(draft.model)
    _compare_names(_tensors(hugging_face.reloaded(type(model), draft.folder)), _tensors(model))


def compare_tensors(draft: Draft) -> float:
    """Compare everything that was written, and return the share of the update that rounding has removed.

    Raises:
        Mismatch, UserError: they differ by more than rounding.
    """
    if draft.card.is_plain:
        _compare(weight_files.index(draft.folder / export_files.FILE), plain_tensors(draft.model))
        return 0.0
    if draft.card.is_adapter:
        _compare_adapters(draft)
        return 0.0
    model = saved_part(draft.model)
    reloaded = hugging_face.reloaded(type(model), draft.folder)
    _compare_settings(_settings(reloaded.config), _settings(model.config))
    return _compare(_tensors(reloaded), _tensors(model), _initial_tensors(draft))


def _compare_adapters(draft: Draft) -> None:
    """The adapter is loaded as for further training, which reads no weights of the base model."""
    import peft

    job = draft.job.with_values({"model.adapt.initial": str(draft.folder.absolute())})
    models = [loading.unloaded(job, weights=False, corpus=loading.outline(job)).model, draft.model]
    _compare(*(peft.get_peft_model_state_dict(model, save_embedding_layers=False) for model in models))
    exported, trained = map(_scales, models)
    _compare_settings(exported, trained)


def _scales(model: Any) -> dict[str, Any]:
    return {path: module.scaling for path, module in model.named_modules() if hasattr(module, "lora_A")}


def _initial_tensors(draft: Draft) -> dict[str, Tensor]:
    """The pretrained weights from which a rounded export has moved, if this machine has them."""
    job = draft.job
    if not (draft.is_rounded and assembly.has_placeholders(job) and assembly.has_weights(job)):
        return {}
    model, _ = assembly.base(load_task(job), loading.outline(job), keep=False)
    return {name: tensor for name, tensor in model.named_parameters() if placeholders.is_placeholder(tensor)}


def _tensors(model: Any) -> dict[str, Tensor]:
    return model.state_dict(keep_vars=True)


def _compare_names(exported: Mapping[str, Any], trained: Mapping[str, Tensor]) -> None:
    if odd := sorted(exported.keys() ^ trained.keys()):
        raise Mismatch(f"only one of them has {odd[0]}")
    for name, tensor in trained.items():
        if exported[name].shape != tensor.shape:
            raise Mismatch(f"{name} has the shape {tuple(exported[name].shape)}, not {tuple(tensor.shape)}")


def _compare(
    exported: Mapping[str, Any], trained: Mapping[str, Tensor], initial: Mapping[str, Tensor] | None = None
) -> float:
    """The share of the update since `initial` that `exported` lacks, when its own update is projected on that one."""
    _compare_names(exported, trained)
    lost = 0.0
    whole = 0.0
    for name, tensor in trained.items():
        sources = [exported[name], tensor]
        if initial and name in initial and initial[name].shape == tensor.shape:
            sources.append(initial[name])
        for got, wanted, *before in zip(*map(_slices, sources), strict=True):
            if not torch.allclose(got.to(wanted.dtype), wanted, equal_nan=True, **_ROUNDING):
                raise Mismatch(f"{name} has other values")
            if before:
                update = wanted - before[0]
                lost += float(update @ (wanted - got))
                whole += float(update @ update)
    return lost / whole if whole else 0.0


def _slices(source: weight_files.Source) -> Iterator[Tensor]:
    values = placeholders.values(source) if isinstance(source, Tensor) else weight_files.read(source)
    yield from values.flatten().split(weight_files.SLICE)


def _settings(config: Any) -> dict[str, Any]:
    return json.loads(config.to_json_string(use_diff=False))


def _compare_settings(exported: Mapping[str, Any], trained: Mapping[str, Any], table: str = "") -> None:
    """The export may have further keys, such as the defaults that the library fills in."""
    for key, value in trained.items():
        if key in _REWRITTEN or configuration.PREDICTION_LAYERS.fullmatch(key):
            continue
        own = exported.get(key)
        if isinstance(value, dict) and isinstance(own, dict):
            _compare_settings(own, value, f"{table}{key}.")
        elif own != value:
            raise Mismatch(f"it has {table}{key} = {own!r:.80}, not {value!r:.80}")
