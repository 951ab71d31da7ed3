"""Run one stage of a model with the model's own code, for batches of any shape.

The stage calls the whole model. Layers of earlier stages compute nothing and return NaNs of the right shape, so the
code between the layers still builds masks and positions. When this stage's first layer is called, the received
activations are written into its arguments; when the next stage's first layer is called, the pass ends with that call's
arguments. Any other value that leaks across a cut makes the loss NaN rather than silently wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy as shallow_copy
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph.spans import Span
from shoal.devices.gpu import in_turn
from shoal.devices.torch_private import (
    new_fake_mode,
    non_persistent_buffers,
    own_buffers,
    own_parameters,
    tree_flatten,
    tree_leaves,
    tree_map_only,
    tree_unflatten,
    view_base,
    without_dispatch_modes,
)
from shoal.errors import UserError
from shoal.hub.transformers_private import experts_implementation, set_experts_implementation
from shoal.tensors.copies import deep_copy
from shoal.tensors.storage import is_stand_in, stand_in

_KEPT_SHAPES = 1024
_CONFIRMATIONS = 3
"""Shapes that a layer must preserve before it is assumed to preserve all."""
_PLAIN = (bool, int, float, str, type(None))
_MISSING = object()
_OTHER_PATH = 'keep these layers in one stage, or write plan.name = "data-parallel"'


class WrongShape(ValueError):
    """The received activation at `position` does not fit the batch."""

    def __init__(self, position: int, got: Sequence[int], expected: Sequence[int]) -> None:
        super().__init__(f"got {tuple(got)}, expected {tuple(expected)}")
        self.position = position


class _Stop(BaseException):
    """Ends the pass at the next stage. Not an `Exception`, so that the model's code does not catch it."""


def keep_only(model: nn.Module, parameters: Collection[str], buffers: Collection[str], device: torch.device) -> None:
    """Unregister all other parameters and persistent buffers of `model`. They stay as plain attributes, parameters
    without their memory, since the code between the layers may look at them."""
    named = (*model.named_parameters(), *model.named_buffers())
    stay = {id(tensor) for name, tensor in named if name in parameters or name in buffers}
    for module in model.modules():
        for name, p in list(own_parameters(module).items()):
            if p is not None and id(p) not in stay:
                del own_parameters(module)[name]
                vars(module)[name] = stand_in(p, device)
        for name, b in list(own_buffers(module).items()):
            if b is not None and id(b) not in stay and name not in non_persistent_buffers(module):
                del own_buffers(module)[name]
                vars(module)[name] = b.to(device)


@contextmanager
def borrowing(model: nn.Module, span: Span, values: Mapping[str, Tensor]) -> Iterator[None]:
    """In this context `model` uses these `values` for the parameters that other stages train."""
    with ExitStack() as stack:
        for name, aliases in span.borrowed.items():
            for alias in aliases:
                path, _, leaf = alias.rpartition(".")
                stack.enter_context(_attribute(model.get_submodule(path), leaf, values[name]))
        yield


@contextmanager
def _attribute(module: nn.Module, name: str, value: Any) -> Iterator[None]:
    """Temporarily set an instance attribute, which hides a parameter or a method of that name."""
    attributes = vars(module)
    before = attributes.get(name, _MISSING)
    attributes[name] = value
    try:
        yield
    finally:
        if before is _MISSING:
            del attributes[name]
        else:
            attributes[name] = before


