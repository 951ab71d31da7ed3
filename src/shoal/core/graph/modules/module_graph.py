"""The module graph: an `OpGraph` with one operator for each interval between two cuts.

It is measured on the model's own code, without ``torch.export``, so it is valid for any model and reflects what fused
kernels really save. Its stages run as `shoal.core.graph.modules.eager` spans.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from shoal.core.graph.layers import held_by, variable_of
from shoal.core.graph.modules.boundaries import Traced
from shoal.core.graph.modules.recording import Argument, Section
from shoal.core.graph.opgraph import LinearMap, Op, OpGraph, Value, grouped, kind_of
from shoal.core.graph.spans import Cuts, Interval

LOSS = "loss"
WEIGHT = "loss:targets"


@dataclass(frozen=True, kw_only=True)
class ModuleGraph:
    """A module graph, with the interface of `shoal.core.graph.operators.capture.Captured` that planners use."""

    graph: OpGraph
    _shapes: Mapping[str, tuple[int, ...]] = field(repr=False)
    _traced: Traced = field(repr=False)

    def shape(self, op: str, samples: int) -> tuple[int, ...]:
        """The shape of an operator's output, at the sequence length that was traced."""
        shape = self._shapes.get(op, ())
        if not shape or self.graph.by_name[op].kind == "variable":
            return shape
        return (shape[0] * samples // self._traced.samples, *shape[1:])

    def tables(self) -> dict[str, int]:
        """Embedding that looks up the batch's token ids → its number of rows."""
        return dict(self._traced.tables)

    def linear_maps(self) -> tuple[LinearMap, ...]:
        """Empty: linear layers are hidden inside the modules."""
        return ()


def module_graph(traced: Traced, model: nn.Module) -> ModuleGraph:
    """The graph of `traced`. A cut before a layer without parameters is left out: there is nothing to balance."""
    traced = _merged(traced, model)
    intervals = traced.cuts.intervals
    parameters = dict(model.named_parameters())
    needs = _needs(intervals, model)
    shared = [name for name, users in Counter(name for names in needs for name in names).items() if users > 1]
    shapes = {name: tuple(parameters[name].shape) for name in shared}
    ops = [variable_of(name, parameters[name]) for name in shared]
    runs = []
    taken = tuple[str, ...]()
    for k, interval in enumerate(intervals):
        last = k == len(intervals) - 1
        layer = interval.cut or next(iter(interval.modules), "input")
        given = [] if last else traced.crossing[k + 1]
        names = [LOSS, WEIGHT] if last else [layer, *(f"{layer}:{n}" for n in range(1, len(given)))]
        values = [_value(argument, traced.samples) for argument in given]
        values = values or [Value(per_sample=0.0, fixed=1.0), Value(per_sample=0.0, fixed=1.0, gradient=False)]
        own = tuple(name for name in needs[k] if name not in shared)
        costs = _costs(traced.sections[k], traced.samples)
        held = held_by([parameters[name] for name in own])
        held["largest_bytes"] = max(held["largest_bytes"], costs.pop("largest_bytes"))
        main = Op(
            name=names[0],
            kind=kind_of(own, loss=last),
            target=type(model.get_submodule(layer)).__name__ if interval.modules else "",
            module=layer,
            inputs=(*(name for name in needs[k] if name in shared), *taken),
            value=values[0],
            parameters=own,
            buffers=interval.buffers,
            buffer_bytes=sum(model.get_buffer(name).nbytes for name in interval.buffers),
            **costs,
            **held,
        )
        more = [
            Op(name=name, kind="non-parametric", module=layer, inputs=(main.name,), value=value)
            for name, value in zip(names[1:], values[1:], strict=True)
        ]
        shapes |= {name: argument.shape for name, argument in zip(names, given, strict=False)}
        ops = [*ops, main, *more]
        taken = tuple(names)
        runs.append((layer, [main, *more]))
    graph = OpGraph(
        ops=tuple(ops), loss=LOSS, weight=WEIGHT, layers=grouped(runs, ops), cuts=traced.cuts, of_modules=True
    )
    return ModuleGraph(graph=graph, _shapes=shapes, _traced=traced)


def _merged(traced: Traced, model: nn.Module) -> Traced:
    intervals = list[Interval]()
    sections = list[tuple[Section, ...]]()
    crossing = list[tuple[Argument, ...]]()
    for interval, measured, entering in zip(traced.cuts.intervals, traced.sections, traced.crossing, strict=True):
        if not intervals or next(model.get_submodule(interval.cut).parameters(), None) is not None:
            intervals.append(interval)
            sections.append(measured)
            crossing.append(entering)
            continue
        before = intervals[-1]
        intervals[-1] = Interval(
            cut=before.cut,
            inputs=before.inputs,
            modules=before.modules + interval.modules,
            parameters=tuple(dict.fromkeys(before.parameters + interval.parameters)),
            buffers=before.buffers + interval.buffers,
        )
        sections[-1] += measured
    cuts = Cuts(
        intervals=tuple(intervals), aliases=traced.cuts.aliases, single_sample_error=traced.cuts.single_sample_error
    )
    return Traced(
        cuts=cuts, samples=traced.samples, sections=tuple(sections), crossing=tuple(crossing), tables=traced.tables
    )


def _needs(intervals: Sequence[Interval], model: nn.Module) -> list[tuple[str, ...]]:
    """The parameters of each interval: those that it read, and the rest of its layers', which other batches may use."""
    names = {p: name for name, p in model.named_parameters()}
    inside = [[names[p] for path in each.modules for p in model.get_submodule(path).parameters()] for each in intervals]
    return [tuple(dict.fromkeys((*more, *each.parameters))) for each, more in zip(intervals, inside, strict=True)]


def _value(argument: Argument, samples: int) -> Value:
    return Value(per_sample=math.prod(argument.shape) / samples, dtype=argument.dtype, gradient=argument.gradient)


def _costs(sections: Sequence[Section], samples: int) -> dict[str, Any]:
    """Fields of an `Op`. Temporaries in the shape of a parameter count as its `largest_bytes`."""
    names = ("forward_flops", "backward_flops", "weight_flops", "touched_bytes", "deferred_bytes")
    costs: dict[str, Any] = {name: sum(getattr(section, name) for section in sections) / samples for name in names}
    saved = sum({number: n for section in sections for number, n in section.saved.items()}.values())
    fixed = sum({number: n for section in sections for number, n in section.fixed_saved.items()}.values())
    first = sections[0].held
    peak = max(section.held[0] + section.peak for section in sections) - first[0]
    fixed_peak = max(section.held[1] + section.fixed_peak for section in sections) - first[1]
    return costs | {
        "saved_bytes": saved / samples,
        "saved_fixed_bytes": float(fixed),
        "passing_bytes": max(0, peak - saved) / samples,
        "largest_bytes": max(0, fixed_peak - fixed),
    }
