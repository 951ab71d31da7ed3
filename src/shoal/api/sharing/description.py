"""Describes a script by its effective values, as `shoal.shared_scripts.terms` compares them.

Devices, micro-batches, precisions, versions and folders are left out, since members may differ in them.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, get_worker_info

from shoal.api.sharing.isolation import preserved
from shoal.api.sharing.rows import Rows
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import UserError
from shoal.shared_scripts.terms import BASE_MODEL, DATA_NUMBERS, DIGEST, Terms
from shoal.utils.randomness import own_randomness

ADAPTER_SETTINGS = {
    "r": "LoRA's rank",
    "lora_alpha": "LoRA's alpha",
    "use_rslora": "use_rslora",
    "use_dora": "use_dora",
    "lora_dropout": "lora_dropout",
    "rank_pattern": "rank_pattern",
    "alpha_pattern": "alpha_pattern",
}
OPTIMIZER_SETTINGS = ("betas", "momentum", "eps", "weight_decay")
"""They are compared for each parameter group, and an optimizer's other settings by their defaults."""
OPTIMIZER_KERNELS = ("foreach", "fused", "capturable", "differentiable")
COMPARED_TENSORS = 32
COMPARED_WEIGHTS = 8
COMPARED_ROWS = 20_000
COMPARED_MEDIA = 32
"""The most rows that are compared, at equal distances. `COMPARED_MEDIA` applies if each has an image or a sound to
decode."""
SAMPLED_ROWS = (8, 64, 512, 4096)
READING_S = 3.0
"""Ever larger samples of the rows are compared, as far as each member can read them in this time."""
COLLATED_ROWS = 4
NUMBER_ROWS = 16
NUMBERS_PER_ROW = 32

NumpyValue = np.ndarray | np.generic


def plain(value: Any) -> Any:
    """`value` as JSON, which is equal on all machines. Functions and other objects give their names."""
    if isinstance(value, Enum):
        return plain(value.value)
    if isinstance(value, Mapping):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(plain, value), key=repr)
    if isinstance(value, list | tuple):
        return [*map(plain, value)]
    if isinstance(value, float) and not math.isfinite(value):
        return repr(value)
    if value is None or isinstance(value, str | int | float):
        return value
    return getattr(value, "__name__", type(value).__name__)


def model_terms(model: nn.Module, weights: TrainableWeights) -> Terms:
    """The terms that describe the model: its adapter, its base and its trained parameters. Raises `UserError` if the
    model cannot be shared."""
    _check_model(weights)
    terms: dict[str, Any] = {}
    for config in getattr(model, "peft_config", {}).values():
        terms |= {name: plain(getattr(config, key, None)) for key, name in ADAPTER_SETTINGS.items()}
    name = getattr(getattr(model, "config", None), "name_or_path", "") or type(model).__name__
    terms[BASE_MODEL] = [str(name), *_frozen_sample(model)]
    terms["a trained parameter"] = [f"{name} {[*parameter.shape]}" for name, parameter in weights.named.items()]
    return terms


def _check_model(weights: TrainableWeights) -> None:
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        hint = "start one process for each GPU, and give all but the first the invitation"
        raise UserError("a script under DDP, FSDP or DeepSpeed cannot be shared", hint=hint)
    if not weights.size:
        raise UserError("the model has no trainable parameter", hint="share it after adding its adapter")


def _frozen_sample(model: nn.Module) -> Iterator[float]:
    """The first weights of some frozen matrices. Quantised matrices give their codes."""
    frozen = [each for each in model.parameters() if not each.requires_grad and each.ndim > 1 and not each.is_meta]
    for index in _evenly_spaced(len(frozen), COMPARED_TENSORS):
        yield from frozen[index].detach().reshape(-1)[:COMPARED_WEIGHTS].float().tolist()


def optimizer_terms(optimizer: torch.optim.Optimizer) -> Terms:
    terms: dict[str, Any] = {"the optimizer": type(optimizer).__name__}
    for number, group in enumerate(optimizer.param_groups):
        place = f" of parameter group {number}" if number else ""
        terms[f"the learning rate{place}"] = float(group.get("initial_lr", group.get("lr")) or 0.0)
        terms |= {f"{key}{place}": np.asarray(group[key]).tolist() for key in OPTIMIZER_SETTINGS if key in group}
    terms["the number of parameter groups"] = len(optimizer.param_groups)
    others = sorted(optimizer.defaults.keys() - {"lr", *OPTIMIZER_SETTINGS, *OPTIMIZER_KERNELS})
    return terms | {f"the optimizer's {key}": plain(optimizer.defaults[key]) for key in others}


def data_terms(rows: Rows) -> Terms:
    """The terms that describe the data. A data set that only the loader's workers can read is described in one."""
    loader = rows.loader
    try:
        with preserved(loader):
            return _data_terms(loader.dataset, loader.collate_fn)
    except Exception:
        if not loader.num_workers:
            raise
    (terms,) = DataLoader(
        loader.dataset,
        batch_sampler=[[0]],
        collate_fn=partial(_data_terms_in_worker, loader.collate_fn),
        num_workers=1,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),
    )
    return terms


def _data_terms_in_worker(collate: Callable[[Any], Any], _: object) -> Terms:
    worker = get_worker_info()
    assert worker is not None
    return _data_terms(worker.dataset, collate)


def _data_terms(dataset: Any, collate: Callable[[Any], Any]) -> Terms:
    """Digests of sampled rows, and of the collator's output, which covers what it adds, such as masks and templates."""
    count = len(dataset)
    several = getattr(dataset, "__getitems__", None) or (lambda rows: [dataset[row] for row in rows])
    with own_randomness():
        collated = _digest(collate(several([row])) for row in _evenly_spaced(count, COLLATED_ROWS))
    return {
        "the number of rows": count,
        **_row_digests(dataset),
        f"{DIGEST} the collator's output": collated,
        DATA_NUMBERS: _repeatable_numbers(dataset),
    }


def _row_digests(dataset: Any) -> Terms:
    """The digests of those samples that can be read in `READING_S`, from the largest on; at least one."""
    with own_randomness():
        has_media = any(hasattr(leaf, "tobytes") and not isinstance(leaf, NumpyValue) for leaf in _leaves(dataset[0]))
    most = min(len(dataset), COMPARED_MEDIA if has_media else COMPARED_ROWS)
    sizes = {f"{DIGEST} {size:,} rows": size for size in SAMPLED_ROWS if size < most} | {f"{DIGEST} the rows": most}
    deadline = time.perf_counter() + READING_S
    row_s = 0.0
    digests: dict[str, str] = {}
    for name, size in sizes.items():
        sample = _evenly_spaced(len(dataset), size)
        began = time.perf_counter()
        if digests and began + len(sample) * row_s > deadline:
            break
        with own_randomness():
            digests = {name: _digest(dataset[row] for row in sample), **digests}
        row_s = (time.perf_counter() - began) / len(sample)
    return digests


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
