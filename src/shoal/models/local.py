"""Local learning: each part of a model trains on its own loss, and no gradient crosses between parts.

Every part but the last ends in a small auxiliary *head* that predicts the model's output and is scored by the job's
loss. The activation goes to the next part detached. A pipeline split at these boundaries therefore sends only
activations, and no stage waits for a later one.

With gradients disabled the heads are skipped, and the loss is that of the last part.

Source: Guo et al., "Faster Multi-GPU Training with PPLL: A Pipeline Parallelism Framework Leveraging Local Learning",
arXiv 2411.12780.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from shoal.devices.torch_private import own_children, own_parameters
from shoal.errors import UserError
from shoal.models.losses import logits_of
from shoal.tensors import placeholders

Loss = Callable[[nn.Module, tuple[Tensor, ...]], tuple[Tensor, Any]]
End = tuple[Tensor, Any, Tensor]
"""A part's loss sum, number of targets and output activation."""
HeadMaker = Callable[[Tensor, Tensor], nn.Module]
"""Builds a head from one sample's activation and model output."""

HEADS = "local_heads"
KEY = "model.local"


class Heads(nn.ModuleList):
    """The heads of all parts but the last. `after` has the path of each part's last module."""

    def __init__(self, heads: Sequence[nn.Module], after: Sequence[str]) -> None:
        super().__init__(heads)
        self.after = tuple(after)

    def forward(self, x: Any) -> Any:
        """The identity, for sequential models that call every submodule."""
        return x


class Head(nn.Module):
    """Layer norm and a linear map, applied at every position or to the mean over positions.

    Args:
        width, outputs: numbers of input and output features.
        dim: the input's feature dimension.
        mean: average over positions first.
    """

    def __init__(self, width: int, outputs: int, *, dim: int = -1, mean: bool = False) -> None:
        super().__init__()
        self._dim, self._mean = dim, mean
        self.norm, self.out = nn.LayerNorm(width), nn.Linear(width, outputs, bias=False)
        nn.init.normal_(self.out.weight, std=0.02)

    def forward(self, x: Tensor) -> Tensor:
        x = x.movedim(self._dim, -1)
        if self._mean and x.ndim > 2:
            x = x.flatten(1, -2).mean(1)
        return self.out(self.norm(x))


def head(value: Tensor, output: Tensor) -> nn.Module:
    """The default head, for models with one prediction per token and for classifiers.

    Raises:
        UserError: the model's output has any other shape.
    """
    if output.ndim == value.ndim == 3 and output.shape[1] == value.shape[1]:
        return Head(value.shape[-1], output.shape[-1])
    if output.ndim == 2 and value.ndim >= 2:
        dim = 1 if value.ndim > 3 else -1  # images are channels-first
        return Head(value.shape[dim], output.shape[-1], dim=dim, mean=True)
    problem = f"no built-in head gives outputs {tuple(output.shape[1:])} from activations {tuple(value.shape[1:])}"
    raise UserError(problem, key=f"{KEY}.head", hint="name a factory head(activation, output) that returns a module")


