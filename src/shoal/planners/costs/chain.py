"""Prefix sums of layer costs, and the tensors that cross layer boundaries."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np

from shoal.core.graph import Op, OpGraph
from shoal.core.graph.opgraph import ITEM_BYTES, Cost, Passes
from shoal.core.plan import Work
from shoal.planners._protocol import Problem
from shoal.planners.memory.stage_memory import StageBytes

FLOATS = frozenset({"float64", "float32", "float16", "bfloat16"})

_PASSES, _SUMMED = (tuple(each.name for each in fields(kind)) for kind in (Passes, Cost))

Take = Callable[[np.ndarray], Any]
"""Reduces prefix sums: to the total of some layers (`Chain.over`), or to the totals of all layer ranges (`runs`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CrossingTensor:
    """A tensor of ``per_sample × samples + fixed`` bytes that is read outside the layer that produces it.

    Args:
        maker: the producing layer.
        readers: the other layers that read it, ascending.
        saved_at: the layer whose saved bytes include it, if autograd saves it.
        coded: a link's codec may compress it; true for floating-point activations.
    """

    value: str
    maker: int
    readers: tuple[int, ...]
    per_sample: float
    fixed: float
    gradient: bool
    per_step: bool
    coded: bool
    saved_at: int | None

    def nbytes(self, samples: float) -> float:
        return self.per_sample * samples + self.fixed


class _Activations:
    """Bytes that each layer keeps (`saved` per sample, `fixed`) and needs to run (`peak` per sample, `largest`).

    Args:
        checkpointed: layers that keep only their inputs, and have their activations only while they run.
    """

    def __init__(self, graph: OpGraph, checkpointed: Collection[str] = ()) -> None:
        rows = []
        for layer in graph.layers:
            if layer.name in checkpointed:
                values = [graph.by_name[name].value for name in graph.incoming(layer.ops)]
                inputs = sum(value.per_sample * ITEM_BYTES.get(value.dtype, 4) for value in values)
                rows.append((inputs, 0.0, inputs + layer.peak_bytes, layer.largest_bytes + layer.saved_fixed_bytes))
            else:
                rows.append((layer.saved_bytes, layer.saved_fixed_bytes, layer.peak_bytes, layer.largest_bytes))
        self.saved, self.fixed, self.peak, self.largest = np.array(rows, dtype=float).T
        self.saved_sums, self.fixed_sums = running(self.saved), running(self.fixed)


class Chain:
    """Prefix sums over the problem's layers: ``flops[j] - flops[i]`` is the total of layers [i, j).

    Attributes:
        sums: field of `shoal.core.graph.opgraph.Cost` → its L + 1 prefix sums.
        flops, trainable: prefix sums of the FLOPs of both passes, and of trainable elements.
        trained_bytes: bytes of each layer's trainable parameters (not a prefix sum).
        other_bytes: prefix sums of the bytes of frozen parameters and buffers.
        travellers: tensors that cross layer boundaries, in graph order.
        plain, checkpointed: activation sizes without and with per-block checkpointing (None if unavailable).
    """

    def __init__(self, problem: Problem) -> None:
        self.problem, self.graph = problem, problem.graph
        graph, layers = self.graph, self.graph.layers
        self._slowed: dict[str, np.ndarray] = {}
        self._timed: dict[str, dict[str, np.ndarray] | None] = {}
        self.count = len(layers)
        self.sums = {name: running([getattr(layer, name) for layer in layers]) for name in _SUMMED}
        self.flops = self.sums["forward_flops"] + self.sums["backward_flops"]
        self.trainable = self.sums["trainable_numel"]
        trained = [sum(trainable_bytes(graph.by_name[op]) for op in layer.ops) for layer in layers]
        self.trained_bytes = tuple(trained)
        held = [layer.parameter_bytes + layer.buffer_bytes for layer in layers]
        self.other_bytes = running([all_of_it - own for all_of_it, own in zip(held, trained, strict=True)])
        self.travellers = _travellers(graph)
        self.plain = _Activations(graph)
        self.checkpointed = None if problem.blocks is None else _Activations(graph, problem.blocks)
        self._in_blocks = np.array([problem.blocks is None or layer.name in problem.blocks for layer in layers])
        self._again: dict[str, tuple[np.ndarray, np.ndarray]] = {}

    def total(self, sums: np.ndarray, layers: Sequence[int]) -> float:
        """The sum over `layers`, which need not be contiguous."""
        first, last = layers[0], layers[-1] + 1
        if last - first == len(layers):
            return float(sums[last] - sums[first])
        return float(sum(sums[k + 1] - sums[k] for k in layers))

    def over(self, layers: Sequence[int]) -> Take:
        return lambda sums: self.total(sums, layers)

    def work(self, take: Take, device: str) -> Work:
        """Compute and state of the selected layers, at the measured efficiency of `device`.

        With `runs`, every field is a matrix over all layer ranges.
        """
        return Work(
            **{name: take(self.sums[name]) for name in _PASSES},
            state_bytes=self._state(take),
            efficiency=self._efficiency(take, device),
            timed=self._took(take, device),
            recomputed=self._recomputed(take, device),
        )

    def _recomputed(self, take: Take, device: str) -> Any:
        """The fraction of the selected layers' forward pass that checkpointing repeats."""
        if self.problem.blocks is None:
            return 1.0
        if device not in self._again:
            forward = (self._timed[device] or self.sums)["forward_flops"]
            self._again[device] = running(np.diff(forward) * self._in_blocks), forward
        again, forward = map(take, self._again[device])
        return np.divide(again, forward, out=np.zeros_like(forward), where=np.greater(forward, 0.0))[()]

    def _took(self, take: Take, device: str) -> Passes | None:
        """Measured times of the selected layers as equivalent FLOPs on `device`; None if they were not timed."""
        if device not in self._timed:
            self._timed[device] = self._as_flops(device)
        sums = self._timed[device]
        return None if sums is None else Passes(**{name: take(each) for name, each in sums.items()})

    def _as_flops(self, device: str) -> dict[str, np.ndarray] | None:
        known, layers = self.problem.durations, self.graph.layers
        if (layers[0].name, device) not in known:
            return None
        took, speed = [known[layer.name, device] for layer in layers], self.problem.cluster.device(device).flops
        back = [each.backward_s * speed for each in took]
        parts = [layer.weight_flops / (layer.backward_flops or 1.0) for layer in layers]
        return {
            "forward_flops": running([each.forward_s * speed for each in took]),
            "backward_flops": running(back),
            "weight_flops": running([flops * part for flops, part in zip(back, parts, strict=True)]),
        }

    def _efficiency(self, take: Take, device: str) -> Any:
        """The fraction of the device's speed that the selected layers attain."""
        known, timed = self.problem.efficiency, self._took(take, device)
        if timed is not None:
            flops, slowed = take(self.flops), timed.forward_flops + timed.backward_flops
            return np.divide(flops, slowed, out=np.ones_like(slowed), where=np.greater(slowed, 0.0))[()]
        if not known:
            return 1.0
        if device not in self._slowed:
            slowed = [layer.flops / known.get((layer.name, device), 1.0) for layer in self.graph.layers]
            self._slowed[device] = running(slowed)
        flops, slowed = take(self.flops), take(self._slowed[device])
        return np.divide(flops, slowed, out=np.ones_like(slowed), where=np.greater(slowed, 0.0))[()]

    def _state(self, take: Take) -> Any:
        return take(self.trainable) * self.problem.state_bytes_per_element + take(self.other_bytes)

    def kept(self, layers: Sequence[int]) -> StageBytes[float]:
        """The memory of a stage of these layers."""
        take, at = self.over(layers), list(layers)

        def of(held: _Activations) -> StageBytes[float]:
            peak = float(np.max(running(held.saved[at])[:-1] + held.peak[at]))
            return self._kept(take, held, float(held.largest[at].max()), peak)

        return replace(of(self.plain), by_block=self.checkpointed and of(self.checkpointed))

    def kept_by_runs(self) -> StageBytes[np.ndarray]:
        """The memory of every layer range: row i, column j is layers [i, j)."""

        def of(held: _Activations) -> StageBytes[np.ndarray]:
            saved = held.saved_sums
            return self._kept(runs, held, _largest(held.largest), _largest(saved[:-1] + held.peak) - saved[:, None])

        return replace(of(self.plain), by_block=self.checkpointed and of(self.checkpointed))

    def _kept[Bytes: (float, np.ndarray)](
        self, take: Take, held: _Activations, largest: Bytes, peak: Bytes
    ) -> StageBytes[Bytes]:
        sums = (held.saved_sums, held.fixed_sums, self.sums["deferred_bytes"])
        saved, fixed, deferred, peak = map(self.padded, (*map(take, sums), peak))
        if cache_bytes := self.problem.overhead.cache_bytes:  # adapters are spread over the blocks as the cache is
            largest = largest + cache_bytes * take(self.trainable) / self.trainable[-1]
        return StageBytes(self._state(take), largest, saved, fixed, deferred, peak, self.problem.overhead.loading_bytes)

    def padded(self, activations: Any) -> Any:
        """Bytes of activations with the allocator's slack."""
        return activations * (1.0 + self.problem.overhead.slack)

    def handed(self, samples: float) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """`inputs`, `borders` and `copies` (see `shoal.planners.costs.traffic.Traffic`) of every layer range [i, j)."""
        first, end = np.arange(self.count + 1)[:, None], np.arange(self.count + 1)[None, :]
        inputs, borders, copies = (np.zeros((self.count + 1, self.count + 1)) for _ in range(3))
        for value in self.travellers:
            makes = (first <= value.maker) & (value.maker < end)
            reads = ~makes & np.any([(first <= reader) & (reader < end) for reader in value.readers], axis=0)
            if value.per_step:
                overhead = self.problem.overhead
                copies += reads * value.fixed * (overhead.borrowed_copies if value.gradient else 1)
                copies += (makes & (value.readers[-1] >= end)) * value.fixed * overhead.message_copies * value.gradient
                continue
            nbytes = value.nbytes(samples)
            inputs += reads * nbytes
            saves = False if value.saved_at is None else (first <= value.saved_at) & (value.saved_at < end)
            borders += ((reads | (makes & (value.readers[-1] >= end))) & ~np.asarray(saves)) * nbytes
        return inputs, borders, copies

    def cut_bytes(self, samples: float) -> tuple[np.ndarray, np.ndarray]:
        """Bytes of a micro-batch that cross each cut, forward and backward; index k is the cut before layer k.

        Parameters are not counted, because they are sent once per step.
        """
        there, back = np.zeros(self.count + 1), np.zeros(self.count + 1)
        for value in self.travellers:
            if not value.per_step:
                cuts = slice(value.maker + 1, value.readers[-1] + 1)
                there[cuts] += value.nbytes(samples)
                back[cuts] += value.nbytes(samples) * value.gradient
        return there, back


def runs(sums: np.ndarray) -> np.ndarray:
    """Totals of all layer ranges from prefix sums: row i, column j is layers [i, j)."""
    return sums[None, :] - sums[:, None]


def _largest(values: Sequence[float] | np.ndarray) -> np.ndarray:
    """Row i, column j: the largest of [i, j), 0 where that is empty."""
    found = np.zeros((len(values) + 1, len(values) + 1))
    for first in range(len(values)):
        found[first, first + 1 :] = np.maximum.accumulate(values[first:])
    return found


def running(costs: Sequence[float] | np.ndarray) -> np.ndarray:
    """Prefix sums, starting with 0."""
    return np.concatenate([[0.0], np.cumsum(np.array(costs, dtype=float))])


def trainable_bytes(op: Op) -> float:
    return op.parameter_bytes * op.trainable_numel / op.parameter_numel if op.parameter_numel else 0.0


def _travellers(graph: OpGraph) -> tuple[CrossingTensor, ...]:
    found = []
    for op in graph.ops:
        maker = graph.layer_of.get(op.name)
        if maker is None:
            continue
        readers = sorted({graph.layer_of[user] for user in graph.users[op.name]} - {maker})
        if readers:
            value, size = op.value, ITEM_BYTES.get(op.value.dtype, 4)
            found.append(
                CrossingTensor(
                    value=op.name,
                    maker=maker,
                    readers=tuple(readers),
                    per_sample=value.per_sample * size,
                    fixed=value.fixed * size,
                    gradient=value.gradient,
                    per_step=value.per_step,
                    saved_at=graph.layer_of.get(op.saved_at),
                    coded=value.dtype in FLOATS and not value.per_step,
                )
            )
    return tuple(found)
