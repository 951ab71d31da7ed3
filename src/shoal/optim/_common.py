"""What the optimizer files share: how options are checked, and how an optimizer is made with them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Annotated

from pydantic import Field
from torch import nn, optim

from shoal.utils.registry import Options

Decay = Annotated[float, Field(ge=0, lt=1)]
"""The decay rate of a running mean: 0 forgets at once."""

Epsilon = Annotated[float, Field(gt=0)]
"""Keeps the division finite. With 0, an element whose gradients are all zero (a row of an embedding) becomes 0/0."""


class OptimOptions(Options):
    """Options of an optimizer; unknown keys are refused. `lr` and `weight_decay` belong to the job itself."""

    @property
    def vectors(self) -> int | None:
        """How many vectors of the parameter's size and dtype the optimizer keeps; None if only a step can tell."""
        return None


class AdamOptions(OptimOptions):
    """Adam's and AdamW's; `betas` are the decay rates of the first and second moment."""

    betas: tuple[Decay, Decay] = (0.9, 0.999)
    eps: Epsilon = 1e-8
    amsgrad: bool = False

    @property
    def vectors(self) -> int:
        return 3 if self.amsgrad else 2


def fused(params: Sequence[nn.Parameter]) -> bool:
    """Whether torch can update all of `params` with one fused kernel per optimizer step.

    Measured on flat float32 vectors of 10³ to 3·10⁶ elements, on a CPU with one thread, against the faster of torch's
    other two paths: 0.25-0.75 of the time for Adam and AdamW, 0.7-0.95 for SGD with momentum.

    On a CPU the last elements of a vector, those that do not fill 64 bytes, go through scalar code whose results may
    differ in the last bit. In vectors padded to 64 bytes, as blocks are, the bits do not depend on the layout.
    """
    return all(p.is_floating_point() and p.device.type in ("cpu", "cuda") for p in params)


def strategy_of(kind: Callable[..., optim.Optimizer]) -> Callable[..., optim.Optimizer]:
    """Makes a `kind` with the options of a job, and with a fused kernel if it knows of such."""
    may_fuse = "fused" in signature(kind).parameters

    def make(
        params: Sequence[nn.Parameter], *, lr: float, weight_decay: float, options: OptimOptions
    ) -> optim.Optimizer:
        kernel = {"fused": fused(params)} if may_fuse else {}
        return kind(params, lr=lr, weight_decay=weight_decay, **kernel, **options.model_dump())

    return make
