"""Measure the cost of every node of a captured pass, by running it on fake tensors.

FLOPs follow torch's formulas. The backward pass costs as much as the forward pass for each operand that needs a
gradient. Tensors that autograd saves are counted once per storage, at the operator that first saves it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, fx, nn

from shoal.core.graph.counting import FlopCount, tensors_in
from shoal.core.graph.operators.opaque import Opaque
from shoal.core.graph.operators.trace import ATTENTION, PerSample, Size, Trace, base_name, written_by
from shoal.devices.torch_private import new_fake_mode, storage_id

SAMPLES = 4
LINEAR = "linear"
ATTENTION_BACKWARD = 2.5
"""Attention is recomputed in the backward pass: five products instead of two."""


@dataclass(slots=True, kw_only=True)
class Cost:
    """The cost of one node, per sample. `elements` is the size of its output: (per sample, fixed)."""

    flops: float = 0.0
    touched_bytes: float = 0.0
    saved_bytes: float = 0.0
    saved_fixed_bytes: float = 0.0
    saved_at: str = ""
    passing_bytes: float = 0.0
    deferred_bytes: float = 0.0
    gradient: bool = False
    elements: tuple[float, float] = (0.0, 0.0)
    dtype: str = ""
    shape: tuple[Size, ...] = ()


def measure(
    traced: Trace, model: nn.Module, *, autocast: bool = False, batch: Sequence[Tensor] | None = None
) -> dict[str, Cost]:
    """The cost of every node of `traced`, in bfloat16 where `autocast` would use it.

    Args:
        batch: run on these real samples, repeated as needed, instead of on fake tensors.
    """
    small, large = (_Pass(traced, model, n, autocast, batch) for n in (SAMPLES, 2 * SAMPLES))
    small.go()
    large.go()
    costs = {}
    for name, cost in small.costs.items():
        other = large.costs[name]
        slope = (other.elements[0] - cost.elements[0]) / SAMPLES
        costs[name] = replace(
            cost,
            flops=cost.flops / SAMPLES,
            touched_bytes=cost.touched_bytes / SAMPLES,
            saved_bytes=(other.saved_bytes - cost.saved_bytes) / SAMPLES,
            saved_fixed_bytes=max(0.0, 2.0 * cost.saved_bytes - other.saved_bytes),
            passing_bytes=(other.passing_bytes - cost.passing_bytes) / SAMPLES,
            deferred_bytes=(other.deferred_bytes - cost.deferred_bytes) / SAMPLES,
            elements=(slope, cost.elements[0] - slope * SAMPLES),
            shape=tuple(map(_size, cost.shape, other.shape, strict=False)),
        )
    return costs


def _size(small: Size, large: Size) -> Size:
    if small == large or isinstance(small, PerSample) or isinstance(large, PerSample):
        return small
    slope = (large - small) // SAMPLES
    return PerSample(slope, small - slope * SAMPLES)


class _Pass(fx.Interpreter):
    """Counts the costs of one training pass over `samples` samples, on fake tensors unless there is a batch."""

    def __init__(
        self, traced: Trace, model: nn.Module, samples: int, autocast: bool, batch: Sequence[Tensor] | None
    ) -> None:
        super().__init__(traced.root)
        self._nodes = list(traced.root.graph.nodes)
        self._trace = traced
        self._model = model
        self._samples = samples
        self._autocast = autocast
        self._batch = batch
        self._fake = new_fake_mode() if batch is None else nullcontext()
        self._current = ""
        self._lasting: set[Any] = set()  # storages of parameters and of the batch, which exist anyway
        self._saved: dict[Any, str] = {}  # storage → the node that saved it first
        self._results: dict[str, Tensor] = {}  # kept alive, so that no storage's address is reused
        self.costs: dict[str, Cost] = {}

    def go(self) -> None:
        inputs = [self._input(node) for node in self._nodes if node.op == "placeholder"]
        self._lasting = {_memory(t) for t in inputs if isinstance(t, Tensor)}
        hooks = torch.autograd.graph.saved_tensors_hooks(self._pack, _unpack)
        precision = torch.autocast("cpu", torch.bfloat16, enabled=self._autocast)
        with self._fake, hooks, precision, torch.enable_grad():
            self.run(*inputs, enable_io_processing=False)
        for name, output in self._results.items():
            self.costs[name].saved_at = self._saved.get(_memory(output), "")

    def _input(self, node: fx.Node) -> Tensor:
        t = self._trace
        name = node.name
        if name in t.batch:
            if self._batch is None:
                value = node.meta["val"]
                return self._empty((self._samples, *value.shape[1:]), value.dtype)
            rows = self._batch[t.batch[name]]
            return rows[torch.arange(self._samples) % len(rows)]
        if name in t.parameters:
            tensor: Tensor = self._model.get_parameter(t.parameters[name])
        else:
            tensor = t.constants[name] if name in t.constants else self._model.get_buffer(t.buffers[name])
        if self._batch is None:
            return self._empty(tensor.shape, tensor.dtype).requires_grad_(tensor.requires_grad)
        return tensor.clone() if name in t.buffers else tensor

    def _empty(self, shape: Any, dtype: torch.dtype) -> Tensor:
        with self._fake:
            return torch.empty(tuple(int(size) for size in shape), dtype=dtype)

    def run_node(self, n: fx.Node) -> Any:
        if n.op != "call_function" or n.name not in self._trace.nodes:
            return super().run_node(n)
        self._current = n.name
        cost = self.costs.setdefault(n.name, Cost())
        with FlopCount() as counter:
            out = super().run_node(n)
        cost.flops = counter.flops
        outputs = list(tensors_in(out))
        if outputs:
            inputs = [t for a in n.all_input_nodes for t in tensors_in(self.env.get(a))]
            known = {_memory(t) for t in inputs}
            new = [t for t in outputs if _memory(t) not in known]
            moved = [*new, *(inputs if new or written_by(n) else ())]
            cost.touched_bytes = _bytes(moved)
            differentiated = [t for t in inputs if t.requires_grad and _memory(t) not in self._lasting]
            cost.passing_bytes = _bytes(new) + _bytes(differentiated) if new else 0.0
            cost.deferred_bytes = self._deferred(n, outputs[0])
            if isinstance(n.target, Opaque):
                cost.touched_bytes = counter.touched_bytes
                cost.passing_bytes = counter.most_bytes
            cost.gradient = any(t.requires_grad for t in outputs)
            cost.elements = (float(outputs[0].numel()), 0.0)
            cost.dtype = str(outputs[0].dtype).removeprefix("torch.")
            cost.shape = tuple(outputs[0].shape)
            self._results[n.name] = outputs[0]
        return out

    def _deferred(self, n: fx.Node, output: Tensor) -> float:
        """Bytes that a linear layer keeps for a deferred weight gradient: its input and its output gradient."""
        if base_name(n) != LINEAR:
            return 0.0
        x, weight = (self.env[a] for a in n.args[:2])  # type: ignore[index]
        return _bytes([x, output]) if weight.requires_grad else 0.0

    def _pack(self, tensor: Tensor) -> Tensor:
        memory = _memory(tensor)
        if memory not in self._lasting and memory not in self._saved and self._current:
            self._saved[memory] = self._current
            self.costs[self._current].saved_bytes += float(tensor.untyped_storage().nbytes())
        return tensor


def _bytes(tensors: Iterable[Tensor]) -> float:
    return float(sum(t.numel() * t.element_size() for t in tensors))


def _unpack(tensor: Tensor) -> Tensor:
    return tensor


def _memory(tensor: Tensor) -> Any:
    return storage_id(tensor.untyped_storage())


def backward_share(node: fx.Node, *, gradients: int) -> float:
    """FLOPs of a backward pass for each FLOP of the forward pass, if `gradients` operands need one."""
    return ATTENTION_BACKWARD if base_name(node) == ATTENTION else float(gradients)
