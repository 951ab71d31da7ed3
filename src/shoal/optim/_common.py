"""Option models and construction shared by the optimizers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from inspect import signature
from typing import Annotated

from pydantic import Field
from torch import nn, optim

from shoal.devices.kernels import has_fused_optimizers
from shoal.utils.registry import Options

Decay = Annotated[float, Field(ge=0, lt=1)]
"""The decay rate of an exponential moving average."""

Epsilon = Annotated[float, Field(gt=0)]
"""Keeps the division finite. With 0, an element whose gradients are all zero (a row of an embedding) becomes 0/0."""


class OptimOptions(Options):
    """Options of an optimizer; unknown keys are refused. `lr` and `weight_decay` belong to the job itself."""

    @property
    def vectors(self) -> int | None:
        """State vectors of the parameter's size and dtype; None if unknown before the first step."""
        return None


class AdamOptions(OptimOptions):
    """Options of Adam and AdamW.

    Args:
        betas: decay rates of the first and second moment.
        eps: added to the square root of the second moment.
        amsgrad: use the running maximum of the second moment, at the cost of a third state vector.
    """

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

    On a CPU, trailing elements that do not fill 64 bytes go through scalar code whose last bit may differ. Buckets are
    padded to 64 bytes, so their results do not depend on the layout.
    """
    return all(p.is_floating_point() and has_fused_optimizers(p.device) for p in params)


def strategy_of(kind: Callable[..., optim.Optimizer]) -> Callable[..., optim.Optimizer]:
    """A factory that constructs `kind` from a job's options, with the fused kernel if it has one."""
    may_fuse = "fused" in signature(kind).parameters

    def make(
        params: Sequence[nn.Parameter], *, lr: float, weight_decay: float, options: OptimOptions
    ) -> optim.Optimizer:
        kernel = {"fused": fused(params)} if may_fuse else {}
        return kind(params, lr=lr, weight_decay=weight_decay, **kernel, **options.model_dump())

    return make
