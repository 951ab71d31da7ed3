"""Checks that activation checkpointing gives a model the gradients that it has without.

Recomputation restores torch's generator, but a layer may draw from another one, or read state that its first run has
changed. So two micro-batches are computed both ways; the second shows what the first has left behind. The generators'
states are compared too, because a draw may only rarely change a result, as when a layer is dropped.
"""

from __future__ import annotations

import threading  # noqa: TID251 - only to tell which thread builds a model
import warnings
from collections.abc import Generator, Hashable
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils.checkpoint import CheckpointError

from shoal import memory
from shoal.core import loading
from shoal.core.assembly import LoadedJob
from shoal.core.graph import fake_tensors
from shoal.core.graph.modules.recomputing import checkpointed, recomputing
from shoal.core.own_models.stand_ins import batch_specs, is_own, made_up_batch, stand_in, trial
from shoal.job import Job
from shoal.utils.imports import resolve
from shoal.utils.randomness import other_generator_states

TOLERANCE = 1e-3
"""Relative difference of a gradient that counts as rounding."""
NOISE = 1e-5
"""So does this fraction of the largest gradient: some are zero but for rounding."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a model should not be checkpointed. Unless it `is_proven`, the gradients could not be compared."""

    cause: str
    is_proven: bool


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The gradients, summed over the parameters of each shape, and the states of the generators."""

    gradients: list[Tensor]
    generators: list[bytes]


_obstacles: dict[Hashable, Obstacle | None] = {}  # a pool plans again at each change of its members


def obstacle(job: Job, loaded: LoadedJob, *, by_block: bool) -> Obstacle | None:
    """None if checkpointing leaves the gradients of the job's model as they are, or if the model is built in.

    Args:
        loaded: as for planning; its model may have fake tensors.
        by_block: only the repeated layers are recomputed, and not whole stages.
    """
    if not is_own(job):
        return None
    factory = resolve(job.model.factory, key="model.factory", base=job.base)
    key = factory, job.model_dump_json(include={"model", "data"}), by_block
    if key not in _obstacles:
        try:
            is_fake = fake_tensors.has_fake_parameters(loaded.model)
            _obstacles[key] = _compared(_without_weights(job, loaded) if is_fake else loaded, by_block)
        except Exception as error:
            line = str(error).strip().partition("\n")[0][:160]
            _obstacles[key] = Obstacle(f"its trial failed ({type(error).__name__}: {line})", is_proven=False)
    return _obstacles[key]


def _compared(loaded: LoadedJob, by_block: bool) -> Obstacle | None:
    batch, plain = _plain_outcome(loaded)
    try:
        cause = _difference(_outcome(loaded, batch, by_block=by_block), plain)
    except CheckpointError:
        cause = "a layer computes something else when it runs again"
    if not cause:
        return None
    if _difference(_outcome(loaded, batch), plain):
        return Obstacle("the model's gradients are not reproducible, so they cannot be compared", is_proven=False)
    return Obstacle(cause, is_proven=True)


def _plain_outcome(loaded: LoadedJob) -> tuple[tuple[Tensor, ...], _Outcome]:
    """A batch that the model accepts, and its outcome without checkpointing."""
    with suppress(Exception):
        batch = made_up_batch(batch_specs(loaded, 2)[0])
        return batch, _outcome(loaded, batch)
    batch = loading.sample_batch(loaded, 2)
    return batch, _outcome(loaded, batch)


def _outcome(loaded: LoadedJob, batch: tuple[Tensor, ...], *, by_block: bool | None = None) -> _Outcome:
    """Of two micro-batches on a new stand-in; without checkpointing if `by_block` is None."""
    with trial(loaded.model), torch.enable_grad():
        model = stand_in(loaded.model).train()
        gradients: dict[Hashable, Tensor] = {}
        for parameter in model.parameters():
            if parameter.requires_grad:
                if (key := (parameter.shape, parameter.dtype)) not in gradients:
                    gradients[key] = torch.zeros_like(parameter)
                parameter.grad = gradients[key]
        loss = checkpointed(model, loaded.loss) if by_block is False else loaded.loss
        for _ in range(2):
            with recomputing(model) if by_block else nullcontext():
                total, _ = loss(model, tuple(tensor.clone() for tensor in batch))
            total.backward()
        outcome = _Outcome([*gradients.values()], other_generator_states(model))
    if by_block is None and not 0 < sum(float(gradient.norm()) for gradient in outcome.gradients) < torch.inf:
        raise ArithmeticError("made-up weights give no usable gradient")
    return outcome


def _difference(outcome: _Outcome, plain: _Outcome) -> str:
    """Empty if there is none."""
    noise = NOISE * max(gradient.norm() for gradient in plain.gradients)
    pairs = zip(outcome.gradients, plain.gradients, strict=True)
    if outcome.generators != plain.generators:
        return "a layer draws other random numbers when it runs again, as they are not from torch's default generator"
    if not all((got - expected).norm() <= TOLERANCE * expected.norm() + noise for got, expected in pairs):
        return "a layer gives other gradients when it runs again"
    return ""


def _without_weights(job: Job, loaded: LoadedJob) -> LoadedJob:
    """The job's model with real attributes, but without memory for its large parameters."""
    job = job.with_values({"model.weights": None, "model.adapt.frozen": "float32"})
    with warnings.catch_warnings(action="ignore"):
        return loading.skeleton(job, within=_large_on_meta(), weights=False, corpus=loaded.corpus)


@contextmanager
def _large_on_meta() -> Generator[None]:
    thread = threading.get_ident()

    def replaced(module: nn.Module, name: str, parameter: Any) -> Any:
        if threading.get_ident() != thread or type(parameter) is not nn.Parameter or parameter.is_meta:
            return None
        is_replaced = parameter.is_floating_point() and memory.is_large(parameter)
        return nn.Parameter(parameter.to("meta"), parameter.requires_grad) if is_replaced else None

    with register_module_parameter_registration_hook(replaced):
        yield
