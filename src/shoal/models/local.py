"""Parts that learn by losses of their own: no gradient goes from one part of a model to the one before it.

At the end of every part but the last a small *head* guesses what the model is to give, the job's own loss judges it,
and the part learns by that alone. Its value goes on to the next part without history. So a pipeline that is cut where
parts end sends values only, and no stage waits for a later one.

Where no gradients are wanted the heads are not computed: the model's loss is that of its last part.

Source: Guo et al., "Faster Multi-GPU Training with PPLL: A Pipeline Parallelism Framework Leveraging Local Learning",
arXiv 2411.12780.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import UserError
from shoal.models.losses import logits_of
from shoal.utils import placeholders

Loss = Callable[[nn.Module, tuple[Tensor, ...]], tuple[Tensor, Any]]
End = tuple[Tensor, Any, Tensor]
"""Of a part: the sum of its losses, the number of targets, and the value that it hands on."""
HeadMaker = Callable[[Tensor, Tensor], nn.Module]
"""From what a part hands on and what the model gives, for one sample, to what guesses the latter from the former."""

HEADS = "local_heads"
KEY = "model.local"


class Heads(nn.ModuleList):
    """Of all parts but the last. `after`: the path of the module with which each of them ends."""

    def __init__(self, heads: Sequence[nn.Module], after: Sequence[str]) -> None:
        super().__init__(heads)
        self.after = tuple(after)

    def forward(self, x: Any) -> Any:
        """Nothing, for models that apply all of their modules in a row."""
        return x


class Head(nn.Module):
    """A norm and a linear map, at every position or of the mean over positions.

    Args:
        width: of the value that it reads.
        outputs: numbers that it gives.
        dim: of the value's width.
        mean: give one answer for all positions.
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
    """For token models, whose every position has an answer, and for classifiers.

    Raises:
        UserError: the model gives something else.
    """
    if output.ndim == value.ndim == 3 and output.shape[1] == value.shape[1]:
        return Head(value.shape[-1], output.shape[-1])
    if output.ndim == 2 and value.ndim >= 2:
        dim = 1 if value.ndim > 3 else -1  # pictures have their channels before the places
        return Head(value.shape[dim], output.shape[-1], dim=dim, mean=True)
    problem = f"no head is known that makes {tuple(output.shape[1:])} of {tuple(value.shape[1:])}"
    raise UserError(problem, key=f"{KEY}.head", hint="name a factory of your own: head(value, output) gives a module")


