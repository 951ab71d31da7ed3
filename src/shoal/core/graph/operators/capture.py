"""Capture an exportable ``nn.Module`` and its loss as an operator graph, and compile parts of it to programs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor, fx, nn

from shoal.core.graph import layers
from shoal.core.graph.operators import chain, measure, trace
from shoal.core.graph.operators.export import Loss, export
from shoal.core.graph.operators.opaque import Opaque
from shoal.core.graph.operators.parts import in_parts
from shoal.core.graph.operators.program import Compiler, Program
from shoal.core.graph.operators.regions import Regions
from shoal.core.graph.operators.splitting import split
from shoal.core.graph.operators.trace import Trace
from shoal.core.graph.opgraph import End, LinearMap, Op, OpGraph, Value, kind_of
from shoal.errors import UserError


@dataclass(frozen=True, kw_only=True)
class Captured:
    """A captured training pass: its `graph`, and the means to run parts of it."""

    graph: OpGraph
    _trace: Trace = field(repr=False)
    _programs: dict[tuple[tuple[str, ...], tuple[str, ...], torch.device], Program] = field(
        repr=False, default_factory=dict
    )
    _split: dict[tuple[tuple[str, tuple[int, ...]], ...], Captured] = field(repr=False, default_factory=dict)

    def program(self, ops: Sequence[str], outputs: Sequence[str], *, device: torch.device) -> Program:
        """A cached program that computes `ops` and returns `outputs`."""
        key = (tuple(ops), tuple(outputs), device)
        if key not in self._programs:
            self._programs[key] = Compiler(self._trace, self.graph, ops, outputs, device).program()
        return self._programs[key]

    def behind(self, outputs: Iterable[str], ops: Sequence[str]) -> list[str]:
        """Those of `ops` that `outputs` need."""
        trace = self._trace
        needed = set(outputs)
        for name in reversed(list(trace.nodes)):
            if name in needed:
                needed.update(node.name for node in trace.nodes[name].all_input_nodes)
                needed.update(trace.after.get(name, ()))
        return [op for op in ops if op in needed or op not in trace.ops]

    def split(self, splits: Mapping[str, tuple[int, ...]]) -> Captured:
        """The same pass with regions split into parts, as by `shoal.core.graph.split`.

        Raises:
            UserError: there is no such region, or its parts do not add up to it.
        """
        key = tuple(sorted((name, tuple(sizes)) for name, sizes in splits.items()))
        if not key:
            return self
        if key not in self._split:
            graph = split(self.graph, splits)
            assert isinstance(self.graph.regions, Regions)
            traced = in_parts(self._trace, self.graph, self.graph.regions.traced, graph)
            self._split[key] = Captured(graph=graph, _trace=traced)
        return self._split[key]

    def shape(self, op: str, samples: int) -> tuple[int, ...]:
        """The shape of an operator's value."""
        node = self._trace.nodes.get(op)
        if node is None:  # a variable
            lifted = next(n for n, p in self._trace.parameters.items() if p == op)
            node = self._trace.nodes[lifted]
        return tuple(trace.evaluate(size, samples) for size in node.meta["val"].shape)

    def check_batch(self, batch: Sequence[Tensor]) -> None:
        """Raise a `UserError` if the samples in `batch` have another shape than those that were captured."""
        for name, place in self._trace.batch.items():
            captured = tuple(map(int, self._trace.nodes[name].meta["val"].shape[1:]))
            actual = batch[place].shape[1:]
            if captured != actual:
                problem = f"samples have shape {tuple(actual)}, but the operator graph was captured for {captured}"
                hint = 'pad all samples to one length, or write plan.execution = "modules"'
                raise UserError(problem, key="data", hint=hint)

    def tables(self) -> dict[str, int]:
        """Embedding that looks up the token ids (the batch's first tensor) → its number of rows."""
        rows = {}
        for node in self._trace.nodes.values():
            if str(node.target) == "aten.embedding.default":
                table, ids = (argument.name for argument in node.args[:2] if isinstance(argument, fx.Node))
                if self._trace.batch.get(ids) == 0 and table in self._trace.parameters:
                    name = self._trace.parameters[table].removesuffix(".weight")
                    rows[name] = int(self._trace.nodes[table].meta["val"].shape[0])
        return rows

    def linear_maps(self) -> tuple[LinearMap, ...]:
        """The trainable linear layers that contribute to the loss and have a fixed number of rows per sample."""
        maps = []
        learning = {self.graph.loss}
        for op in reversed(self.graph.ops):
            if op.name not in learning or not op.value.gradient:
                continue
            learning.update(op.inputs)
            if op.target != "aten.linear.default" or op.value.fixed or op.trainable_numel != op.parameter_numel:
                continue
            x, weight = self._trace.nodes[op.name].args[:2]
            assert isinstance(x, fx.Node) and isinstance(weight, fx.Node)
            name = self._trace.parameters.get(weight.name, "")
            held = weight.meta["val"]
            rows = [math.prod(self.shape(op.name, samples)[:-1]) for samples in (1, 2)]
            if name in op.parameters and len(weight.users) == 1 and held.ndim == 2 and rows[1] == 2 * rows[0]:
                sizes = {"outputs": int(held.shape[0]), "inputs": int(held.shape[1]), "item_bytes": held.element_size()}
                layer = self.graph.layer_of[op.name]
                maps.append(LinearMap(op=op.name, layer=layer, weight=name, reads=x.name, rows=rows[0], **sizes))
        return tuple(maps[::-1])

    def parameters(self, ops: Iterable[str]) -> set[str]:
        """The names of the parameters that belong to these operators; a variable's is its own."""
        return {name for op in ops for name in self.graph.by_name[op].parameters}

    def buffers(self, ops: Iterable[str]) -> set[str]:
        """The names of the buffers that these operators need."""
        return {name for op in ops for name in self.graph.by_name[op].buffers}


