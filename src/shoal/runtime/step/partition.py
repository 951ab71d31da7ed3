"""Reduces a model to the stages that one device computes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import nn

from shoal.core import loading
from shoal.core.graph.modules.eager import keep_only
from shoal.core.graph.operators.slicing import sliced
from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan, Segment
from shoal.errors import UserError
from shoal.job import Job
from shoal.utils.torch_private import own_buffers, own_parameters

if TYPE_CHECKING:
    from shoal.core.graph.operators.capture import Captured


def partition(
    job: Job, plan: Plan, whole: LoadedJob, mine: Sequence[Segment], specs: Sequence[BlockSpec], device: torch.device
) -> tuple[LoadedJob, Captured | None]:
    """`whole` with only the parameters and buffers of the segments `mine`, and the operator graph if they need it.

    What stays keeps its name; a tied parameter stays wherever it is used.

    Raises:
        UserError: the model is not the one that was planned.
    """
    trained = {piece.name for spec in specs for piece in spec.slices}
    spans = [segment.span for segment in mine if segment.span is not None]
    if spans:
        if loading.model_digest(whole.model) != plan.model_digest:
            raise UserError("the model is not the one that was planned", hint="make the plan from this model")
        parameters = trained.union(*(span.parameters for span in spans))
        keep_only(whole.model, parameters, {name for span in spans for name in span.buffers}, device)
        return whole, None
    captured = loading.capture_operators(job, whole).split(plan.splits)
    if captured.graph.digest() != plan.graph_digest:
        hint = "install one version of torch everywhere"
        raise UserError("the model's graph is not the one that was planned", hint=hint)
    ops = [op for segment in mine for op in segment.ops]
    sent = {edge.value for route in plan.routes for edge in route.edges}  # older plans send frozen parameters too
    copies = {name for segment in mine for name in captured.graph.frozen_inputs(segment.ops)} - sent
    model = _pruned(whole.model, captured.parameters(ops) | trained | copies, captured.buffers(ops))
    return replace(whole, model=model), captured


def _pruned(model: nn.Module, parameters: set[str], buffers: set[str]) -> nn.Module:
    """For programs, which do not run the modules' own code."""
    model = sliced(model, parameters)
    stay = {id(p) for name, p in model.named_parameters() if name in parameters}
    for path, module in model.named_modules():
        for name, p in list(own_parameters(module).items()):
            if p is not None and id(p) not in stay:
                own_parameters(module)[name] = None
        for name, b in list(own_buffers(module).items()):
            if b is not None and f"{path}.{name}".removeprefix(".") not in buffers:
                own_buffers(module)[name] = None
    return model
