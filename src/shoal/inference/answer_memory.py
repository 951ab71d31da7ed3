"""Divides a GPU's memory among a model's weights, the key-value cache of its answers and the tensors of one pass.

The sizes are estimates from the model's configuration. `shoal.inference.local_model` recovers if they are too low.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import nn

from shoal.devices.hardware import GpuInfo, stores_attention_scores
from shoal.models import weight_files
from shoal.models.frozen.compact import HALVES, Matrix
from shoal.models.frozen.stored import tile_elements
from shoal.models.generation.decoding import TRAINING_BATCH, ModelInterface, cache_elements
from shoal.planners.memory.overhead import CONTEXT_BYTES, is_miniature

CACHE_SHARE = 0.6
PASS_SHARE = 0.25
"""Of the working memory, which is what the weights leave. The rest is for the allocator's fragmentation."""
USUAL_CONTEXT = 4096
USUAL_SHARE = 0.2
"""Weights fit if they leave room for an answer of that many tokens, or this share of the memory."""
BATCHES_SHARE = 0.5
"""The most that large batches take from streamed weights. Each pass loads these once, however many answers it has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Demand:
    """The bytes that a model takes on a GPU.

    Args:
        parameters: by name.
        fixed: buffers, upcast tiles of weights, and the driver's context.
        cached: per token of a context: its keys and values; 0 if unknown.
        attended: per token of a context: one layer's copies of them for all query heads.
        computed: per token of a pass: one layer's activations.
        scored: per pair of a computed token and a token of its context.
        answered: per answer: its logits, with the copies that sampling makes.
    """

    parameters: Mapping[str, int]
    fixed: float
    cached: float
    attended: float
    computed: float
    scored: float
    answered: float

    @property
    def weights(self) -> int:
        return sum(self.parameters.values())

    def working(self, tokens: int) -> float:
        """The working memory for one answer with this context; infinite if unknown."""
        return tokens * (self.cached + self.attended) / CACHE_SHARE if self.cached else math.inf


def demand_of(model: nn.Module, kind: str, dtype: torch.dtype) -> Demand:
    """The demand of `model` on a GPU of this `kind` that multiplies in `dtype`."""
    interface = ModelInterface(model)
    heads = interface.size("num_attention_heads")
    hidden = interface.size("hidden_size")
    queries = max(hidden, heads * interface.size("head_dim"))
    intermediate = interface.size("intermediate_size") or 4 * hidden
    vocabulary = interface.size("vocab_size")
    unused_logits = 0 if "logits_to_keep" in interface.arguments else vocabulary
    wide = max(4, dtype.itemsize)  # under autocast, only products are in 16 bits
    is_unfused = stores_attention_scores(kind)
    context = 0.0 if is_miniature(model) else CONTEXT_BYTES
    return Demand(
        parameters={name: weight_files.nbytes([parameter]) for name, parameter in model.named_parameters()},
        fixed=context + weight_files.nbytes(model.buffers()) + _tile_bytes(model, dtype),
        cached=cache_elements(model) * (dtype.itemsize if interface.takes_batches(in_float64=False) else wide),
        attended=queries * (2 * dtype.itemsize + (3 * wide if is_unfused else 0)),
        computed=wide * (8 * queries + 3 * intermediate + unused_logits),
        scored=wide * (2 + (3 * heads if is_unfused else 0)),
        answered=4 * wide * vocabulary,
    )


def _tile_bytes(model: nn.Module, dtype: torch.dtype) -> int:
    """A tile is upcast while the one before is still alive. Dequantising adds an index of two bytes per weight."""
    tile = tile_elements(torch.empty(0, device="meta"))
    sizes = [0]
    for matrix in model.modules():
        if not isinstance(matrix, Matrix):
            continue
        elements = matrix.shape.numel()
        if matrix.scale is not None:
            sizes.append(min(elements, 2 * tile) * dtype.itemsize + min(elements, tile) * 2)
        elif matrix.weight.dtype not in (HALVES if dtype == torch.float16 else (dtype,)):
            sizes.append(min(elements, 2 * tile) * dtype.itemsize)
    return max(sizes)


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """How a model answers on `gpu`.

    Args:
        streamed: the names of the parameters that stay in main memory, and pass through a window on the GPU.
        working_bytes: for the cache and the passes.
    """

    gpu: GpuInfo
    demand: Demand
    streamed: frozenset[str]
    working_bytes: float

    @property
    def streamed_bytes(self) -> int:
        return sum(self.demand.parameters[name] for name in self.streamed)

    @property
    def context(self) -> int | None:
        """The most tokens of one prompt with its answer; None if unknown."""
        return round(self.working_bytes / self.demand.working(1)) if self.demand.cached else None

    @property
    def batch_tokens(self) -> int | None:
        """The most tokens in the caches of several answers, which are copied whenever one joins or leaves."""
        demand = self.demand
        if not demand.cached:
            return None
        return int(CACHE_SHARE * self.working_bytes / (2 * demand.cached + demand.attended))

    @property
    def answers(self) -> int:
        """The most answers in a pass."""
        each = max(1.0, self.demand.answered + self.demand.computed)
        return max(1, min(TRAINING_BATCH, int(PASS_SHARE * self.working_bytes / each)))

    def pass_tokens(self, context: int) -> int:
        """The most tokens that one pass computes, if each sees up to `context` tokens."""
        each = max(1.0, self.demand.computed + context * self.demand.scored)
        return max(1, int(PASS_SHARE * self.working_bytes / each))

    def samples(self, length: int) -> int:
        """The most samples of this length in a pass that keeps no cache."""
        return max(1, int((1 + CACHE_SHARE / PASS_SHARE) * self.pass_tokens(length) / length))


def resident_layout(gpu: GpuInfo, demand: Demand, sequence: int) -> Layout | None:
    """The layout with all weights on `gpu`; None if they do not fit.

    Args:
        sequence: the tokens of a training sample.
    """
    working_bytes = gpu.memory_bytes - demand.fixed - demand.weights
    if working_bytes < _least_working_bytes(gpu, demand, sequence):
        return None
    return Layout(gpu=gpu, demand=demand, streamed=frozenset(), working_bytes=working_bytes)


def streaming_layout(gpu: GpuInfo, demand: Demand, sequence: int, *, batches_within: float = 0.0) -> Layout | None:
    """The layout that streams the fewest weights; None if even a window does not fit.

    Args:
        batches_within: bytes of main memory up to which more weights are streamed, to make room for large batches.
    """
    least = _least_working_bytes(gpu, demand, sequence)
    most = min(2 * demand.working(TRAINING_BATCH * sequence), BATCHES_SHARE * gpu.memory_bytes)
    layout = _leaving(gpu, demand, least)
    if layout is None:
        return None
    more = min(most - layout.working_bytes, batches_within - layout.streamed_bytes)
    return (_leaving(gpu, demand, layout.working_bytes + more) if more > 0 else None) or layout


def _least_working_bytes(gpu: GpuInfo, demand: Demand, sequence: int) -> float:
    usual = min(demand.working(USUAL_CONTEXT), USUAL_SHARE * gpu.memory_bytes)
    return max(usual, demand.working(sequence)) if demand.cached else usual


def _leaving(gpu: GpuInfo, demand: Demand, working_bytes: float) -> Layout | None:
    """Streams the largest parameters until `working_bytes` are free.

    The window holds two of them. So the embedding and the output head, which are many times as large as any other,
    stay on the GPU if they can.
    """
    sizes = demand.parameters
    by_size = sorted(sizes, key=sizes.__getitem__, reverse=True)
    for candidates in filter(None, (by_size[2:], by_size)):
        free = gpu.memory_bytes - demand.fixed - demand.weights - 2 * sizes[candidates[0]]
        for count, name in enumerate(candidates, 1):
            free += sizes[name]
            if free >= working_bytes:
                return Layout(gpu=gpu, demand=demand, streamed=frozenset(candidates[:count]), working_bytes=free)
    return None
