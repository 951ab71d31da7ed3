"""Find the tensor-parallel regions of a captured pass, without knowledge of the model's architecture.

A region starts at a linear layer, a convolution or an embedding, whose output is cut. The cut is propagated forward
while units stay separate, and backward to everything that must be cut with it: an attention's keys and values, the
other half of a gated layer, LoRA's factors. It ends at a linear layer that sums over the units (the parts are added),
at a cross entropy (their statistics are combined), or at an operator that needs the whole tensor (they are
concatenated): a batch norm, a norm over the units, or any operator that `operators.cuts` does not know.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from itertools import takewhile
from typing import Any, overload

from torch import fx, nn

from shoal.core.graph.operators import trace
from shoal.core.graph.operators.cuts import LOSS, SUM, Coarser, Cut, Whole, related, shape_of
from shoal.core.graph.operators.splitting import needed_by
from shoal.core.graph.operators.trace import Trace
from shoal.core.graph.opgraph import ITEM_BYTES, Cost, Join, OpGraph, Region, Shared, Value
from shoal.devices.torch_private import OpOverload
from shoal.tensors.storage import is_dense

_SEEDS = ("linear", "addmm", "conv1d", "conv2d", "conv3d", "embedding")
_DRAWING = ("dropout", trace.ATTENTION)
"""Random operators whose parts draw what the whole one would have drawn for them."""
_LINEAR = ("to", "neg", "view", "reshape", "flatten", "unflatten", "transpose", "permute", "contiguous")
"""Operators that map partial sums to partial sums."""


@dataclass(frozen=True, slots=True)
class TracedRegion:
    """A region, and the cuts of its operators and of their prepared nodes."""

    region: Region
    cuts: Mapping[str, Cut]


class Regions(Sequence[Region]):
    """The disjoint regions of `graph`, in its order, found on first use.

    Args:
        together: pairs of operators that no cut may separate.
    """

    def __init__(self, traced: Trace, graph: OpGraph, model: nn.Module, together: Sequence[tuple[str, str]]) -> None:
        known = [(name, p, is_dense(p)) for name, p in model.named_parameters()]
        parameters = {
            name: Shared(
                name=name, shape=tuple(p.shape), dtype=str(p.dtype).removeprefix("torch."), trained=p.requires_grad
            )
            for name, p, dense in known
            if dense
        }
        self._finder = _Finder(traced, graph, parameters, together)

    @cached_property
    def traced(self) -> Mapping[str, TracedRegion]:
        return {each.region.name: each for each in self._finder.all()}

    @cached_property
    def _all(self) -> tuple[Region, ...]:
        return tuple(each.region for each in self.traced.values())

    @overload
    def __getitem__(self, at: int) -> Region: ...
    @overload
    def __getitem__(self, at: slice) -> Sequence[Region]: ...
    def __getitem__(self, at: int | slice) -> Region | Sequence[Region]:
        return self._all[at]

    def __len__(self) -> int:
        return len(self._all)

    def __reduce__(self) -> tuple[type, tuple[tuple[Region, ...]]]:
        return tuple, (self._all,)


@dataclass(slots=True)
class _Grown:
    """A region under construction. `whole` holds the nodes that its operators read uncut."""

    units: int
    cuts: dict[str, Cut] = field(default_factory=dict)
    whole: set[str] = field(default_factory=set)

    def copy(self) -> _Grown:
        return _Grown(self.units, dict(self.cuts), set(self.whole))


class _Finder:
    def __init__(
        self,
        traced: Trace,
        graph: OpGraph,
        parameters: Mapping[str, Shared],
        together: Sequence[tuple[str, str]],
    ) -> None:
        self._trace = traced
        self._graph = graph
        self._together = together
        self._parameters = parameters
        self._place = {name: at for at, name in enumerate(traced.nodes)}
        self._taken: set[str] = set()
        self._names: dict[str, int] = {}

    def all(self) -> Iterator[TracedRegion]:
        for name, node in self._trace.nodes.items():
            known = isinstance(node.target, OpOverload) and trace.base_name(node) in _SEEDS
            if not known or name not in self._trace.ops or name in self._taken:
                continue
            best = max(self._from(node), key=self._worth, default=None)
            if best is not None:
                traced_region = self._described(*best)
                self._taken.update(traced_region.region.ops)
                yield traced_region

    def _worth(self, candidate: tuple[_Grown, str]) -> tuple[float, int]:
        grown, _ = candidate
        return sum(self._graph.by_name[op].forward_flops for op in self._ops(grown)), grown.units

    def _from(self, seed: fx.Node) -> Iterator[tuple[_Grown, str]]:
        """The regions that can grow from `seed`, each with its last operator and a different choice of units."""
        if trace.base_name(seed) == "embedding":
            table = seed.args[0]
            if not isinstance(table, fx.Node) or any(seed.args[3:]):  # gradients by frequency, or sparse ones
                return
            grown = _Grown(shape_of(table)[0])
            try:
                self._want(grown, table, Cut(0))
            except Whole:
                return
            grown.cuts[seed.name] = SUM
            yield grown, seed.name
            return
        shape = shape_of(seed)
        dim = 1 if trace.base_name(seed).startswith("conv") else len(shape) - 1
        waiting = [(shape[dim], Cut(dim))]
        tried = set[tuple[int, Cut]]()
        while waiting:
            units, cut = waiting.pop()
            if units < 2 or (units, cut) in tried:
                continue
            tried.add((units, cut))
            grown = _Grown(units)
            try:
                self._add(grown, seed, cut)
            except Whole:
                continue
            last, coarser = self._grow(grown)
            for count in coarser:
                waiting.append((units // count, Cut(dim, cut.outer, cut.inner * count)))
                waiting.append((count, Cut(dim, cut.outer * (units // count), cut.inner)))
            if last is not None:
                yield last

    def _grow(self, grown: _Grown) -> tuple[tuple[_Grown, str] | None, set[int]]:
        """Add consumers one by one. Returns the last state in which only one value is read outside, and the `Coarser`
        counts that would let it grow further."""
        last = None
        coarser = set[int]()
        refused = set[str]()
        while True:
            open_ = self._open(grown)
            if len(open_) == 1 and self._apart(grown, open_[0]):
                last = grown, open_[0]
            summed = all(grown.cuts[name].dim < 0 for name in open_)
            if summed and len(open_) == 1:
                return last, coarser
            readers = {user.name for name in open_ for user in self._trace.nodes[name].users} & self._trace.ops
            readers -= grown.cuts.keys() | refused | self._taken
            if not readers:
                return last, coarser
            reader = min(readers, key=self._place.__getitem__)
            wider = grown.copy()
            try:
                self._enter(wider, self._trace.nodes[reader])
                grown = wider
            except Coarser as each:
                coarser.add(each.count)
                refused.add(reader)
            except Whole:
                refused.add(reader)

    def _ops(self, grown: _Grown) -> list[str]:
        return sorted(grown.cuts.keys() & self._trace.ops, key=self._place.__getitem__)

    def _open(self, grown: _Grown) -> list[str]:
        """Operators of the region that are read outside."""
        ops = self._trace.ops
        return [
            name
            for name in self._ops(grown)
            if name in self._ends
            or any(u.name in ops and u.name not in grown.cuts for u in self._trace.nodes[name].users)
        ]

    @cached_property
    def _ends(self) -> frozenset[str]:
        t = self._trace
        return frozenset({t.loss, t.weight, *(name for end in t.ends for name in end)})

    def _enter(self, grown: _Grown, node: fx.Node) -> None:
        """Add an operator that reads a value of the region."""
        known = {read: grown.cuts[read.name] for read in node.all_input_nodes if read.name in grown.cuts}
        cuts = set[Cut]()
        needs: dict[fx.Node, Cut] = {}
        if any(cut.dim < 0 for cut in known.values()):
            cuts = {SUM}
            needs = dict.fromkeys(self._added(node, known), SUM)
        elif trace.base_name(node) == "cross_entropy_loss":
            cuts = {LOSS}
            needs = dict(known)
            if not _is_plain_loss(node, known):
                raise Whole
        else:
            relation = related(node, grown.units)
            for read, cut in known.items():
                output_cut, wanted = relation.down(read, cut)
                cuts.add(output_cut)
                if any(needs.get(other, each) != each for other, each in wanted.items()):
                    raise Whole
                needs |= wanted
        if len(cuts) != 1:
            raise Whole
        self._member(grown, node, cuts.pop(), needs)

    def _added(self, node: fx.Node, known: Mapping[fx.Node, Cut]) -> Collection[fx.Node]:
        """The partial sums `known`, if `node` maps them to partial sums.

        Raises:
            Whole: it does not.
        """
        name = trace.base_name(node)
        tensors = [n for n in node.all_input_nodes if n.name not in self._trace.sizes]
        alone = len(tensors) == 1
        scaled = name in ("mul", "div") and alone and not isinstance(node.args[1], fx.Node)
        added = name in ("add", "sub") and len(tensors) == 2 and len(known) == 2
        mapped = name == "linear" and len(tensors) == 2 and tensors[0] in known
        idle = name == "dropout" and not trace.is_random(node)
        if set(known.values()) != {SUM} or not ((name in _LINEAR and alone) or scaled or added or mapped or idle):
            raise Whole
        return known

    def _add(self, grown: _Grown, node: fx.Node, cut: Cut) -> None:
        self._member(grown, node, cut, related(node, grown.units).up(cut))

    def _member(self, grown: _Grown, node: fx.Node, cut: Cut, needs: Mapping[fx.Node, Cut]) -> None:
        t = self._trace
        name = node.name
        if name in self._taken or (trace.is_random(node) and trace.base_name(node) not in _DRAWING):
            raise Whole
        grown.cuts[name] = cut
        for read in node.all_input_nodes:
            if read in needs:
                self._want(grown, read, needs[read])
            elif read.name in grown.cuts:
                raise Whole
            elif read.name in t.parameters and t.parameters[read.name] not in self._parameters:
                raise Whole  # a quantised one
            elif read.name not in t.sizes:
                grown.whole.add(read.name)
        if any(written.name not in grown.cuts or written.name not in t.ops for written in trace.written_by(node)):
            raise Whole

    def _want(self, grown: _Grown, node: fx.Node, cut: Cut) -> None:
        """Require `node` to have this `cut`."""
        t = self._trace
        name = node.name
        if name in grown.cuts:
            if grown.cuts[name] != cut:
                raise Whole
            return
        if name in grown.whole or name in t.sizes or name in t.written:
            raise Whole
        if name in t.parameters:
            same = {n for n, parameter in t.parameters.items() if parameter == t.parameters[name]}
            if t.parameters[name] not in self._parameters or same & (grown.whole | grown.cuts.keys()):
                raise Whole
            grown.cuts[name] = cut
        elif name in t.ops or t.prepared_for[name] & t.parameters.keys():
            self._add(grown, node, cut)
        else:
            grown.cuts[name] = cut

    def _apart(self, grown: _Grown, value: str) -> bool:
        """Whether the region can be separated from the operators before and after it in its layers."""
        if isinstance(self._trace.nodes[value].meta["val"], list | tuple):
            return False
        graph = self._graph
        ops = set(self._ops(grown))
        places = sorted({graph.layer_of[op] for op in ops})
        inside = {op for layer in graph.layers[places[0] : places[-1] + 1] for op in layer.ops}
        if any(not ops.issuperset(graph.layers[k].ops) for k in range(places[0] + 1, places[-1])):
            return False
        before = needed_by(graph, ops, inside)
        pairs = [pair for pair in self._together if inside.issuperset(pair)]
        sides = [["inside" if op in ops and op != value else op in before for op in pair] for pair in pairs]
        return all(a == b for a, b in sides)

    def _described(self, grown: _Grown, value: str) -> TracedRegion:
        graph = self._graph
        ops = self._ops(grown)
        members = [graph.by_name[op] for op in ops]
        inputs = {name for op in members for name in op.inputs}
        cut = grown.cuts[value]
        joins: dict[Cut, Join] = {SUM: "sum", LOSS: "log-sum-exp"}
        join = joins.get(cut, "concatenate")
        region = Region(
            name=self._named(ops),
            layer=graph.layer_of[ops[0]],
            ops=tuple(ops),
            units=grown.units,
            join=join,
            reads=tuple(
                op.name
                for op in graph.ops
                if op.name in inputs and op.name not in grown.cuts and op.kind not in ("placeholder", "variable")
            ),
            value=value,
            given=self._shares(grown, value) if join == "log-sum-exp" else graph.by_name[value].value,
            summed=tuple(op for op in ops if grown.cuts[op] == SUM),
            parameters=self._shared(grown, ops),
            **{each.name: sum(getattr(op, each.name) for op in members) for each in fields(Cost)},
        )
        return TracedRegion(region, grown.cuts)

    def _named(self, ops: Sequence[str]) -> str:
        """The innermost module of all parameters; else the layer that computes most."""
        members = [self._graph.by_name[op] for op in ops]
        paths = [op.module.split(".") for op in members if op.parameters]
        alike = takewhile(lambda parts: len(set(parts)) == 1, zip(*paths, strict=False))
        name = ".".join(parts[0] for parts in alike)
        if not name:
            name = self._graph.layers[self._graph.layer_of[max(members, key=lambda op: op.forward_flops).name]].name
        times = self._names[name] = self._names.get(name, 0) + 1
        return name if times == 1 else f"{name} ({times})"

    def _shares(self, grown: _Grown, value: str) -> Value:
        """A part's output per target: the log-sum-exp of its logits, and the target's logit."""
        logits = self._graph.by_name[next(read.name for read in self._trace.nodes[value].all_input_nodes)].value
        per_sample, fixed = (2 * n / grown.units for n in (logits.per_sample, logits.fixed))
        dtype = "float32" if ITEM_BYTES[logits.dtype] < 4 else logits.dtype
        return replace(logits, per_sample=per_sample, fixed=fixed, dtype=dtype)

    def _shared(self, grown: _Grown, ops: Sequence[str]) -> tuple[Shared, ...]:
        """The parameters of `ops`, and what each part needs of them."""
        t = self._trace
        by_name = dict[str, Shared]()
        for op in ops:
            for lifted in sorted(t.prepared_for[op] & t.parameters.keys(), key=self._place.__getitem__):
                name = t.parameters[lifted]
                cut = grown.cuts.get(lifted)
                once = grown.cuts[op] == SUM and lifted == bias_of(t.nodes[op])
                if name in by_name and not (cut or once == by_name[name].once):
                    once = False
                by_name[name] = replace(
                    self._parameters[name],
                    dim=None if cut is None else cut.dim,
                    strips=1 if cut is None else cut.outer,
                    once=once,
                )
        return tuple(by_name.values())


def bias_of(node: fx.Node) -> str | None:
    """The name of a linear layer's or convolution's bias."""
    place = 0 if trace.base_name(node) == "addmm" else 2
    bias = node.args[place] if trace.base_name(node) in _SEEDS[:-1] and len(node.args) > place else None
    return bias.name if isinstance(bias, fx.Node) else None


def _is_plain_loss(node: fx.Node, known: Mapping[fx.Node, Cut]) -> bool:
    """Whether it is an unweighted, unsmoothed, summed cross entropy of logits [N, classes] and class indices [N]."""
    given: Any = node.args
    logits, targets, weight, reduction, _, smoothing = (*given, *(None, 1, -100, 0.0)[len(given) - 2 :])
    classes = isinstance(logits, fx.Node) and isinstance(targets, fx.Node) and len(shape_of(targets)) == 1
    cut = known.get(logits) if isinstance(logits, fx.Node) else None
    return classes and weight is None and reduction == 2 and smoothing == 0.0 and cut == Cut(1)
