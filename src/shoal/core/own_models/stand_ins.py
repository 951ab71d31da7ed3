"""Stand-ins for a model and its batch, for a trial pass on the CPU that is cheap and the same on every machine.

A stand-in has the model's code and attributes, but made-up weights. Real ones may hide a fault: a layer that begins at
zero passes nothing on. Tensors of one shape share their memory, so it takes about as much as one block and the
embeddings.
"""

from __future__ import annotations

import hashlib
import math
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache

import torch
from torch import Tensor, nn

from shoal.core.assembly import LoadedJob
from shoal.core.graph.modules.recomputing import own_statistics
from shoal.core.loading import sample_batch
from shoal.core.plan import TensorSpec
from shoal.devices.torch_private import is_compiler_imported
from shoal.job import Job
from shoal.tensors.copies import deep_copy
from shoal.utils.randomness import own_randomness

TOKENS = 32
"""Texts are cut to this length."""
_PERIOD = 65_521
"""Of the made-up values. It is prime, so the rows of a matrix differ."""


def is_own(job: Job) -> bool:
    """Whether the user's code builds the model."""
    return not job.model.factory.startswith("shoal.models.")


def stand_in(model: nn.Module) -> nn.Module:
    """A copy of `model` on the CPU, with made-up values in its floating-point parameters and buffers."""
    shared = cache(_weights)
    replacements: dict[int, Tensor] = {}
    for name, parameter in model.named_parameters():
        if parameter.is_floating_point():
            values = shared(parameter.shape, parameter.dtype, name.endswith("bias"))
            replacements[id(parameter)] = nn.Parameter(values.data, parameter.requires_grad)
    for buffer in model.buffers():
        if buffer.is_floating_point() and buffer.layout == torch.strided:
            replacements[id(buffer)] = _scales(buffer.shape).to(buffer.dtype)
    return deep_copy(model, replacements)


@contextmanager
def trial(model: nn.Module, seed: int = 0) -> Generator[None]:
    """A silent and seeded context for passes of a stand-in for `model`, which a closure may still refer to."""
    with (
        warnings.catch_warnings(action="ignore"),
        own_randomness(seed),
        own_statistics(model),
        torch.compiler.set_stance("force_eager") if is_compiler_imported() else nullcontext(),  # a slow import
    ):
        yield


def batch_specs(loaded: LoadedJob, samples: int) -> list[tuple[TensorSpec, ...]]:
    """The shapes of a batch of the job's data, preceded by those with only `TOKENS` tokens if it is longer text."""
    batch = sample_batch(loaded, samples)
    full = tuple(TensorSpec(tuple(tensor.shape), str(tensor.dtype).removeprefix("torch.")) for tensor in batch)
    length = full[0].shape[-1]
    if loaded.corpus.vocab is None or length <= TOKENS:
        return [full]
    shapes = [(spec.shape[0], *(TOKENS if size == length else size for size in spec.shape[1:])) for spec in full]
    return [tuple(TensorSpec(shape, spec.dtype) for shape, spec in zip(shapes, full, strict=True)), full]


def made_up_batch(specs: Sequence[TensorSpec]) -> tuple[Tensor, ...]:
    """Numbers between 0 and 1. Integers are 0 or 1, which are valid as tokens, classes and masks."""
    return tuple(map(_input, specs))


def uniform(shape: Sequence[int], start: int = 0) -> Tensor:
    """Pseudo-random numbers between -1 and 1, which depend on no library's generator."""
    count = math.prod(shape)
    return _period().roll(-start).repeat(count // _PERIOD + 1)[:count].view(tuple(shape))


def _input(spec: TensorSpec) -> Tensor:
    dtype = getattr(torch, spec.dtype)
    values = uniform(spec.shape, start=_PERIOD // 2).abs()
    if dtype.is_floating_point or dtype.is_complex:
        return values.to(dtype)
    values.view(len(values), -1)[:, :1] = 1  # no sample is empty
    return values.round().to(dtype)


def _weights(shape: torch.Size, dtype: torch.dtype, is_bias: bool) -> Tensor:
    """Values with which a layer keeps the size of its activations."""
    if len(shape) > 1:
        return uniform(shape).mul_(math.sqrt(3 / max(1, math.prod(shape[1:])))).to(dtype)
    return (0.1 * uniform(shape) if is_bias else _scales(shape)).to(dtype)


def _scales(shape: torch.Size) -> Tensor:
    """Positive values, as a variance needs."""
    return uniform(shape).mul_(0.2).add_(0.75)


@cache
def _period() -> Tensor:
    raw = torch.frombuffer(bytearray(hashlib.shake_128(b"stand-in").digest(_PERIOD)), dtype=torch.uint8)
    return (raw.float() - 127.5) / 128
