"""Describes a script by its effective values, as `shoal.runtime.scripts.terms` compares them.

Devices, micro-batches, precisions, versions and folders are left out, since members may differ in them.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal.api.sharing.rows import Rows, own_randomness
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import UserError
from shoal.runtime.scripts.terms import BASE_MODEL, DATA_NUMBERS, Terms
from shoal.utils.torch_private import BatchNormBase

ADAPTER_SETTINGS = {
    "r": "LoRA's rank",
    "lora_alpha": "LoRA's alpha",
    "use_rslora": "use_rslora",
    "use_dora": "use_dora",
}
OPTIMIZER_SETTINGS = ("betas", "momentum", "eps", "weight_decay")
COMPARED_TENSORS = 32
COMPARED_WEIGHTS = 8
COMPARED_ROWS = 20_000
COMPARED_MEDIA = 32
"""The most rows that are compared, at equal distances. `COMPARED_MEDIA` applies if each has an image or a sound to
decode."""
COLLATED_ROWS = 4
NUMBER_ROWS = 16
NUMBERS_PER_ROW = 32

NumpyValue = np.ndarray | np.generic


def model_terms(model: nn.Module, weights: TrainableWeights) -> Terms:
    """The terms that describe the model: its adapter, its base and its trained parameters. Raises `UserError` if the
    model cannot be shared."""
    _check_model(model, weights)
    terms: dict[str, Any] = {}
    for config in getattr(model, "peft_config", {}).values():
        terms |= {name: getattr(config, key, None) for key, name in ADAPTER_SETTINGS.items()}
    name = getattr(getattr(model, "config", None), "name_or_path", "") or type(model).__name__
    terms[BASE_MODEL] = [str(name), *_frozen_sample(model)]
    terms["a trained parameter"] = [f"{name} {[*parameter.shape]}" for name, parameter in weights.named.items()]
    return terms


def _check_model(model: nn.Module, weights: TrainableWeights) -> None:
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        hint = "start one process for each GPU, and give all but the first the invitation"
        raise UserError("a script under DDP, FSDP or DeepSpeed cannot be shared", hint=hint)
    if not weights.size:
        raise UserError("the model has no trainable parameter", hint="share it after adding its adapter")
    for name, module in model.named_modules():
        if isinstance(module, BatchNormBase) and module.track_running_stats:
            problem = f"{name} is a {type(module).__name__}, whose running statistics cannot be shared"
            raise UserError(problem, hint="use shoal.DecentralizedDataParallel, or a job")


def _frozen_sample(model: nn.Module) -> Iterator[float]:
    """The first weights of some frozen matrices. Quantised matrices give their codes."""
    frozen = [each for each in model.parameters() if not each.requires_grad and each.ndim > 1 and not each.is_meta]
    for index in _evenly_spaced(len(frozen), COMPARED_TENSORS):
        yield from frozen[index].detach().reshape(-1)[:COMPARED_WEIGHTS].float().tolist()


def optimizer_terms(optimizer: torch.optim.Optimizer) -> Terms:
    terms: dict[str, Any] = {"the optimizer": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        place = f" of parameter group {number}" if number else ""
        terms[f"the learning rate{place}"] = float(group.get("initial_lr", group["lr"]))
        terms |= {f"{key}{place}": np.asarray(group[key]).tolist() for key in OPTIMIZER_SETTINGS if key in group}
    return terms


def data_terms(rows: Rows) -> Terms:
    """The terms that describe the data: digests of sampled rows, and of the collator's output, which covers what it
    adds, such as masks and templates."""
    dataset: Any = rows.dataset
    count = len(dataset)
    with own_randomness():
        has_media = any(hasattr(leaf, "tobytes") and not isinstance(leaf, NumpyValue) for leaf in _leaves(dataset[0]))
        compared = _evenly_spaced(count, COMPARED_MEDIA if has_media else COMPARED_ROWS)
        return {
            "the number of rows": count,
            "the digest of the rows": _digest(dataset[row] for row in compared),
            "the digest of the collator's output": _digest(
                rows.collated([row]) for row in _evenly_spaced(count, COLLATED_ROWS)
            ),
            DATA_NUMBERS: _repeatable_numbers(dataset),
        }


def _repeatable_numbers(dataset: Any) -> list[float]:
    """A sample of the data set's floating-point numbers. It is empty if two readings differ, as when the data set draws
    them with its own generator."""
    readings: list[list[float]] = []
    for _ in range(2):
        with own_randomness():
            readings.append(
                [each for row in _evenly_spaced(len(dataset), NUMBER_ROWS) for each in _numbers(dataset[row])]
            )
    return readings[0] if readings[0] == readings[1] else []


def _numbers(row: Any) -> list[float]:
    numbers: list[float] = []
    for leaf in filter(_is_floating_point, _leaves(row)):
        values = (leaf.to_dense() if isinstance(leaf, Tensor) else np.asarray(leaf)).reshape(-1)
        numbers += values[:: _evenly_spaced(len(values), NUMBERS_PER_ROW).step].tolist()
    sample = numbers[:: _evenly_spaced(len(numbers), NUMBERS_PER_ROW).step]
    return [number if math.isfinite(number) else 0.0 for number in sample]


def _is_floating_point(leaf: Any) -> bool:
    if isinstance(leaf, Tensor):
        return leaf.is_floating_point()
    return isinstance(leaf, float | NumpyValue) and np.asarray(leaf).dtype.kind == "f"


def _evenly_spaced(count: int, most: int) -> range:
    return range(0, count, max(1, -(-count // most)))


def _digest(items: Iterator[Any]) -> str:
    """A digest of the texts, integers and images in `items`. Only the shapes of floating-point values count, since
    their rounding may differ."""
    digest = hashlib.sha256()
    for leaf in (leaf for item in items for leaf in _leaves(item)):
        if isinstance(leaf, Tensor | NumpyValue):
            values = [*leaf.shape] if _is_floating_point(leaf) else leaf.tolist()
            digest.update(repr(values).encode(errors="replace"))
        elif hasattr(leaf, "tobytes"):
            digest.update(leaf.tobytes())
        elif isinstance(leaf, str | bytes | int | list):
            digest.update(repr(leaf).encode(errors="replace"))
    return digest.hexdigest()[:12]


def _leaves(item: Any) -> Iterator[Any]:
    """The values in the nested mappings and sequences of `item`. A list of integers is one leaf."""
    if isinstance(item, Mapping):
        for key in sorted(item):
            yield from _leaves(item[key])
    elif isinstance(item, Sequence) and not isinstance(item, str | bytes) and not (item and isinstance(item[0], int)):
        for part in item:
            yield from _leaves(part)
    else:
        yield item