class Runner:
    """Runs `span` of a model, or of copies of it."""

    def __init__(self, span: Span) -> None:
        self._span = span
        self._signatures = dict[str, int | None]()
        self._kinds: dict[Hashable, int] = {}
        self._outputs: dict[Hashable, Any] = {}
        self._preserved: dict[Hashable, list[tuple[list[Any], Any] | None]] = {}
        """Kind of call → its output for each shape so far; None where that was not shaped like the first input."""

    def for_span(self, span: Span) -> Runner:
        """A runner of another span of the same model, which shares the known output shapes of skipped layers."""
        other = shallow_copy(self)
        other._span = span
        return other

    def __call__(
        self,
        model: nn.Module,
        compute: Callable[[], Any],
        taken: Sequence[Tensor],
        seed: Callable[[str], None],
    ) -> Any:
        """The activations for the next stage; in the last stage what `compute` returns.

        Args:
            compute: calls the model, once.
            taken: the activations from the previous stage.
            seed: called with a name before random numbers may be drawn.

        Raises:
            WrongShape: one of `taken` does not fit this batch.
            UserError: the model takes another path through its layers than when it was planned.
        """
        span = self._span
        given = list[Tensor]()
        calls = Counter[str]()
        begun = not span.takes
        depth = 0

        def hooks(path: str) -> tuple[Callable[..., None], Callable[..., None]]:
            def enter(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
                nonlocal begun, depth
                depth += 1
                if depth > 1:
                    return
                if not begun and path not in span.before:
                    begun = True
                    skipping.close()
                    _fill(_arguments(path, args, kwargs, span.takes), taken)
                if path in span.after:
                    given.extend(_arguments(path, args, kwargs, span.gives))
                    raise _Stop
                calls[path] += 1
                if path in span.cuts:
                    seed(f"{path} {calls[path]}")

            def leave(*_: Any) -> None:
                nonlocal depth
                depth -= 1
                if not depth and path in span.cuts:
                    seed(f"{path} {calls[path]} done")

            leave.shoal_passive = True  # type: ignore[attr-defined]
            return enter, leave

        with ExitStack() as stack, ExitStack() as skipping:
            for path in (*span.before, *span.own, *span.after):
                module = model.get_submodule(path)
                enter, leave = hooks(path)
                if path in span.before and self._signature(path, module) is not None:
                    skipping.enter_context(_attribute(module, "forward", self._stub(path, module)))
                stack.enter_context(module.register_forward_pre_hook(enter, with_kwargs=True, prepend=True))
                stack.enter_context(module.register_forward_hook(leave))
            seed("")
            try:
                result = compute()
            except _Stop:
                return given
        if not begun or span.after:
            missed = span.after[0] if begun else span.own[0]
            raise UserError(f"the model did not call {missed}, where a stage begins", key="plan.name", hint=_OTHER_PATH)
        return result

    def _signature(self, path: str, module: nn.Module) -> int | None:
        """A number shared by layers with equal output shapes; None for one without parameters, which is not skipped."""
        if path not in self._signatures:
            parts = [(type(m), m.extra_repr(), *_settings(m)) for m in module.modules()]
            has_parameters = any(_weights(m) for m in module.modules())
            self._signatures[path] = self._kinds.setdefault(tuple(parts), len(self._kinds)) if has_parameters else None
        return self._signatures[path]

    def _stub(self, path: str, module: nn.Module) -> Callable[..., Any]:
        forward = vars(module).get("forward", _MISSING)

        def stub(*args: Any, **kwargs: Any) -> Any:
            leaves, layout = tree_flatten((args, kwargs))
            descriptions = tuple(map(_described, leaves))
            key = (
                self._signatures[path],
                module.training,
                torch.is_autocast_enabled(_device(leaves).type),
                descriptions,
            )
            if key not in self._outputs:
                if len(self._outputs) >= _KEPT_SHAPES:
                    self._outputs.clear()
                kind = (*key[:-1], tuple(_described(leaf, shape=False) for leaf in leaves))
                self._outputs[key] = self._output(kind, leaves, partial(_output_like, module, forward, leaves, layout))
            outputs, layout = self._outputs[key]
            return tree_unflatten([leaf() if isinstance(leaf, _Blank) else leaf for leaf in outputs], layout)

        return stub

    def _output(
        self, kind: Hashable, leaves: Sequence[Any], trace: Callable[[], tuple[list[Any], Any]]
    ) -> tuple[list[Any], Any]:
        """The result of `trace`. That is slow, so it is inferred for a layer that has always preserved its shape."""
        first = next((_Blank(leaf) for leaf in leaves if isinstance(leaf, Tensor)), None)
        earlier = self._preserved.setdefault(kind, [])
        if len(earlier) >= _CONFIRMATIONS and all(earlier) and (example := earlier[0]) is not None:
            return [first if isinstance(leaf, _Blank) else leaf for leaf in example[0]], example[1]
        outputs, layout = trace()
        if len(earlier) < _CONFIRMATIONS:
            alike = all(leaf is None or (isinstance(leaf, _Blank) and leaf.matches(first)) for leaf in outputs)
            earlier.append((outputs, layout) if alike else None)
        return outputs, layout


class _Blank:
    """Makes NaN-filled tensors with the layout of a given one."""

    def __init__(self, like: Tensor) -> None:
        self._layout = tuple(like.shape), tuple(like.stride())
        self._dtype = like.dtype
        self._device = like.device

    def matches(self, other: _Blank | None) -> bool:
        return other is not None and (self._layout, self._dtype) == (other._layout, other._dtype)

    def __call__(self) -> Tensor:
        shape, stride = self._layout
        options: dict[str, Any] = {"dtype": self._dtype, "device": self._device}
        tensor = torch.empty(shape, **options) if 0 in stride else torch.empty_strided(shape, stride, **options)
        return tensor.fill_(torch.nan if tensor.is_floating_point() else 0)


def _output_like(module: nn.Module, forward: Any, leaves: Sequence[Any], layout: Any) -> tuple[list[Any], Any]:
    """The flattened output of `module`, with a `_Blank` for each tensor. It is found by running a copy without weights:
    on fake tensors, or on real ones if it branches on values.

    Args:
        forward: the module's own instance attribute of that name, if it had one.
    """
    device = _device(leaves)

    def run() -> tuple[list[Any], Any]:
        args, kwargs = tree_unflatten(tree_map_only(Tensor, torch.zeros_like, list(leaves)), layout)
        outputs, structure = tree_flatten(copy.forward(*args, **kwargs))
        return [_Blank(leaf) if isinstance(leaf, Tensor) else leaf for leaf in outputs], structure

    def copied() -> nn.Module:
        with _attribute(module, "forward", None if forward is _MISSING else forward):
            weights = [weight for part in module.modules() for weight in _weights(part).values()]
            replica = deep_copy(
                module, {id(w): nn.Parameter(stand_in(w, device), requires_grad=False) for w in weights}
            )
        for part, other in zip(module.modules(), replica.modules(), strict=True):
            own_parameters(other).update(
                {name: vars(other).pop(name) for name in _weights(part) if name in vars(other)}
            )
        if forward is _MISSING:
            del vars(replica)["forward"]
        return replica

    with in_turn(device), without_dispatch_modes(), torch.no_grad():
        copy = copied()
        with suppress(Exception), new_fake_mode():
            return run()
        copy = copied()
        if _compute_experts_by(copy, "batched_mm"):
            with suppress(Exception), new_fake_mode():
                return run()
            _compute_experts_by(copy := copied(), "eager")
        return run()


def _compute_experts_by(copy: nn.Module, implementation: str) -> bool:
    """Change how the experts of a Hugging Face layer compute; False if it has none. By default they use torch's grouped
    product, which takes neither fake float32 weights nor stand-ins."""
    configs: list[Any] = [getattr(module, "config", None) for module in copy.modules()]
    grouped = [config for config in configs if experts_implementation(config) not in (None, "eager")]
    for config in grouped:
        set_experts_implementation(config, implementation)
    return bool(grouped)


def _weights(module: nn.Module) -> Mapping[str, Tensor]:
    """The module's own parameters, including those that `keep_only` has unregistered."""
    gone = {name: value for name, value in vars(module).items() if is_stand_in(value)}
    return {name: p for name, p in own_parameters(module).items() if p is not None} | gone


def _settings(module: nn.Module) -> Iterator[Hashable]:
    yield from (tuple(weight.shape) for weight in _weights(module).values())
    for name, value in vars(module).items():
        if isinstance(value, _PLAIN) and name not in ("training", "layer_idx"):
            yield name, value


def _described(leaf: Any, *, shape: bool = True) -> Hashable:
    if isinstance(leaf, Tensor):
        return tuple(leaf.shape) if shape else leaf.ndim, leaf.dtype
    return leaf if isinstance(leaf, _PLAIN) else type(leaf)


def _device(leaves: Sequence[Any]) -> torch.device:
    return next((leaf.device for leaf in leaves if isinstance(leaf, Tensor)), torch.device("cpu"))


def _arguments(path: str, args: tuple[Any, ...], kwargs: dict[str, Any], positions: Sequence[int]) -> list[Tensor]:
    """The activations that cross a cut."""
    leaves = tree_leaves((args, kwargs))
    tensors = [leaves[k] for k in positions if k < len(leaves) and isinstance(leaves[k], Tensor)]
    if len(tensors) != len(positions):
        problem = f"the model calls {path} with other arguments than when the run was planned"
        raise UserError(problem, key="plan.name", hint=_OTHER_PATH)
    return tensors


def _fill(arguments: Sequence[Tensor], taken: Sequence[Tensor]) -> None:
    """Write `taken` into `arguments` in place: the model may have other references, such as a skip connection."""
    for position, (argument, value) in enumerate(zip(arguments, taken, strict=True)):
        if argument.shape != value.shape:
            raise WrongShape(position, value.shape, argument.shape)
        base = view_base(argument)
        if base.grad_fn is not None:  # it was computed from parameters that this device holds for another stage
            base.detach_()
        argument.copy_(value)
