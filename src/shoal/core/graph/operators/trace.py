"""Classify the nodes of an exported program as operators or prepared nodes.

A node that depends only on the batch and constants (masks, positions, rotary tables), or only on parameters (a
transposed weight), is *prepared*: every device that needs it computes it, which is cheaper than sending it. A node that
depends on operators, draws random numbers or writes a buffer is an operator, and is computed once. Sizes are computed
from the number of samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.export import ExportedProgram

from shoal.core.graph.operators.export import PREFIX
from shoal.core.graph.operators.opaque import Opaque
from shoal.devices.torch_private import OpOverload, schema_of
from shoal.errors import UserError

TRAINING_ARGUMENT = {"batch_norm": 5, "instance_norm": 5}
"""Operators that write running statistics (arguments 3 and 4) where this argument is true; no schema says so."""
DROPOUTS = ("dropout", "feature_dropout", "alpha_dropout", "feature_alpha_dropout")
ATTENTION = "scaled_dot_product_attention"
_ATTENTION_P = 4  # its argument dropout_p


@dataclass(frozen=True, slots=True)
class PerSample:
    """A size of ``slope × samples + fixed``."""

    slope: int
    fixed: int


Size = int | PerSample


@dataclass(frozen=True, slots=True)
class Shaped:
    """What a node's ``meta["val"]`` says of its value."""

    shape: tuple[Size, ...]
    dtype: torch.dtype


@dataclass(frozen=True, kw_only=True)
class Trace:
    """Nodes of one captured pass. Keys are node names.

    Args:
        nodes: all that are kept, in execution order; lifted inputs included.
        parameters, buffers: lifted input → name, as in ``named_parameters()`` (tied ones under their first name).
        constants: lifted input → tensor.
        batch: lifted input → its place in the batch.
        sizes: nodes whose value is a number.
        ops: the operators.
        after: node → nodes that must have run before it although it does not read their value (they write in place
            what it reads).
        ends: (loss, weight, detached output) of each part of the model that has a local loss.
    """

    root: fx.GraphModule
    nodes: Mapping[str, fx.Node]
    parameters: Mapping[str, str]
    buffers: Mapping[str, str]
    constants: Mapping[str, Tensor]
    batch: Mapping[str, int]
    sizes: frozenset[str]
    ops: frozenset[str]
    after: Mapping[str, tuple[str, ...]]
    loss: str
    weight: str
    written: frozenset[str] = field(default=frozenset())
    ends: tuple[tuple[str, str, str], ...] = ()

    @cached_property
    def prepared_for(self) -> Mapping[str, frozenset[str]]:
        """Node → itself and every prepared node, number and lifted input that it needs, directly or through such."""
        consumers: dict[str, frozenset[str]] = {}
        for name, node in self.nodes.items():
            needs = {name}
            for other in (*(n.name for n in node.all_input_nodes), *self.after.get(name, ())):
                if other in self.nodes and other not in self.ops:
                    needs |= consumers[other]
            consumers[name] = frozenset(needs)
        return consumers

    def direct_ops(self, name: str) -> list[str]:
        """The operators whose values node `name` reads."""
        return [n.name for n in self.nodes[name].all_input_nodes if n.name in self.ops]


def sort_nodes(program: ExportedProgram, model: nn.Module) -> Trace:
    """Sort the nodes of an exported pass over `model`.

    Raises:
        UserError: the shapes of the model depend on the values of its data.
    """
    signature = program.graph_signature
    canonical = _canonical(model)
    parameters = {n: canonical[t.removeprefix(PREFIX)] for n, t in signature.inputs_to_parameters.items()}
    own = {name for name, _ in model.named_buffers()}
    buffers = {}
    constants = {}
    for name, target in signature.inputs_to_buffers.items():
        if (short := target.removeprefix(PREFIX)) in own:
            buffers[name] = short
        else:
            constants[name] = _stored(program, target)
    for name, target in signature.inputs_to_lifted_tensor_constants.items():
        constants[name] = _stored(program, target)
    batch = {str(name): k for k, name in enumerate(signature.user_inputs)}
    (outputs,) = next(node for node in program.graph.nodes if node.op == "output").args
    loss, weight, *rest = outputs  # type: ignore[misc]
    ends = [
        (own.name, count.name, _cut(value).name)
        for own, count, value in zip(*(rest[k::3] for k in range(3)), strict=True)
    ]
    forced = {loss.name, weight.name, *(name for end in ends for name in end)}
    sorter = _Sorter(parameters, buffers, batch, forced=forced)
    for node in program.graph.nodes:
        sorter.place(node)
    return Trace(
        root=program.graph_module,
        nodes=sorter.nodes,
        parameters=parameters,
        buffers=buffers,
        constants=constants,
        batch=batch,
        sizes=frozenset(sorter.sizes),
        ops=frozenset(sorter.ops),
        after={name: tuple(dict.fromkeys(names)) for name, names in sorter.after.items()},
        loss=loss.name,
        weight=weight.name,
        written=frozenset(sorter.written),
        ends=tuple(ends),
    )


