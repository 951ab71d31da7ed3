"""Compile some operators of a captured pass into one callable: a device's part of the model.

Activations from other devices, parameters, buffers and the batch are its arguments, so many workers can share one
program. Every random operator is first seeded by its own name, so a dropout mask depends neither on where the model is
cut nor on recomputation.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.fx.node import map_aggregate, map_arg

from shoal.core.graph import deferred
from shoal.core.graph.operators import trace
from shoal.core.graph.operators.opaque import Opaque
from shoal.core.graph.operators.trace import Trace
from shoal.core.graph.opgraph import OpGraph
from shoal.errors import UserError
from shoal.models.lean.attention import shares_keys


@dataclass(slots=True, kw_only=True)
class Pass:
    """How one micro-batch is computed.

    Args:
        samples: its size.
        seed: called with a random operator's name before it draws.
        training: if false, dropout is off and norms use their running statistics without updating them.
        later: collects the deferred weight gradients of linear layers; None computes them in the backward pass.
        factors: ``id`` of a linear layer's weight → a callback for its input and its output gradient.
    """

    samples: int
    seed: Callable[[str], None]
    training: bool = True
    later: list[deferred.Weights] | None = None
    factors: Mapping[int, Callable[[Tensor, Tensor], None]] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Program:
    """A callable that computes some operators of a graph.

    Args:
        inputs: the outside operators that it reads, including other devices' variables, in the graph's order.
        outputs: the operators whose values it returns.
        parameters, buffers: names of those that it needs; a variable that is computed here is a parameter.
        batch: indices of the batch's tensors that it reads.
        written: the buffers that a training pass writes.
    """

    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    parameters: tuple[str, ...]
    buffers: tuple[str, ...]
    batch: tuple[int, ...]
    written: frozenset[str]
    _constants: tuple[Tensor, ...] = field(repr=False)
    _sizes: tuple[Any, ...] = field(repr=False)
    _module: fx.GraphModule = field(repr=False)

    def __call__(
        self,
        how: Pass,
        *,
        values: Mapping[str, Tensor],
        parameters: Mapping[str, Tensor],
        buffers: Mapping[str, Tensor],
        batch: Sequence[Tensor],
    ) -> dict[str, Tensor]:
        """The values of `outputs`. Gradients flow to `values` and `parameters`."""
        results = self._module(
            how,
            *(values[name] for name in self.inputs),
            *(parameters[name] for name in self.parameters),
            *(buffers[name] for name in self.buffers),
            *(batch[place] for place in self.batch),
            *self._constants,
            *(trace.evaluate(size, how.samples) for size in self._sizes),
        )
        return dict(zip(self.outputs, results, strict=True))


class Compiler:
    """Builds the program that computes `ops` (names in `graph`) and returns `outputs`.

    Raises:
        UserError: an operator of another segment writes in place what these read.
    """

    def __init__(
        self, traced: Trace, graph: OpGraph, ops: Sequence[str], outputs: Sequence[str], device: torch.device
    ) -> None:
        self._trace = traced
        self._graph = graph
        self._device = device
        self._outputs = tuple(outputs)
        self._variables = {op.name: op.parameters[0] for op in graph.ops if op.kind == "variable"}
        self._own_variables = {name for name in ops if name in self._variables}
        self._inside = {name for name in ops if name in traced.ops}
        self._needed = self._closure()
        self._fx = fx.Graph()
        self._nodes: dict[str, fx.Node] = {}
        self._run: fx.Node | None = None

    def _closure(self) -> list[str]:
        """All nodes to compute or to take as inputs, in execution order."""
        needed: set[str] = set()
        for name in self._inside:
            needed |= self._trace.prepared_for[name]
            for other in self._trace.after.get(name, ()):
                if other in self._trace.ops and other not in self._inside:
                    raise UserError(
                        f"{name} needs what {other} has written in place", hint="keep both on one device", value=name
                    )
        return [name for name in self._trace.nodes if name in needed]

    def program(self) -> Program:
        t = self._trace
        lifted = [name for name in self._needed if name in t.parameters]
        variable_of = {parameter: name for name, parameter in self._variables.items()}
        foreign = [n for n in lifted if variable_of.get(t.parameters[n]) not in (None, *self._own_variables)]
        inputs = self._inputs([variable_of[t.parameters[n]] for n in foreign])
        own = [n for n in lifted if n not in foreign]
        handed_out = [self._variables[n] for n in self._outputs if n in self._own_variables]
        parameters = tuple(dict.fromkeys((*(t.parameters[n] for n in own), *handed_out)))
        buffers = [n for n in self._needed if n in t.buffers]
        constants = [n for n in self._needed if n in t.constants]
        batch = [n for n in self._needed if n in t.batch]
        sizes = [n for n in self._needed if n in t.sizes]
        self._run = self._fx.placeholder("run")
        taken = {name: self._fx.placeholder(f"value_{k}") for k, name in enumerate(inputs)}
        held = {name: self._fx.placeholder(f"parameter_{k}") for k, name in enumerate(parameters)}
        for n in (*buffers, *batch, *constants, *sizes):
            self._nodes[n] = self._fx.placeholder(n)
        self._nodes |= {n: taken[variable_of[t.parameters[n]]] for n in foreign}
        self._nodes |= {n: held[t.parameters[n]] for n in own}
        self._nodes |= {n: node for n, node in taken.items() if n in t.ops}
        root = nn.Module()
        for name in self._needed:
            if name not in self._nodes:
                self._copy(t.nodes[name], root)
        for name in self._own_variables & set(self._outputs):
            self._nodes[name] = held[self._variables[name]]
        self._fx.output(tuple(self._nodes[name] for name in self._outputs))
        return Program(
            inputs=inputs,
            outputs=self._outputs,
            parameters=parameters,
            buffers=tuple(t.buffers[n] for n in buffers),
            batch=tuple(t.batch[n] for n in batch),
            written=frozenset(t.buffers[n] for n in buffers if n in t.written),
            _constants=tuple(t.constants[n].to(self._device) for n in constants),
            _sizes=tuple(t.nodes[n].meta["val"] for n in sizes),
            _module=fx.GraphModule(root, self._fx),
        )

    def _inputs(self, variables: Sequence[str]) -> tuple[str, ...]:
        wanted = {
            other for name in self._inside for other in self._trace.direct_ops(name) if other not in self._inside
        } | set(variables)
        return tuple(op.name for op in self._graph.ops if op.name in wanted)

    def _copy(self, node: fx.Node, root: nn.Module) -> None:
        """Add `node` to the program, with the wrapper that it needs at run time."""
        if node.op == "get_attr":
            target = str(node.target)
            setattr(root, target, self._moved(getattr(self._trace.root, target)))
            self._nodes[node.name] = self._fx.get_attr(target)
            return
        args = map_arg(node.args, lambda n: self._nodes[n.name])
        kwargs = map_arg(dict(node.kwargs), lambda n: self._nodes[n.name])
        args, kwargs = self._placed_arguments(node, args, kwargs)
        if isinstance(node.target, Opaque):
            seeded = node.target.seeded or node.name
            self._nodes[node.name] = self._fx.call_function(Whole(node.target), (self._run, seeded, *args))
            return
        wrapper = self._wrapper(node)
        if wrapper is not None:
            args = (self._run, node.name, node.target, *args)  # type: ignore[misc]
        elif node.kwargs.get("enable_gqa") and self._device.type != "cpu":
            wrapper = grouped_attention
        call = self._fx.call_function(wrapper or node.target, args, kwargs)  # type: ignore[arg-type]
        self._nodes[node.name] = call

    def _moved(self, attribute: Any) -> Any:
        """An inner graph (a ``no_grad`` or autocast region) for this device."""
        if not isinstance(attribute, fx.GraphModule):
            return attribute
        moved = copy.deepcopy(attribute)
        for module in moved.modules():
            if isinstance(module, fx.GraphModule):
                for node in module.graph.nodes:
                    node.args, node.kwargs = self._placed_arguments(node, node.args, node.kwargs)
                module.recompile()
        return moved

    def _placed_arguments(self, node: fx.Node, args: Any, kwargs: Any) -> tuple[Any, Any]:
        if trace.base_name(node) == "wrap_with_autocast":
            args = (self._device.type, *args[1:])
        return map_aggregate(args, self._placed), map_aggregate(kwargs, self._placed)

    def _placed(self, value: Any) -> Any:
        """Replace a captured device argument by this device."""
        return self._device if isinstance(value, torch.device) else value

    def _wrapper(self, node: fx.Node) -> Callable[..., Any] | None:
        if trace.is_random(node):
            return draw
        if trace.is_training_norm(node):
            return normalise
        if any(n.name in self._trace.buffers for n in trace.written_by(node)):
            return write
        if node.target is torch.ops.aten.linear.default and self._is_parameter(node.args[1]):
            return linear
        return None

    def _is_parameter(self, node: Any) -> bool:
        return isinstance(node, fx.Node) and node.name in self._trace.parameters


class Whole:
    """Calls an opaque operator, seeded like a random one."""

    def __init__(self, target: Opaque) -> None:
        self._target = target
        self.__name__ = self.__qualname__ = str(target)

    def __call__(self, how: Pass, name: str, *args: Any) -> Any:
        how.seed(name)
        return self._target(*args, training=how.training)


def draw(how: Pass, name: str, target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """A random operator, seeded; deterministic outside training where there is such a version of it."""
    if how.training:
        how.seed(name)
        return target(*args, **kwargs)
    kind = getattr(getattr(target, "overloadpacket", None), "__name__", "")
    if kind in trace.DROPOUTS:
        return target(args[0], args[1], False)
    if kind == trace.ATTENTION:
        args = (*args[:4], 0.0, *args[5:])
        kwargs = {key: value for key, value in kwargs.items() if key != "dropout_p"}
        return target(*args, **kwargs)
    how.seed(name)
    return target(*args, **kwargs)


def grouped_attention(query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Grouped-query attention. Keys are repeated where only the kernel that stores all scores could share them."""
    if not shares_keys(query):
        key, value = (t.repeat_interleave(query.shape[-3] // t.shape[-3], -3) for t in (key, value))
        kwargs = {**kwargs, "enable_gqa": False}
    return torch.ops.aten.scaled_dot_product_attention.default(query, key, value, *args, **kwargs)


def normalise(how: Pass, _: str, target: Callable[..., Any], *args: Any) -> Any:
    """A norm with running statistics."""
    name = getattr(getattr(target, "overloadpacket", None), "__name__", "")
    place = trace.TRAINING_ARGUMENT[name]
    return target(*args[:place], how.training, *args[place + 1 :])


def write(how: Pass, _: str, target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """An operator that writes a buffer: only while training."""
    return target(*args, **kwargs) if how.training else args[0]


def linear(how: Pass, _: str, target: Callable[..., Any], x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Any:
    """A linear layer that may defer its weight gradient, and may report its gradient factors."""
    later = how.later if how.training else None
    output = target(x, weight, bias) if later is None else deferred.linear(x, weight, bias, later)
    if id(weight) not in how.factors or not output.requires_grad:
        return output
    output.register_hook(partial(how.factors[id(weight)], x.detach()))
    return output.clone()  # it may be a view, which loses its hooks when it is written in place