def ends(layers: Sequence[str], parts: int) -> tuple[str, ...]:
    """The modules with which all parts but the last end, where the repeated `layers` of a model are shared out evenly.

    Raises:
        UserError: there are fewer than parts.
    """
    repeated = [path for path in layers if path.rpartition(".")[2].isdigit()]
    if len(repeated) < parts:
        problem = f"the model has {len(repeated)} layers that could be shared out"
        raise UserError(
            problem, key=f"{KEY}.parts", value=parts, hint="write less, or name modules in model.local.after"
        )
    return tuple(repeated[(k + 1) * len(repeated) // parts - 1] for k in range(parts - 1))


def attach(model: nn.Module, loss: Loss, batch: tuple[Tensor, ...], after: Sequence[str], make: HeadMaker) -> None:
    """Give `model` a head for every part but the last. What several parts share becomes each one's own.

    Args:
        batch: one sample, which is computed to see shapes.
        after: paths of the modules with which parts end, in their order.

    Raises:
        UserError: there is no such module, it gives no tensor, or there is no head for it.
    """
    known = dict(model.named_modules())
    for path in after:
        if path not in known:
            raise UserError(
                "no such module", key=f"{KEY}.after", value=path, hint="`shoal plan --layers` lists the model's"
            )
    _untie(model, after)
    seen: dict[str, Any] = {}
    paths = dict.fromkeys(("", *after))
    hooks = [
        known[path].register_forward_hook(lambda _, __, given, path=path: seen.__setitem__(path, given))
        for path in paths
    ]
    training = model.training
    try:
        with torch.no_grad():
            loss(model.eval(), batch)
    finally:
        model.train(training)
        for hook in hooks:
            hook.remove()
    output = logits_of(seen[""])
    heads = [make(_main(seen[path], path), output) for path in after]
    model.add_module(HEADS, Heads(heads, after))


def detach(model: nn.Module) -> nn.Module:
    """The model without its heads, as others know it."""
    model._modules.pop(HEADS, None)
    return model


class LocalLoss:
    """The loss of a model with heads. Its value is that of the last part, its gradient that of all."""

    def __init__(self, loss: Loss) -> None:
        self._loss = loss

    def __call__(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Any]:
        if not torch.is_grad_enabled():
            return self._loss(model, batch)
        total, weight, found = self.apart(model, batch)
        for own, *_ in found:
            total = total + (own - own.detach())
        return total, weight

    def apart(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Any, list[End]]:
        """(sum of losses, number of targets) of the last part, and the ends of the others."""
        found: list[End] = []
        heads: Any = getattr(model, HEADS)

        def end(head: nn.Module, path: str, given: Any) -> Any:
            value = _main(given, path)
            own, weight = self._loss(_Guess(model, head(value)), batch)  # type: ignore[arg-type]
            handed = _without_history(given)
            found.append((own, weight, _main(handed, path)))
            return handed

        with _hooked(model, heads, end):
            total, weight = self._loss(model, batch)
        return total, weight, found


@contextmanager
def _hooked(model: nn.Module, heads: Any, end: Callable[[nn.Module, str, Any], Any]) -> Iterator[None]:
    """Meanwhile what a part hands on is what `end` makes of it."""
    hooks = [
        model.get_submodule(path).register_forward_hook(
            lambda _, __, given, head=head, path=path: end(head, path, given)
        )
        for head, path in zip(heads, heads.after, strict=True)
    ]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


class _Guess:
    """Stands for the model where a loss function calls it, and gives what a head has guessed."""

    def __init__(self, model: nn.Module, guess: Tensor) -> None:
        self._model, self._guess = model, guess

    def __call__(self, *_: Any, **__: Any) -> Any:
        return self._guess if getattr(self._model, "config", None) is None else SimpleNamespace(logits=self._guess)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)


def _main(given: Any, path: str) -> Tensor:
    """What a module gives, or the first of several such things."""
    for value in given if isinstance(given, tuple | list) else (given,):
        if isinstance(value, Tensor) and value.is_floating_point():
            return value
    hint = "name modules that give a tensor, or a tuple that begins with one"
    raise UserError(f"{path} gives {type(given).__name__}", key=f"{KEY}.after", hint=hint)


def _without_history(given: Any) -> Any:
    if isinstance(given, tuple | list):
        return type(given)(_without_history(value) for value in given)
    return given.detach() if isinstance(given, Tensor) else given


def _untie(model: nn.Module, after: Sequence[str]) -> None:
    """A parameter that modules of several parts share becomes each part's own: it would have a gradient from both."""
    order = [path for path, _ in model.named_modules()]
    borders = [max(k for k, path in enumerate(order) if f"{path}.".startswith(f"{end}.")) for end in after]
    own: dict[tuple[int, nn.Parameter], nn.Parameter] = {}
    first: dict[nn.Parameter, int] = {}
    for place, module in enumerate(model.modules()):
        part = sum(place > border for border in borders)
        for name, parameter in module._parameters.items():
            if parameter is None or first.setdefault(parameter, part) == part:
                continue
            if (part, parameter) not in own:
                own[part, parameter] = placeholders.copy(parameter)
            module._parameters[name] = own[part, parameter]
            config: Any = getattr(model, "config", None)
            if getattr(config, "tie_word_embeddings", False):
                config.tie_word_embeddings = False
