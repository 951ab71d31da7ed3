"""Rewrite a graph for tensor parallelism: split regions into parts that each have a slice of the parameters.

Part k of operator ``linear_3`` is named ``linear_3/k``. The join keeps the name ``linear_3``, so its consumers are
unchanged. Each part is a layer, as are the operators before and after the parts, and planners may put any of them on
any device. Slices are parameters of their own, named as in checkpoints: ``blocks.0.up.weight[0:0:64]``. A tied
embedding in two regions is sliced at the bounds of both, and a device receives the slices it lacks once per step, so
both regions should get the same parts.

Source: the parts of a transformer are those of Shoeybi et al., "Megatron-LM", arXiv 1909.08053.
"""

from __future__ import annotations

import difflib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any

from shoal.core.graph.opgraph import ITEM_BYTES, Op, OpGraph, Region, Shared, Value, grouped, kind_of
from shoal.errors import UserError
from shoal.tensors.slices import Slice, whole

KEY = "plan.splits"
Splits = Mapping[str, tuple[int, ...]]
"""Region → the units of each part, in order."""


def split(graph: OpGraph, splits: Splits) -> OpGraph:
    """`graph` with these regions split into parts. The result has no regions.

    Args:
        splits: parts may be unequal. If two pipeline replicas cut a region differently, it is split at the bounds of
            both.

    Raises:
        UserError: there is no such region, its parts do not add up to it, or two regions would cut one parameter along
            different dimensions.
    """
    if not splits:
        return graph
    return _Splitter(graph, splits).graph()


@dataclass(frozen=True, slots=True)
class Sliced:
    """A parameter that regions cut along `dim`, at all of `bounds`, its ends included."""

    whole: Shared
    dim: int
    bounds: tuple[int, ...]

    def names(self, start: int = 0, stop: int | None = None) -> tuple[str, ...]:
        """The names of the slices from `start` to `stop`."""
        stop = self.bounds[-1] if stop is None else stop
        return tuple(Slice(self.whole.name, self.dim, a, b).name for a, b in pairwise(self.bounds) if start <= a < stop)

    def parameters(self) -> tuple[Shared, ...]:
        """The slices as parameters of their own."""
        shape = self.whole.shape
        dim = self.dim
        return tuple(
            replace(self.whole, name=name, shape=(*shape[:dim], b - a, *shape[dim + 1 :]), dim=None)
            for name, (a, b) in zip(self.names(), pairwise(self.bounds), strict=True)
        )


def strips(shared: Shared, units: int, part: tuple[int, int]) -> tuple[tuple[int, int], ...]:
    """Where the units of a part lie along the dimension in which a parameter is cut."""
    assert shared.dim is not None
    first, end = part
    inner = shared.shape[shared.dim] // (shared.strips * units)
    return tuple(((k * units + first) * inner, (k * units + end) * inner) for k in range(shared.strips))


def slices(graph: OpGraph, splits: Splits) -> dict[str, Sliced]:
    """Parameter → how it is cut, for all that `splits` cuts.

    Raises:
        UserError: as `split`.
    """
    by_name: dict[str, tuple[Shared, set[int]]] = {}
    for region in _regions(graph, splits):
        for shared in region.parameters:
            if shared.dim is None:
                continue
            whole, bounds = by_name.setdefault(shared.name, (shared, set()))
            if whole.dim != shared.dim:
                problem = f"parameter {shared.name} would be cut along two dimensions"
                raise UserError(problem, key=KEY, value=region.name, hint="leave one of its regions whole")
            for part in parts(splits[region.name]):
                bounds.update(end for strip in strips(shared, region.units, part) for end in strip)
    return {name: Sliced(w, w.dim or 0, tuple(sorted(bounds))) for name, (w, bounds) in by_name.items()}


def parts(sizes: Sequence[int]) -> list[tuple[int, int]]:
    """The first unit of each part, and the one after its last."""
    return list(pairwise(accumulate(sizes, initial=0)))


def needed(shared: Shared, sliced: Mapping[str, Sliced], units: int, part: tuple[int, int]) -> tuple[str, ...]:
    """The names of the slices of a parameter that a part needs, or the parameter's own."""
    if shared.once and part[0] > 0:
        return ()
    cut = sliced.get(shared.name)
    if cut is None:
        return (shared.name,)
    if shared.dim is None:
        return cut.names()
    return tuple(name for strip in strips(shared, units, part) for name in cut.names(*strip))


def needed_by(graph: OpGraph, ops: Collection[str], inside: Collection[str]) -> set[str]:
    """Those of `inside` that `ops` need, directly or through others; without `ops`."""
    needed = set[str]()
    waiting = list(ops)
    while waiting:
        for name in graph.by_name[waiting.pop()].inputs:
            if name in inside and name not in needed and name not in ops:
                needed.add(name)
                waiting.append(name)
    return needed