def ends(layers: Sequence[str], parts: int) -> tuple[str, ...]:
    """Split the repeated `layers` evenly into `parts`, and return the last module of all parts but the last.

    Raises:
        UserError: there are fewer layers than parts.
    """
    repeated = [path for path in layers if path.rpartition(".")[2].isdigit()]
    if len(repeated) < parts:
        problem = f"the model has only {len(repeated)} layers to split"
        raise UserError(
            problem, key=f"{KEY}.parts", value=parts, hint="use fewer parts, or name modules in model.local.after"
        )
    return tuple(repeated[(k + 1) * len(repeated) // parts - 1] for k in range(parts - 1))


def attach(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], after: Sequence[str], make: HeadMaker) -> None:
    """Add a head for every part but the last, and untie parameters shared between parts.

    Args:
        batch: one sample, run through the model to find shapes.
        after: paths of the parts' last modules, in order.

    Raises:
        UserError: a module does not exist, returns no tensor, or has no suitable head.
    """
    known = dict(model.named_modules())
    for path in after:
        if path not in known:
            raise UserError(
                "no such module", key=f"{KEY}.after", value=path, hint="`shoal plan --layers` lists the modules"
            )
    _untie(model, after)
    seen: dict[str, Any] = {}
    with ExitStack() as stack, torch.no_grad():
        for path in dict.fromkeys(("", *after)):
            hook = known[path].register_forward_hook(lambda _, __, given, path=path: seen.__setitem__(path, given))
            stack.enter_context(hook)
        stack.callback(model.train, model.training)
        loss(model.eval(), batch)
    output = logits_of(seen[""])
    heads = [make(_first_tensor(seen[path], path), output) for path in after]
    model.add_module(HEADS, Heads(heads, after))


def detach(model: nn.Module) -> nn.Module:
    """Remove the heads from `model`."""
    own_children(model).pop(HEADS, None)
    return model


class LocalLoss:
    """The loss of a model with heads: the value of the last part's loss, with the gradients of all parts' losses."""

    def __init__(self, loss: Loss) -> None:
        self._loss = loss
        self.reports_accuracy: bool = getattr(loss, "reports_accuracy", False)

    def __call__(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Any]:
        if not torch.is_grad_enabled():
            return self._loss(model, batch)
        total, weight, found = self.apart(model, batch)
        for own, *_ in found:
            total = total + (own - own.detach())
        return total, weight

    def apart(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Any, list[End]]:
        """The last part's loss sum and number of targets, and an `End` for each other part."""
        found: list[End] = []
        heads: Any = getattr(model, HEADS)

        def end(head: nn.Module, path: str, module: nn.Module, args: Any, given: Any) -> Any:
            value = _first_tensor(given, path)
            own, weight = self._loss(_HeadOutput(model, head(value)), batch)  # type: ignore[arg-type]
            handed = _detached(given)
            found.append((own, weight, _first_tensor(handed, path)))
            return handed

        with ExitStack() as hooks:
            for head, path in zip(heads, heads.after, strict=True):
                hooks.enter_context(model.get_submodule(path).register_forward_hook(partial(end, head, path)))
            total, weight = self._loss(model, batch)
        return total, weight, found


class _HeadOutput:
    """Stands in for the model in a loss function, and returns a head's prediction."""

    def __init__(self, model: nn.Module, logits: Tensor) -> None:
        self._model, self._logits = model, logits

    def __call__(self, *_: Any, **__: Any) -> Any:
        return self._logits if getattr(self._model, "config", None) is None else SimpleNamespace(logits=self._logits)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)


def _first_tensor(given: Any, path: str) -> Tensor:
    """The first floating-point tensor in a module's output."""
    for value in given if isinstance(given, tuple | list) else (given,):
        if isinstance(value, Tensor) and value.is_floating_point():
            return value
    hint = "name modules that return a tensor, or a tuple that begins with one"
    raise UserError(f"{path} returns {type(given).__name__}", key=f"{KEY}.after", hint=hint)


def _detached(given: Any) -> Any:
    if isinstance(given, tuple | list):
        return type(given)(_detached(value) for value in given)
    return given.detach() if isinstance(given, Tensor) else given


def _untie(model: nn.Module, after: Sequence[str]) -> None:
    """Give each part a copy of any parameter that parts share, which would otherwise get gradients from several."""
    order = [path for path, _ in model.named_modules()]
    borders = [max(k for k, path in enumerate(order) if f"{path}.".startswith(f"{end}.")) for end in after]
    own: dict[tuple[int, nn.Parameter], nn.Parameter] = {}
    first: dict[nn.Parameter, int] = {}
    for place, module in enumerate(model.modules()):
        part = sum(place > border for border in borders)
        for name, parameter in own_parameters(module).items():
            if parameter is None or first.setdefault(parameter, part) == part:
                continue
            if (part, parameter) not in own:
                own[part, parameter] = placeholders.copy(parameter)
            own_parameters(module)[name] = own[part, parameter]
            config: Any = getattr(model, "config", None)
            if getattr(config, "tie_word_embeddings", False):
                config.tie_word_embeddings = False