def capture(
    model: nn.Module,
    loss: Loss,
    batch: tuple[Tensor, ...],
    *,
    autocast: bool = False,
    in_a_row: Sequence[str] | None = None,
) -> Captured:
    """Capture one training pass of `model`, valid for micro-batches of any size. `model` is unchanged.

    Args:
        loss: returns (summed loss, number of targets); see `shoal.models`.
        batch: at least two samples.
        autocast: measure costs under bfloat16 autocast.
        in_a_row: modules that the model applies in sequence, each of which becomes one operator (see
            `shoal.core.graph.operators.chain`); None: use ``torch.export``.

    Raises:
        UserError: it cannot be captured; names the place and an alternative.
    """
    if in_a_row is not None and hasattr(loss, "apart"):
        problem = "local losses need the captured operator graph"
        raise UserError(problem, key="plan.layers", value=list(in_a_row), hint="leave it out, or model.local")
    if in_a_row is None:
        traced = trace.sort_nodes(export(model, loss, batch), model)
        costs = measure.measure(traced, model, autocast=autocast)
        modules = layers.module_layers(model)
    else:
        modules = chain.expand(model, in_a_row)
        traced, costs = chain.compose(model, loss, batch, modules, autocast=autocast)
    maker = _GraphMaker(traced, costs, model)
    ops = maker.ops()
    outside = {name for name in traced.ops if not trace.in_model(traced.nodes[name])}
    together = maker.together()
    graph_layers = layers.split_layers(ops, modules, together, outside=outside)
    ends = tuple(End(*end) for end in traced.ends)
    graph = OpGraph(ops=ops, loss=traced.loss, weight=traced.weight, layers=graph_layers, ends=ends)
    return Captured(graph=replace(graph, regions=Regions(traced, graph, model, together)), _trace=traced)