def _cut(node: fx.Node) -> fx.Node:
    """The ``detach`` node that `node` is, or whose value it passes on unchanged."""
    while node.target is not torch.ops.aten.detach.default:
        node = node.all_input_nodes[0]
    return node


class _Sorter:
    """Walks the nodes in order. `needs` holds what a prepared node depends on: ``"parameter"``, ``"batch"``."""

    def __init__(
        self,
        parameters: Mapping[str, str],
        buffers: Mapping[str, str],
        batch: Mapping[str, int],
        *,
        forced: set[str],
    ) -> None:
        self._kind = {**dict.fromkeys(parameters, "parameter"), **dict.fromkeys(batch, "batch")}
        self._buffers = buffers
        self._forced = forced
        self._needs: dict[str, frozenset[str]] = {}
        self._base: dict[str, str] = {}  # node → the node of which it is a view
        self._writer: dict[str, str] = {}  # base → the last node that wrote it
        self._place: dict[str, int] = {}
        self.nodes: dict[str, fx.Node] = {}
        self.sizes: set[str] = set()
        self.ops: set[str] = set()
        self.written: set[str] = set()
        self.after: dict[str, list[str]] = {}

    def place(self, node: fx.Node) -> None:
        if node.op == "output":
            return
        name = node.name
        value = node.meta.get("val")
        self._place[name] = len(self._place)
        if node.op == "placeholder":
            self._base[name] = name
            self._needs[name] = frozenset({self._kind[name]} if name in self._kind else ())
        elif is_number(value):
            _refuse_data_dependent(node, value)
            self.sizes.add(name)
        elif node.op != "get_attr":
            if value is None and not node.users:
                return  # an assertion about shapes or dtypes: the captured shapes hold, and autocast may change dtypes
            self._place_tensor(node)
        self.nodes[name] = node

    def _place_tensor(self, node: fx.Node) -> None:
        name = node.name
        inputs = [n.name for n in node.all_input_nodes]
        writes = [n.name for n in written_by(node)]
        for other in inputs:
            writer = self._writer.get(self._base.get(other, other))
            if writer is not None and self._place[writer] > self._place[other]:
                self.after.setdefault(name, []).append(writer)
        touched = [*inputs, *self.after.get(name, ())]
        needs = frozenset().union(*(self._needs.get(other, frozenset()) for other in touched))
        stateful = any(self._base.get(w, w) in self._buffers for w in writes)
        reads_state = any(self._base.get(other, other) in self.written for other in inputs)
        of_ops = any(other in self.ops for other in touched)
        mixes = {"parameter", "batch"} <= needs
        if stateful or reads_state or of_ops or mixes or is_random(node) or name in self._forced:
            self.ops.add(name)
        else:
            self._needs[name] = needs
        self._base[name] = self._base.get(inputs[0], inputs[0]) if inputs and _shows_input(node) else name
        for other in writes:
            base = self._base.get(other, other)
            self._writer[base] = name
            if base in self._buffers:
                self.written.add(base)


def written_by(node: fx.Node) -> list[fx.Node]:
    """The arguments that `node` writes in place."""
    if is_training_norm(node):
        return [a for a in node.args[3:5] if isinstance(a, fx.Node)]
    schema = schema_of(node.target)
    if schema is None:
        return []
    return [
        a
        for a, s in zip(node.args, schema.arguments, strict=False)
        if isinstance(a, fx.Node) and s.alias_info is not None and s.alias_info.is_write
    ]


