"""Rewrite a captured pass's nodes to match a graph that `shoal.core.graph.operators.splitting` has split."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import fx
from torch.fx.node import map_arg

from shoal.core.graph.operators import sharing, trace
from shoal.core.graph.operators.cuts import SUM, Cut, resized, shape_of
from shoal.core.graph.operators.regions import TracedRegion, bias_of
from shoal.core.graph.operators.sharing import Piece
from shoal.core.graph.operators.splitting import Sliced, parts, slices, strips
from shoal.core.graph.operators.trace import Shaped, Size, Trace
from shoal.core.graph.opgraph import OpGraph, Region, Shared


def in_parts(traced: Trace, graph: OpGraph, regions: Mapping[str, TracedRegion], split: OpGraph) -> Trace:
    """Rewrite `traced`, whose graph is `graph`, to match `split`.

    Args:
        regions: the regions of `graph`, by name.
    """
    return _Writer(traced, slices(graph, split.splits), [regions[name] for name in split.splits], split).trace()


class _Writer:
    def __init__(
        self, traced: Trace, sliced: Mapping[str, Sliced], regions: list[TracedRegion], split: OpGraph
    ) -> None:
        self._trace = traced
        self._sliced = sliced
        self._split = split
        self._fx = fx.Graph()
        self._fx.owning_module = traced.root
        self._nodes: dict[str, fx.Node] = {}
        self._parameters: dict[str, str] = {}
        self._slices: dict[str, fx.Node] = {}  # by the slice's name as a parameter
        self._joins = {each.region.value: each for each in regions}
        self._parts = {f"{op}/{k}": (each, k, op) for each in regions for k, op in _parts(each.region, split)}

    def trace(self) -> Trace:
        t = self._trace
        for name, node in t.nodes.items():
            if name not in t.ops:
                self._prepare(node)
        for op in self._split.ops:
            if op.name in self._parts:
                self._part(*self._parts[op.name])
            elif op.name in self._joins:
                self._join(self._joins[op.name])
            elif op.name in t.ops:
                self._copy(t.nodes[op.name])
        after = {name: others for name, others in t.after.items() if name in self._nodes}
        for name, (each, k, op) in self._parts.items():
            inside = {other: f"{other}/{k}" for other in each.region.ops}
            if op in t.after:
                after[name] = tuple(inside.get(other, other) for other in t.after[op])
        return replace(
            t,
            nodes=self._nodes,
            parameters=self._parameters,
            ops=frozenset(op.name for op in self._split.ops if op.kind not in ("placeholder", "variable")),
            after=after,
        )

    def _add(self, name: str, op: str, target: Any, args: Any = (), kwargs: Any = None, **meta: Any) -> fx.Node:
        node = self._fx.create_node(op, target, args, kwargs or {})
        node.name = name
        node.meta.update(meta)
        self._nodes[name] = node
        return node

    def _prepare(self, node: fx.Node) -> None:
        t = self._trace
        name = node.name
        sliced = self._sliced.get(t.parameters.get(name, ""))
        if sliced is not None:
            for piece in sliced.parameters():
                if piece.name not in self._slices:
                    self._lift(piece)
            self._add(name, "call_function", torch.cat, (self._pieces(sliced.names()), sliced.dim), **node.meta)
            return
        if name in t.parameters:
            self._parameters[name] = t.parameters[name]
        if name in t.sizes:  # the caller provides sizes
            self._add(name, "placeholder", name, **node.meta)
            return
        self._copy(node)

    def _lift(self, piece: Shared) -> None:
        dtype = getattr(torch, piece.dtype)
        self._slices[piece.name] = self._add(piece.name, "placeholder", piece.name, val=Shaped(piece.shape, dtype))
        self._parameters[piece.name] = piece.name

    def _pieces(self, names: tuple[str, ...]) -> list[fx.Node]:
        return [self._slices[name] for name in names]

    def _copy(self, node: fx.Node) -> None:
        args, kwargs = (map_arg(x, lambda n: self._nodes[n.name]) for x in (node.args, dict(node.kwargs)))
        self._add(node.name, node.op, node.target, args, kwargs, **node.meta)

    def _part(self, traced_region: TracedRegion, k: int, op: str) -> None:
        """Part `k` of a node of the region."""
        region = traced_region.region
        cuts = traced_region.cuts
        t = self._trace
        node = t.nodes[op]
        name = f"{op}/{k}"
        if op not in region.ops:
            name = f"{op}/{region.name}/{k}"  # several regions may need parts of one prepared node
        which = self._piece(region, k)
        share = partial(_share, which)
        take = partial(self._taken, traced_region, k)
        target = node.target
        cut = cuts[op]
        args = resized(node, cuts, share)
        kwargs = dict(node.kwargs)
        first = which.first
        bias = bias_of(node)
        if cut == SUM and trace.base_name(node) == "embedding":
            target = sharing.rows
            args = (*args[:2], first, args[2] if len(args) > 2 else -1)
            kwargs = {}
        elif op == region.value and region.join == "log-sum-exp":
            target = sharing.loss_share
            args = (*args[:2], first)
            kwargs = {}
        elif cut == SUM and bias is not None and k > 0:
            if trace.base_name(node) == "addmm":
                target = torch.ops.aten.mm.default
                args = args[1:]
            else:
                args = (*args[:2], None, *args[3:])
        elif trace.is_random(node):
            target, args, kwargs = _drawing(node, args, which, cut)
        args = map_arg(args, take)
        kwargs = map_arg(kwargs, take)
        self._add(name, node.op, target, args, kwargs, val=_shaped(node, region, cut, which))

    def _taken(self, traced_region: TracedRegion, k: int, node: fx.Node) -> fx.Node:
        """What part `k` reads where the whole operator reads `node`."""
        name = node.name
        region = traced_region.region
        t = self._trace
        cut = traced_region.cuts.get(name)
        if cut is None:
            return self._nodes[name]
        if name in t.ops:
            return self._nodes[f"{name}/{k}"]
        own = f"{name}/{region.name}/{k}"
        if own in self._nodes:
            return self._nodes[own]
        if name in t.parameters:
            sliced = self._sliced[t.parameters[name]]
            shared = next(each for each in region.parameters if each.name == sliced.whole.name)
            which = self._piece(region, k)
            places = strips(shared, region.units, (which.first, which.end))
            pieces = self._pieces(tuple(n for place in places for n in sliced.names(*place)))
            if len(pieces) == 1:
                return pieces[0]
            return self._add(own, "call_function", torch.cat, (pieces, cut.dim))
        if t.prepared_for[name] & t.parameters.keys():
            self._part(traced_region, k, name)
            return self._nodes[own]
        return self._add(own, "call_function", sharing.piece, (self._nodes[name], self._piece(region, k), cut))

    def _piece(self, region: Region, k: int) -> Piece:
        return Piece(region.units, *parts(self._split.splits[region.name])[k])

    def _join(self, traced_region: TracedRegion) -> None:
        region = traced_region.region
        node = self._trace.nodes[traced_region.region.value]
        part_nodes = [self._nodes[f"{region.value}/{k}"] for k in range(len(self._split.splits[region.name]))]
        target = sharing.add
        first = ()
        if region.join == "concatenate":
            target = sharing.beside
            first = (traced_region.cuts[region.value],)
        elif region.join == "log-sum-exp":
            targets = node.args[1]
            ignored = node.args[4] if len(node.args) > 4 else -100
            target = sharing.loss
            first = (self._nodes[targets.name], ignored)  # type: ignore[union-attr]
        self._add(region.value, "call_function", target, (*first, *part_nodes), **node.meta)


def _parts(region: Region, split: OpGraph) -> list[tuple[int, str]]:
    return [(k, op) for k in range(len(split.splits[region.name])) for op in region.ops]


def _share(which: Piece, size: int) -> int:
    return size // which.units * (which.end - which.first)


def _shaped(node: fx.Node, region: Region, cut: Cut, which: Piece) -> Any:
    """The shape and dtype of a part's output."""
    value = node.meta["val"]
    if isinstance(value, list | tuple):
        return None
    if node.name == region.value and region.join == "log-sum-exp":
        (targets, _) = node.args[0].meta["val"].shape  # type: ignore[union-attr]
        return Shaped((targets, 2), torch.float32)
    shape: list[Size] = list(value.shape)
    if cut.dim >= 0:
        shape[cut.dim] = _share(which, shape_of(node)[cut.dim])
    return Shaped(tuple(shape), value.dtype)


def _drawing(
    node: fx.Node, args: tuple[Any, ...], which: Piece, cut: Cut
) -> tuple[Any, tuple[Any, ...], dict[str, Any]]:
    """Target and arguments of a random operator's part."""
    if trace.base_name(node) != trace.ATTENTION:
        return sharing.Dropout(node.name, which, cut), args[:2], {}
    given: dict[str, Any] = dict(zip(("attn_mask", "dropout_p", "is_causal"), args[3:], strict=False)) | node.kwargs
    more = given.get("attn_mask"), given.get("dropout_p", 0.0), given.get("is_causal", False)
    return sharing.Attention(node.name, which, cut, given.get("scale")), (*args[:3], *more), {}
