"""The graph for ``plan.layers``: modules that the model applies in sequence, each run unchanged as one operator.

The first gets the arguments with which the loss function calls the model, and each other its predecessor's output (a
tuple is unpacked). The loss function sees a stand-in for the model that returns the last output. A trial on the batch
checks that this equals the model.

The modules may branch on values, loop and write in place. They have no tensor-parallel regions, and their weight
gradients cannot be deferred by a zero-bubble schedule.
"""

from __future__ import annotations

import difflib
import operator
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any

import torch
from torch import Tensor, fx, nn

from shoal.core.graph.operators import measure
from shoal.core.graph.operators.export import PREFIX, Loss
from shoal.core.graph.operators.opaque import WholeLoss, WholeModule
from shoal.core.graph.operators.trace import PerSample, Shaped, Trace
from shoal.errors import UserError
from shoal.tensors.copies import deep_copy

KEY = "plan.layers"
TOLERANCE = 1e-4


def compose(
    model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], paths: Sequence[str], *, autocast: bool
) -> tuple[Trace, dict[str, measure.Cost]]:
    """The graph of a training pass with one operator per module, and their costs, measured by running them.

    Raises:
        UserError: the modules leave out parameters, do not return tensors, or in sequence differ from the model.
    """
    _check_complete(model, paths)
    traced = _Composer(model, loss, batch, paths).trace()
    with _running():
        costs = measure.measure(traced, model, autocast=autocast, batch=batch)
    _check_equal(traced, model, loss, batch)
    for name in traced.ops:
        dtype = getattr(torch, costs[name].dtype, torch.float32)
        traced.nodes[name].meta["val"] = Shaped(costs[name].shape, dtype)
    return traced, costs


def expand(model: nn.Module, patterns: Sequence[str]) -> tuple[str, ...]:
    """Paths of the modules that match the patterns, in the patterns' order; ``*`` does not match a dot.

    Raises:
        UserError: a pattern fits no module.
    """
    known = [path for path, _ in model.named_modules() if path]
    expanded = []
    for pattern in patterns:
        fitting = [path for path in known if _fits(path, pattern)]
        if not fitting:
            near = difflib.get_close_matches(pattern, known, n=1) or known[:1]
            raise UserError("no such module", key=KEY, value=pattern, hint=f"did you mean {', '.join(near)}?")
        expanded += fitting
    return tuple(expanded)


def _fits(path: str, pattern: str) -> bool:
    parts = path.split(".")
    wanted = pattern.split(".")
    return len(parts) == len(wanted) and all(map(fnmatchcase, parts, wanted, strict=True))


def _check_complete(model: nn.Module, paths: Sequence[str]) -> None:
    inside = set(chain.from_iterable(model.get_submodule(path).parameters() for path in paths))
    missing = [name for name, p in model.named_parameters() if p not in inside]
    if missing:
        more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise UserError(
            f"the modules leave out parameter {missing[0]}{more}", key=KEY, value=list(paths), hint="name all modules"
        )


class _Called(Exception):
    """The loss function has called the model."""


class _Listener(nn.Module):
    """A stand-in for the model that captures its arguments."""

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        raise _Called(*((None, a) for a in args), *kwargs.items())


def _arguments(loss: Loss, batch: tuple[Tensor, ...]) -> list[tuple[str | None, int]]:
    """(keyword, index in the batch) of each argument with which the loss function calls the model."""
    try:
        loss(_Listener(), batch)
    except _Called as called:
        places = {id(t): k for k, t in enumerate(batch)}
        if called.args and all(id(a) in places for _, a in called.args):
            return [(key, places[id(a)]) for key, a in called.args]
    raise UserError(
        "the loss function calls the model with something that is not a tensor of the batch",
        key="model.loss",
        hint="call model(...) with tensors of the batch as they are, and change them inside the first module",
    )


