"""Reduces a model to the stages that one device computes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from torch import nn

from shoal import ingredients as loading
from shoal.errors import UserError
from shoal.graph.slicing import sliced
from shoal.ingredients import Ingredients
from shoal.job import Job
from shoal.plan import BlockSpec, Plan, Segment

if TYPE_CHECKING:
    from shoal.graph.capture import Captured


def partition(
    job: Job, plan: Plan, whole: Ingredients, mine: Sequence[Segment], specs: Sequence[BlockSpec]
) -> tuple[Ingredients, Captured | None]:
    """`whole` with only the parameters and buffers of the segments `mine`, and the graph if they need it."""
    captured = _captured(job, plan, whole)
    return replace(whole, model=_pruned(whole.model, captured, mine, specs)), captured


def _pruned(model: nn.Module, captured: Captured, mine: Sequence[Segment], specs: Sequence[BlockSpec]) -> nn.Module:
    """`model` without what only other devices need, so that it can be larger than any device.

    What stays keeps its name; a tied parameter stays wherever it is used.
    """
    ops = [op for segment in mine for op in segment.ops]
    parameters = captured.parameters(ops) | {piece.name for spec in specs for piece in spec.slices}
    buffers, model = captured.buffers(ops), sliced(model, parameters)
    stay = {id(p) for name, p in model.named_parameters() if name in parameters}
    for path, module in model.named_modules():
        for name, p in list(module._parameters.items()):
            if p is not None and id(p) not in stay:
                module._parameters[name] = None
        for name, b in list(module._buffers.items()):
            if b is not None and f"{path}.{name}".removeprefix(".") not in buffers:
                module._buffers[name] = None
    return model


def _captured(job: Job, plan: Plan, ingredients: Ingredients) -> Captured:
    captured = loading.capture(job, ingredients).split(plan.splits)
    if captured.graph.digest() != plan.graph_digest:
        raise UserError(
            "the model's graph is not the one that was planned", mend="install one version of torch everywhere"
        )
    return captured