def base_name(node: fx.Node) -> str:
    """``"dropout"`` of ``aten.dropout.default``."""
    packet = getattr(node.target, "overloadpacket", None)
    return getattr(packet, "__name__", getattr(node.target, "__name__", str(node.target)))


def is_training_norm(node: fx.Node) -> bool:
    place = TRAINING_ARGUMENT.get(base_name(node))
    return place is not None and len(node.args) > place and node.args[place] is True


def is_random(node: fx.Node) -> bool:
    """Whether it draws random numbers. An opaque operator is assumed to."""
    if isinstance(node.target, Opaque):
        return True
    name = base_name(node)
    if name in DROPOUTS:
        return bool(node.args[1] != 0.0) and node.args[2] is True
    if name == ATTENTION:
        p = node.args[_ATTENTION_P] if len(node.args) > _ATTENTION_P else node.kwargs.get("dropout_p", 0.0)
        return bool(p != 0.0)
    if isinstance(node.target, OpOverload):
        return torch.Tag.nondeterministic_seeded in node.target.tags
    return any(is_random(inner) for module in inner_modules(node) for inner in module.graph.nodes)


def inner_modules(node: fx.Node) -> list[fx.GraphModule]:
    """The graphs that a higher-order operator (a ``no_grad`` region) runs."""
    owner = node.graph.owning_module
    if owner is None:
        return []
    attributes = [getattr(owner, str(n.target), None) for n in node.all_input_nodes if n.op == "get_attr"]
    return [module for module in attributes if isinstance(module, fx.GraphModule)]


def _shows_input(node: fx.Node) -> bool:
    """Whether its value is its first argument or a view of it."""
    schema = schema_of(node.target)
    if schema is None:
        return base_name(node) == "getitem"
    return (
        any(a.alias_info is not None for a in schema.arguments)
        or any(r.alias_info for r in schema.returns)
        or (base_name(node) in ("reshape", "flatten", "contiguous", "to", "expand_as"))
    )


def is_number(value: Any) -> bool:
    return isinstance(value, int | float | torch.SymInt | torch.SymFloat | torch.SymBool)


def _refuse_data_dependent(node: fx.Node, value: Any) -> None:
    symbols = getattr(getattr(value, "node", None), "expr", None)
    if symbols is not None and any(str(s).startswith(("u", "zuf")) for s in symbols.free_symbols):
        raise UserError(
            f"the model has sizes that depend on the values of its data ({node.target})",
            key="model.factory",
            hint="mask instead of selecting, or train it data-parallel",
        )


def _canonical(model: nn.Module) -> dict[str, str]:
    """Every name of every parameter → the one that ``named_parameters()`` gives it."""
    first = {p: name for name, p in model.named_parameters()}
    return {name: first[p] for name, p in model.named_parameters(remove_duplicate=False)}


def _stored(program: ExportedProgram, target: str) -> Tensor:
    tensor = program.constants.get(target, program.state_dict.get(target))
    if not isinstance(tensor, Tensor):
        raise UserError("a constant of the model is not a tensor", value=target, key="model.factory")
    return tensor


def module_of(node: fx.Node) -> str:
    """Path of the innermost module of the model that called it; empty outside all."""
    stack = node.meta.get("nn_module_stack") or {}
    paths = [path for path, _ in stack.values()]
    path = next((p for p in reversed(paths) if not p.startswith("_empty")), "")
    return path.removeprefix("model").removeprefix(".") if path.startswith("model") else ""


def in_model(node: fx.Node) -> bool:
    """Whether the model called it, rather than the loss function."""
    stack = node.meta.get("nn_module_stack") or {}
    return any(path == "model" or path.startswith(PREFIX) for path, _ in stack.values())


def evaluate(value: Any, samples: int) -> Any:
    """The value of a captured symbolic number for this batch size."""
    if isinstance(value, PerSample):
        return value.slope * samples + value.fixed
    inner = getattr(value, "node", None)
    if inner is None:
        return value
    expr = inner.expr
    result = expr.subs(dict.fromkeys(expr.free_symbols, samples))
    if isinstance(value, torch.SymBool):
        return bool(result)
    return float(result) if isinstance(value, torch.SymFloat) else int(result)
