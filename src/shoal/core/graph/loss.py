"""The type of a loss function, and the validation of its result."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from shoal.errors import UserError

Loss = Callable[[nn.Module, tuple[Tensor, ...]], tuple[Tensor, Any]]


def total_and_weight(
    loss: Loss, model: nn.Module, batch: tuple[Tensor, ...], *, gradient: bool = True
) -> tuple[Tensor, Any]:
    """Call `loss` and check that it returns the sum over the batch's targets, and their number.

    A mean is refused: averaging the means of micro-batches with unequal numbers of targets would change the loss.

    Args:
        gradient: require the sum to have a gradient.

    Raises:
        UserError: it returns something else.
    """
    given: Any = loss(model, batch)
    name = getattr(loss, "__qualname__", type(loss).__name__)
    hint = "return (sum over the targets, their number)"
    if isinstance(given, Tensor | float | int):
        hint += '; cross_entropy and the like give the sum with reduction="sum"'
        raise UserError(f"{name} returned one number instead of two", key="model.loss", hint=hint)
    if not isinstance(given, tuple | list) or len(given) != 2:
        several = f" of {len(given)}" if isinstance(given, tuple | list) else ""
        raise UserError(f"{name} returned a {type(given).__name__}{several}", key="model.loss", hint=hint)
    total, weight = given
    if not isinstance(total, Tensor) or (gradient and not total.requires_grad):
        hint = "return the summed loss as a tensor, without item(), float() or detach()"
        raise UserError(f"the loss has no gradient in what {name} returned", key="model.loss", hint=hint)
    for what, value in (("sum", total), ("number", weight)):
        if isinstance(value, Tensor) and value.numel() != 1:
            problem = f"{name} returned a {what} of shape {tuple(value.shape)}"
            raise UserError(problem, key="model.loss", hint=hint)
    return total, weight
