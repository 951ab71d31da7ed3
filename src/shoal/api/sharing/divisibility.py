"""Tests whether members may divide a script's batches, by comparing the gradient of a batch with those of its halves.

A weighted mean of the halves must give the whole. Any weight will do, since a mean over tokens weights the halves by
their lengths. Sums, in-batch negatives and batch normalisation fail. Each parameter is compared by itself, so that a
small term of the loss is not hidden by a large one.

Only a friend's script is tested, before it joins. The host's is the same, and takes no further pass.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.api.sharing.constant_noise import ConstantNoise
from shoal.api.sharing.notes import say
from shoal.api.sharing.reader import SampleBatch
from shoal.api.sharing.rows import Division, Rows
from shoal.api.sharing.weights import TrainableWeights, sample
from shoal.errors import UserError
from shoal.utils.randomness import own_randomness

SAMPLED_VALUES = 1 << 14
"""Of each parameter's gradient."""
ATTEMPTS = 16
"""So many batches are tried while gradients are not finite, as before a loss scaler has found its scale."""
CPU_ROUNDING = 1e-5
TF32_ROUNDING = 1e-3
HALF_ROUNDING = 2e-2
"""A parameter's gradient may err by this fraction of all gradients, and by the root of this fraction of its own."""
REPEATED_ROUNDING = 10
"""A loss is still random if swapping the halves changes its gradient by more than this multiple of the rounding."""
NOISE_MULTIPLE = 3.0
NOISY_LENGTH_TOLERANCE = 0.35
"""If a loss stays random, a difference must be this multiple of the noise. A sum shows more clearly in the gradient's
length, which it changes by a half."""
ALL_PARAMETERS = "the model"

Gradient = dict[str, Tensor]
"""A parameter's name → a sample of its gradient."""
Passes = Generator[Any, None, Gradient]


class DivisionTest:
    """Tests the loss with which a script trains `weights` on `rows`.

    Attributes:
        is_passed: dividing a batch leaves its gradient as it is. A batch of one row cannot show that.
    """

    def __init__(self, rows: Rows, weights: TrainableWeights) -> None:
        self._rows = rows
        self._parameters = weights.named
        self._noise = ConstantNoise()
        self.is_passed = rows.division is Division.ROWS

    def batches(self) -> Generator[Any]:
        """The script must run a backward pass on each batch before it asks for the next, and must not learn from them.

        Raises:
            UserError: the members would divide batches, and that changes the gradient.
        """
        rows = self._rows
        if min(rows.micro, len(rows.dataset)) < 2:
            return
        say("testing whether batches can be divided; the next few passes learn nothing")
        changed = yield from self._changed_parameter()
        self.is_passed = changed is None
        if changed is not None and not rows.keeps_micro_batches:
            causes = "as with a summed loss, in-batch negatives or batch normalisation"
            problem = f"this script cannot join, since dividing a batch changes the gradient of {changed}, {causes}"
            remedy = "or accumulate several batches with a Trainer or Accelerate, which members then take whole"
            raise UserError(problem, hint=f"in every member's script, use a mean over independent rows, {remedy}")

    def _changed_parameter(self) -> Generator[Any, None, str | None]:
        for attempt in range(ATTEMPTS):
            batch = SampleBatch(self._rows, attempt)
            places = [*range(len(batch))]
            first = places[: len(batch) // 2]
            second = places[len(batch) // 2 :]
            gradients: list[Gradient] = []
            for part in (places, first, second):
                gradients.append((yield from self._gradient(batch, part)))
                if not _flat(gradients[-1]).isfinite().all():
                    break
            if len(gradients) == 3 and _flat(gradients[-1]).isfinite().all():
                whole, one, other = gradients
                rounding = self._rounding()
                mean = _nearest_mean(whole, one, other)
                changed = _most_changed(whole, mean, (one, other), rounding)
                if changed is None:
                    return None
                swapped = yield from self._gradient(batch, second + first)
                if (_flat(whole) - _flat(swapped)).norm() <= REPEATED_ROUNDING * rounding * _flat(whole).norm():
                    return changed
                return ALL_PARAMETERS if _exceeds_noise(_flat(whole), _flat(mean), _flat(swapped)) else None
        raise UserError(f"the gradients of {ATTEMPTS} batches or of their halves were not finite")

    def _gradient(self, batch: SampleBatch, places: list[int]) -> Passes:
        """Hooks see the gradients before the script clips or clears them."""
        gradient = {name: _sampled(each).zero_() for name, each in self._parameters.items()}
        with ExitStack() as changes:
            for name, parameter in self._parameters.items():
                if parameter.requires_grad:
                    changes.enter_context(parameter.register_hook(partial(_add_sample, gradient[name])))
            changes.enter_context(own_randomness())
            changes.enter_context(torch.compiler.set_stance("force_eager"))
            changes.enter_context(self._noise)
            yield batch.part(places)
        return gradient

    def _rounding(self) -> float:
        """A Trainer's language model gets the widest limit, which admits the balancing loss of a mixture of experts."""
        if self._noise.has_half_precision or self._rows.division is Division.ROWS:
            return HALF_ROUNDING
        is_on_cpu = all(each.is_cpu for each in self._parameters.values())
        return CPU_ROUNDING if is_on_cpu else TF32_ROUNDING


def _add_sample(total: Tensor, gradient: Tensor | None) -> None:
    if gradient is not None:
        total += _sampled(gradient.to_dense())


def _sampled(tensor: Tensor) -> Tensor:
    return sample(tensor, SAMPLED_VALUES).real.to(torch.float64, copy=True)


def _flat(gradient: Gradient) -> Tensor:
    return torch.cat([*gradient.values()])


def _nearest_mean(whole: Gradient, one: Gradient, other: Gradient) -> Gradient:
    """The weighted mean of `one` and `other` that is nearest to `whole`."""
    direction = _flat(one) - _flat(other)
    weight = float(((_flat(whole) - _flat(other)) @ direction / (direction @ direction)).nan_to_num().clamp(0.0, 1.0))
    return {name: other[name].lerp(one[name], weight) for name in whole}


def _most_changed(whole: Gradient, mean: Gradient, halves: tuple[Gradient, ...], rounding: float) -> str | None:
    """The parameter in which `mean` is furthest from `whole`, if that is more than `rounding` explains."""
    floor = rounding * max(float(_flat(half).norm()) for half in halves)
    excess = {
        name: float((whole[name] - mean[name]).norm() - math.sqrt(rounding) * max(half[name].norm() for half in halves))
        for name in whole
    }
    name = max(excess, key=excess.__getitem__)
    return name if excess[name] > floor else None


def _exceeds_noise(whole: Tensor, mean: Tensor, repeated: Tensor) -> bool:
    """Whether `mean` is further from `whole` than a `repeated` pass with other random numbers can explain."""
    length = whole.norm()
    is_far = (whole - mean).norm() > NOISE_MULTIPLE * (whole - repeated).norm()
    length_limit = max(NOISY_LENGTH_TOLERANCE * length, NOISE_MULTIPLE * (length - repeated.norm()).abs())
    return bool(is_far or (length - mean.norm()).abs() > length_limit)
