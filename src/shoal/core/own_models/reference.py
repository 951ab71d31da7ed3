"""Checks that a factory builds the same model in every process, on every machine and in every session of a run.

Workers compare their parameters and buffers, and checkpoints hold them. But a model also consists of its code and its
plain attributes, such as a table from an unseeded generator. So the launcher of a new run records the results of one
pass in the plan, and every worker repeats that pass. It runs on the CPU with made-up weights and inputs, so it depends
on neither the device, the training so far nor the data.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.assembly import LoadedJob
from shoal.core.own_models.stand_ins import batch_specs, is_own, made_up_batch, stand_in, trial, uniform
from shoal.core.plan import ReferencePass, TensorSpec
from shoal.devices.torch_private import tree_leaves
from shoal.job import Job
from shoal.utils.randomness import own_randomness

TOLERANCE = 1e-3
"""Relative difference that always counts as rounding."""
MARGIN = 10
"""So does this multiple of the difference that the last bits of the weights make."""
PROJECTIONS = 16


def reference_pass(job: Job) -> ReferencePass | None:
    """None for a built-in model, and for one that cannot compute with made-up values.

    Raises:
        UserError: as `shoal.core.loading.load`.
    """
    if not is_own(job):
        return None
    loaded = loading.unloaded(job)
    for batch in batch_specs(loaded, 2):
        if (results := _results(loaded, batch)) is not None:
            return ReferencePass(batch=batch, results=results, integers=_integers(loaded.model), draws=_draws())
    return None


def refuse_other_model(loaded: LoadedJob, reference: ReferencePass) -> None:
    """Raise a `UserError` if the newly built model of `loaded` does not reproduce `reference`."""
    results = _results(loaded, reference.batch)
    if results is None or (distance := _distance(results, reference.results)) <= TOLERANCE:
        return
    if _integers(loaded.model) != reference.integers:  # the handshake compares those, and a checkpoint restores them
        return
    repeated = _results(loaded, reference.batch, seed=0 if _draws() == reference.draws else 1)
    if repeated is None or _distance(repeated, results) > TOLERANCE / 100:  # the pass is random by itself
        return
    rounded = _results(loaded, reference.batch, is_perturbed=True)
    if rounded is None or distance <= MARGIN * _distance(rounded, results):
        return
    raise loaded.task.job.error(
        "model.factory",
        "it does not build the same model each time: with equal weights and inputs, a pass gives other results than"
        " when the run began",
        hint="seed its generators, as in np.random.default_rng(0), or keep such values with register_buffer;"
        " if its code has changed, restore it or start a new run",
    )


def _results(
    loaded: LoadedJob, batch: Sequence[TensorSpec], *, seed: int = 0, is_perturbed: bool = False
) -> tuple[float, ...] | None:
    """The loss, followed by projections of the model's outputs. None if the pass fails or overflows."""
    with suppress(Exception), trial(loaded.model, seed), torch.no_grad():  # training reports a real failure
        model = stand_in(loaded.model).eval()
        if is_perturbed:
            _perturb(model)
        projections = _projected_outputs(model)
        total, _ = loaded.loss(model, made_up_batch(batch))
        results = (float(total), *projections.tolist())
        return results if all(map(math.isfinite, results)) else None
    return None


def _projected_outputs(model: nn.Module) -> Tensor:
    """Sums to which the model adds its outputs. So do its modules, if the loss calls them directly."""
    projections = torch.zeros(PROJECTIONS, dtype=torch.float64)
    depth = 0

    def enter(*_: object) -> None:
        nonlocal depth
        depth += 1

    def leave(module: nn.Module, args: object, output: Any) -> None:
        nonlocal depth
        depth -= 1
        for leaf in tree_leaves(output) if depth == 0 else ():
            if isinstance(leaf, Tensor) and leaf.is_floating_point():
                values = leaf.flatten().nan_to_num(0.0, 0.0, 0.0) * uniform([leaf.numel()])
                padded = nn.functional.pad(values, (0, -len(values) % PROJECTIONS))
                projections.add_(padded.view(-1, PROJECTIONS).sum(0, dtype=torch.float64))

    for module in model.modules():
        if not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
            module.register_forward_pre_hook(enter)
            module.register_forward_hook(leave)
    return projections


def _perturb(model: nn.Module) -> None:
    """Change the last bits of the weights."""
    for weight in {parameter.data_ptr(): parameter for parameter in model.parameters()}.values():
        if weight.is_floating_point():
            weight.add_(weight * uniform(weight.shape, start=1).mul_(2 * torch.finfo(weight.dtype).eps))


def _distance(results: Sequence[float], expected: Sequence[float]) -> float:
    """The larger relative difference of the losses and of the outputs. A loss may be near zero by chance."""
    of_losses = abs(results[0] - expected[0]) / max(1.0, abs(expected[0]))
    return max(of_losses, math.dist(results[1:], expected[1:]) / (math.hypot(*expected[1:]) or 1.0))


def _integers(model: nn.Module) -> str:
    tensors = (*model.parameters(), *model.buffers())
    return loading.digest_of([tensor for tensor in tensors if not tensor.is_floating_point()])


def _draws() -> str:
    with own_randomness():
        return loading.digest_of([torch.empty(64).bernoulli_(0.5), torch.randn(64).sign(), torch.randperm(64)])