class _Composer:
    """Builds the graph as ``torch.export`` would: parameters, buffers and the batch are its inputs."""

    def __init__(self, model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], paths: Sequence[str]) -> None:
        self._model = model
        self._loss = loss
        self._batch = batch
        self._paths = paths
        self._graph = fx.Graph()
        self._nodes: dict[str, fx.Node] = {}
        self._parameters: dict[str, str] = {}
        self._buffers: dict[str, str] = {}
        self._lifted: dict[Tensor, fx.Node] = {}

    def trace(self) -> Trace:
        inputs = _arguments(self._loss, self._batch)
        self._lift("parameter", dict(self._model.named_parameters()), self._parameters)
        self._lift("buffer", dict(self._model.named_buffers()), self._buffers)
        batch = [self._placeholder(f"batch_{k}", t, batched=True) for k, t in enumerate(self._batch)]
        values = [batch[place] for _, place in inputs]
        keywords = tuple(key for key, _ in inputs)
        outputs = None
        for path, outputs in zip(self._paths, self._outputs(inputs), strict=True):
            values = self._module(path, keywords, values, outputs)
            keywords = (None,) * len(values)
        loss = self._add(WholeLoss(self._loss, outputs), (*values, *batch))
        total, weight = (self._add(operator.getitem, (loss, k)) for k in range(2))
        self._graph.output((total, weight))
        lifted = {*self._parameters, *self._buffers, *(n.name for n in batch)}
        return Trace(
            root=fx.GraphModule(nn.Module(), self._graph),
            nodes=self._nodes,
            parameters=self._parameters,
            buffers=self._buffers,
            constants={},
            batch={node.name: k for k, node in enumerate(batch)},
            sizes=frozenset(),
            ops=frozenset(self._nodes.keys() - lifted),
            after={},
            loss=total.name,
            weight=weight.name,
            written=frozenset(self._buffers),
        )

    def _lift(self, kind: str, tensors: dict[str, Tensor], names: dict[str, str]) -> None:
        for k, (name, tensor) in enumerate(tensors.items()):
            node = self._lifted[tensor] = self._placeholder(f"{kind}_{k}", tensor)
            names[node.name] = name

    def _placeholder(self, name: str, tensor: Tensor, *, batched: bool = False) -> fx.Node:
        node = self._graph.placeholder(name)
        shape = (PerSample(1, 0), *tensor.shape[1:]) if batched else tuple(tensor.shape)
        node.meta["val"] = Shaped(shape, tensor.dtype)
        return self._nodes.setdefault(node.name, node)

    def _outputs(self, inputs: Sequence[tuple[str | None, int]]) -> list[int | None]:
        """Run the modules to find the length of the tuple that each returns; None for a single tensor."""
        counts: list[int | None] = []
        values = tuple(self._batch[place] for key, place in inputs if key is None)
        named = {key: self._batch[place] for key, place in inputs if key is not None}
        with torch.no_grad(), _running():
            for path in self._paths:
                out = deep_copy(self._model.get_submodule(path)).eval()(*values, **named)
                several = isinstance(out, tuple | list)
                counts.append(len(out) if several else None)
                values = tuple(out) if several else (out,)
                named = {}
        return counts

    def _module(
        self, path: str, keywords: tuple[str | None, ...], values: Sequence[fx.Node], outputs: int | None
    ) -> list[fx.Node]:
        module = self._model.get_submodule(path)
        try:
            target = WholeModule(path, module, keywords)
        except (TypeError, RuntimeError) as error:
            raise UserError(f"module {path} cannot be copied: {error}", key=KEY) from error
        tensors = [self._lifted[t] for t in (*module.parameters(), *module.buffers())]
        node = self._add(target, (*values, *tensors))
        nodes = [node] if outputs is None else [self._add(operator.getitem, (node, k)) for k in range(outputs)]
        for each in (node, *nodes):
            each.meta["nn_module_stack"] = {path: (PREFIX + path, type(module))}
        return nodes

    def _add(self, target: Any, args: tuple[Any, ...]) -> fx.Node:
        node = self._graph.call_function(target, args)
        return self._nodes.setdefault(node.name, node)


@contextmanager
def _running() -> Iterator[None]:
    """Turn errors of the modules into `UserError`s with their location, and restore the random generator."""
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    except UserError as error:  # drop the context that torch has appended
        raise UserError(error.problem, key=error.key, value=error.value, hint=error.hint) from None
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        raise UserError(
            f"the modules cannot be run in sequence: {type(error).__name__}: {error} ({where.filename}:{where.lineno})",
            key=KEY,
            hint="name modules that each accept the previous one's output",
        ) from error


def _check_equal(traced: Trace, model: nn.Module, loss: Loss, batch: tuple[Tensor, ...]) -> None:
    """Refuse modules that leave out something the model does between them. Dropout is off: the trial runs twice."""
    reference = deep_copy(model).eval()
    named = {**dict(reference.named_parameters()), **dict(reference.named_buffers())}
    tensors = {node: named[name] for node, name in (*traced.parameters.items(), *traced.buffers.items())}
    tensors |= {node: batch[place] for node, place in traced.batch.items()}
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        expected, _ = loss(reference, batch)
        torch.default_generator.manual_seed(0)
        actual, _ = _Trial(traced.root).run(*tensors.values(), enable_io_processing=False)
    if not torch.allclose(actual, expected.to(actual.dtype), rtol=TOLERANCE, equal_nan=True):
        raise UserError(
            f"these modules in sequence give a loss of {float(actual):g}, the model one of {float(expected):g}",
            key=KEY,
            hint="name modules between which the model does nothing else",
        )


class _Trial(fx.Interpreter):
    def call_function(self, target: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return target(*args, training=False) if target is not operator.getitem else target(*args, **kwargs)