def _regions(graph: OpGraph, splits: Splits) -> list[Region]:
    """Those that `splits` names, in the graph's order."""
    regions = {region.name: region for region in graph.regions}
    for name, sizes in splits.items():
        if name not in regions:
            near = difflib.get_close_matches(name, regions, n=1) or list(regions)[:1]
            hint = f"did you mean {near[0]!r}?" if near else "this model has none"
            raise UserError("no such region of the model", key=KEY, value=name, hint=hint)
        units = regions[name].units
        if min(sizes, default=0) < 1 or sum(sizes) != units:
            hint = f"give every part one unit or more, {units} together"
            raise UserError(f"the parts of region {name} do not cover it", key=KEY, value=list(sizes), hint=hint)
    return [region for region in graph.regions if region.name in splits]


@dataclass(frozen=True, slots=True)
class _Run:
    """Operators that become a layer, with the name of their original layer and their region part, if any."""

    whole: str
    ops: tuple[str, ...]
    part: tuple[str, int] | None = None
    cut: bool = False

    @property
    def name(self) -> str:
        return self.whole if self.part is None else "{}/{}".format(*self.part)


class _Splitter:
    def __init__(self, graph: OpGraph, splits: Splits) -> None:
        self._graph = graph
        self._splits = splits
        self._regions = _regions(graph, splits)
        self._sliced = slices(graph, splits)
        self._shared = {(r.name, shared.name): shared for r in self._regions for shared in r.parameters}
        self._known = {name: shared for (_, name), shared in self._shared.items()}
        self._known |= {piece.name: piece for sliced in self._sliced.values() for piece in sliced.parameters()}
        self._region_of = {name: region for region in self._regions for name in region.ops}
        self._new_ops: dict[str, Op] = {}
        self._uses: dict[str, tuple[str, ...]] = {}  # operator → the names of the parameters that it uses

    def graph(self) -> OpGraph:
        for op in self._graph.ops:
            if op.kind != "variable":
                self._take(op)
        runs = [
            _Run(layer.whole or layer.name, tuple(n for n in layer.ops if self._graph.by_name[n].kind != "variable"))
            for layer in self._graph.layers
        ]
        for region in self._regions:
            runs = self._with_parts(runs, region)
        users = Counter(name for names in self._uses.values() for name in names)
        variables = {name: self._variable(name) for name, times in users.items() if times > 1}
        by_name = {name: self._with_parameters(op, variables) for name, op in self._new_ops.items()}
        batch = [op for op in by_name.values() if op.kind == "placeholder"]
        ops = (*batch, *variables.values(), *(by_name[name] for run in runs for name in run.ops))
        layers = grouped([(run.name, [by_name[op] for op in run.ops]) for run in runs], ops)
        layers = tuple(
            replace(layer, whole=run.whole if run.cut else "", part=run.part)
            for layer, run in zip(layers, runs, strict=True)
        )
        splits = {region.name: tuple(self._splits[region.name]) for region in self._regions}
        return replace(self._graph, ops=ops, layers=layers, regions=(), splits=splits)

    def _take(self, op: Op) -> None:
        """Add `op` unchanged, or its parts and their join."""
        region = self._region_of.get(op.name)
        uses = [name for name in (*op.parameters, *op.inputs) if name in op.parameters or self._is_variable(name)]
        if region is None:
            saver = self._region_of.get(op.saved_at)
            self._new_ops[op.name] = op if saver is None else replace(op, saved_at=f"{op.saved_at}/0")
            self._uses[op.name] = tuple(n for name in uses for n in self._whole(name))
            return
        for k, part in enumerate(parts(self._splits[region.name])):
            part_op = self._part(op, region, k, part)
            self._new_ops[part_op.name] = part_op
            self._uses[part_op.name] = tuple(
                n for name in uses for n in needed(self._shared[region.name, name], self._sliced, region.units, part)
            )
        if op.name == region.value:
            self._new_ops[op.name] = self._join(op, region)
            self._uses[op.name] = ()

    def _is_variable(self, name: str) -> bool:
        return self._graph.by_name[name].kind == "variable"

    def _whole(self, parameter: str) -> tuple[str, ...]:
        return self._sliced[parameter].names() if parameter in self._sliced else (parameter,)

    def _part(self, op: Op, region: Region, k: int, part: tuple[int, int]) -> Op:
        """Part `k` of `op`. Inputs and outputs that are not sliced keep their full cost."""
        share = (part[1] - part[0]) / region.units
        outside = [self._graph.by_name[n] for n in op.inputs if n in region.reads]
        summed = op.name in region.summed
        read = sum(map(_bytes, outside))
        learned = sum(_bytes(each) for each in outside if each.value.gradient)
        whole = _bytes(op) if summed else 0.0
        kept = sum(_bytes(each) for each in outside if each.saved_at == op.name)
        value = op.value if summed else replace(
            op.value, per_sample=op.value.per_sample * share, fixed=op.value.fixed * share
        )  # fmt: skip
        return replace(
            op,
            name=f"{op.name}/{k}",
            kind="non-parametric" if op.kind == "loss" else op.kind,
            inputs=tuple(f"{n}/{k}" if n in region.ops else n for n in op.inputs),
            value=region.given if region.join == "log-sum-exp" and op.name == region.value else value,
            forward_flops=op.forward_flops * share,
            backward_flops=op.backward_flops * share,
            weight_flops=op.weight_flops * share,
            touched_bytes=_shared(op.touched_bytes, read + whole, share),
            saved_bytes=(op.saved_bytes - kept) * share + (kept if k == 0 else 0.0),
            saved_fixed_bytes=op.saved_fixed_bytes * share,
            saved_at=f"{op.saved_at}/{k}" if op.saved_at in region.ops else "",
            passing_bytes=_shared(op.passing_bytes, learned + whole, share),
            deferred_bytes=_shared(op.deferred_bytes, read + whole, share),
            **{name: round(getattr(op, name) * share) for name in _HELD},  # `_with_parameters` makes these exact
        )

    def _join(self, op: Op, region: Region) -> Op:
        """The operator that joins the parts of `op`."""
        count = len(self._splits[region.name])
        given = _size(region.given) * (1 if region.join == "concatenate" else count)
        kept = op.saved_at in region.ops
        batch = [n for n in op.inputs if self._graph.by_name[n].kind == "placeholder"]
        read = batch if region.join == "log-sum-exp" else []
        return Op(
            name=op.name,
            kind="loss" if op.kind == "loss" else "non-parametric",
            target=region.join,
            module=op.module,
            inputs=(*read, *(f"{op.name}/{k}" for k in range(count))),
            value=op.value,
            touched_bytes=given + _bytes(op),
            saved_bytes=given if region.join == "log-sum-exp" else _bytes(op) * kept,
            saved_at=op.name if kept else op.saved_at,
            passing_bytes=given + _bytes(op),
        )

    def _variable(self, name: str) -> Op:
        """A parameter that several operators use."""
        known = self._graph.by_name.get(name)
        if known is not None and known.kind == "variable":
            return known
        shared = self._known[name]
        numel = math.prod(shared.shape)
        value = Value(per_sample=0.0, fixed=float(numel), dtype=shared.dtype, gradient=shared.trained, per_step=True)
        module = whole(name).rpartition(".")[0]
        return Op(name=name, kind="variable", module=module, value=value, parameters=(name,), **held([shared]))

    def _with_parameters(self, op: Op, variables: Mapping[str, Op]) -> Op:
        uses = self._uses[op.name]
        own = tuple(name for name in uses if name not in variables)
        lent = [name for name in uses if name in variables]
        batch = [n for n in op.inputs if n in self._graph.by_name and self._graph.by_name[n].kind == "placeholder"]
        others = [n for n in op.inputs if n not in batch and (n not in self._graph.by_name or not self._is_variable(n))]
        inputs = tuple(dict.fromkeys((*batch, *lent, *others)))
        if own == op.parameters:
            return op if inputs == op.inputs else replace(op, inputs=inputs)
        kind = kind_of(own, loss=op.kind == "loss")
        return replace(op, kind=kind, inputs=inputs, parameters=own, **held([self._known[name] for name in own]))

    def _with_parts(self, runs: Sequence[_Run], region: Region) -> list[_Run]:
        """`runs` with the parts of `region` between what they need and what comes after them."""
        there = [at for at, run in enumerate(runs) if not set(region.ops).isdisjoint(run.ops)]
        first = there[0]
        last = there[-1]
        inside = [name for run in runs[first : last + 1] for name in run.ops]
        before = needed_by(self._graph, region.ops, inside)
        pieces = [_Run(runs[first].whole, tuple(n for n in inside if n in before), cut=True)]
        for k in range(len(self._splits[region.name])):
            ops = tuple(f"{name}/{k}" for name in region.ops)
            pieces.append(_Run(runs[first].whole, ops, part=(region.name, k), cut=True))
        after = (n for n in inside if n == region.value or (n not in before and n not in region.ops))
        pieces.append(_Run(runs[last].whole, tuple(after), cut=True))
        return [*runs[:first], *(piece for piece in pieces if piece.ops), *runs[last + 1 :]]


_HELD = ("parameter_numel", "parameter_bytes", "trainable_numel", "largest_bytes")


def held(parameters: Iterable[Shared]) -> dict[str, Any]:
    """The fields of an `Op` that describe its own parameters."""
    sizes = [(math.prod(p.shape), math.prod(p.shape) * ITEM_BYTES[p.dtype], p.trained) for p in parameters]
    return {
        "parameter_numel": sum(numel for numel, _, _ in sizes),
        "parameter_bytes": sum(nbytes for _, nbytes, _ in sizes),
        "trainable_numel": sum(numel for numel, _, trained in sizes if trained),
        "largest_bytes": max((nbytes for _, nbytes, trained in sizes if trained), default=0),
    }


def _size(value: Value) -> float:
    return value.per_sample * ITEM_BYTES.get(value.dtype, 4)


def _bytes(op: Op) -> float:
    return _size(op.value)


def _shared(total: float, whole: float, share: float) -> float:
    """One part's share of `total` bytes, of which `whole` are replicated in every part."""
    whole = min(total, whole)
    return whole + (total - whole) * share