class _GraphMaker:
    def __init__(self, traced: Trace, costs: dict[str, measure.Cost], model: nn.Module) -> None:
        self._trace = traced
        self._costs = costs
        self._parameters = dict(model.named_parameters())
        self._buffers = dict(model.named_buffers())
        self._users = self._parameter_users()

    def _parameter_users(self) -> dict[str, list[str]]:
        """Parameter → the operators that use it, directly or through prepared nodes."""
        users: dict[str, list[str]] = {}
        for name in self._trace.nodes:
            if name in self._trace.ops:
                for parameter in dict.fromkeys(self._lifted(name, self._trace.parameters)):
                    users.setdefault(parameter, []).append(name)
        return users

    def _lifted(self, name: str, kind: dict[str, str] | object) -> list[str]:
        needs = self._trace.prepared_for[name]
        return [kind[n] for n in self._trace.nodes if n in needs and n in kind]  # type: ignore[index, operator]

    def ops(self) -> tuple[Op, ...]:
        t = self._trace
        used = {k for name in t.ops for n in t.prepared_for[name] if (k := t.batch.get(n)) is not None}
        out = [_placeholder(name, t) for name, k in t.batch.items() if k in used]
        shared = [name for name, users in self._users.items() if len(users) > 1]
        out += [layers.variable_of(name, self._parameters[name]) for name in shared]
        return (*out, *(self._op(name) for name in t.nodes if name in t.ops))

    def _op(self, name: str) -> Op:
        t = self._trace
        node = self._trace.nodes[name]
        cost = self._costs.get(name, measure.Cost())
        lifted = dict.fromkeys(self._lifted(name, t.parameters))
        own = tuple(p for p in lifted if len(self._users[p]) == 1)
        variables = [p for p in lifted if len(self._users[p]) > 1]
        batch = dict.fromkeys(n for n in t.nodes if n in t.prepared_for[name] and n in t.batch)
        buffers = tuple(dict.fromkeys(self._lifted(name, t.buffers)))
        losses = {t.loss, *(loss for loss, *_ in t.ends)}
        needing = sum(self._costs[other].gradient for other in t.direct_ops(name) if other in self._costs)
        weights = any(self._parameters[p].requires_grad and self._parameters[p].ndim > 1 for p in lifted)
        return Op(
            name=name,
            kind=kind_of(own, loss=name in losses),
            target=str(node.target),
            module=trace.module_of(node),
            inputs=tuple(dict.fromkeys((*batch, *variables, *t.direct_ops(name)))),
            value=Value(
                per_sample=cost.elements[0],
                fixed=cost.elements[1],
                dtype=cost.dtype or "float32",
                gradient=cost.gradient,
            ),
            parameters=own,
            buffers=buffers,
            forward_flops=cost.flops,
            backward_flops=cost.flops * measure.backward_share(node, gradients=needing + weights),
            weight_flops=0.0 if isinstance(node.target, Opaque) else cost.flops * weights,  # cannot be deferred
            touched_bytes=cost.touched_bytes,
            **layers.held_by([self._parameters[p] for p in own]),
            buffer_bytes=sum(self._buffers[b].nbytes for b in buffers),
            saved_bytes=cost.saved_bytes,
            saved_fixed_bytes=cost.saved_fixed_bytes,
            saved_at=cost.saved_at,
            passing_bytes=cost.passing_bytes,
            deferred_bytes=cost.deferred_bytes,
        )

    def together(self) -> list[tuple[str, str]]:
        """Pairs of operators that must be on one device: a list and its items, an in-place write and its readers, and
        a local-loss part's output and its detached copy, between which lie its head and its loss."""
        t = self._trace
        pairs: list[tuple[str, str]] = [(t.loss, t.weight)]  # the device with the loss also counts its targets
        pairs += [(t.direct_ops(value)[0], value) for _, _, value in t.ends]
        writers: dict[str, str] = {}
        for name in t.nodes:
            if name not in t.ops:
                continue
            node = t.nodes[name]
            direct = t.direct_ops(name)
            if trace.base_name(node) == "getitem":
                pairs.append((direct[0], name))
            pairs += [(other, name) for other in t.after.get(name, ()) if other in t.ops]
            pairs += [(w.name, name) for w in trace.written_by(node) if w.name in t.ops]
            for buffer in self._lifted(name, {n: b for n, b in t.buffers.items() if n in t.written}):
                if buffer in writers:
                    pairs.append((writers[buffer], name))
                writers[buffer] = name
        return pairs


def _placeholder(name: str, t: Trace) -> Op:
    example = t.nodes[name].meta["val"]
    numel = math.prod(map(int, example.shape[1:]))
    dtype = str(example.dtype).removeprefix("torch.")
    return Op(name=name, kind="placeholder", value=Value(per_sample=float(numel), dtype=dtype, gradient=False))
