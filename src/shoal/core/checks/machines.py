"""Whether this machine computes an architecture as others do: its GPU as a CPU, and its torch as another release."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import numpy as np
import torch
from torch import nn

from shoal.core.checks.settings import is_checked
from shoal.core.checks.trials import Result, Trials, architecture, distance_between
from shoal.core.checks.verdicts import isolated
from shoal.core.tasks import load_task
from shoal.devices import kernels
from shoal.devices.gpu import AUTOCAST, is_out_of_memory
from shoal.job import Job
from shoal.models import hugging_face, miniature
from shoal.models.frozen.compact import Kind
from shoal.models.frozen.stored import small_gpu_tiles
from shoal.models.gpt import GPT
from shoal.models.losses import logits_of

LEAST_TOLERANCE = 5e-3
"""It allows for TF32, which has the mantissa of float16."""
MARGIN = 4.0
"""A GPU's error in 16 bits may be this multiple of the CPU's."""
ROUTING_TOLERANCE = 0.5
"""In 16 bits, rounding may send a few tokens to other experts."""
REFERENCE_TOLERANCE = 1e-3
TRIAL_TILE = 512
"""Fewer elements than the larger matrices of a miniature have."""
_CPU = torch.device("cpu")
_REFERENCE_TOKENS = 16


class DeviceTrial:
    """Compares a forward and backward pass of a miniature of the job's model on a device with one on the CPU."""

    def __init__(self, job: Job) -> None:
        adapt = job.model.adapt
        self._fused = job.model.has_lean_kernels
        self._frozen: Kind | None = adapt.frozen if adapt.name == "lora" and adapt.frozen != "float32" else None
        self._trials: Trials | None = None
        self._on_cpu: dict[str, Result] = {}
        if is_checked(job) and load_task(job).checked:
            with isolated(), suppress(miniature.NoMiniature):
                self._trials = Trials(job)

    def problem(self, device: torch.device, precision: str) -> str:
        """What is wrong on `device`; empty if nothing is, or if there is nothing to compare with."""
        if (trials := self._trials) is None or precision == "float64":
            return ""
        with isolated(), torch.enable_grad(), small_gpu_tiles(TRIAL_TILE):
            try:
                expected = self._cpu_result(trials, "float32")
                own_error = distance_between(self._cpu_result(trials, precision), expected)
            except RuntimeError:
                return ""
            try:
                fused = self._fused and not kernels.are_plain()
                error = distance_between(
                    trials.result_on(device, precision, fused=fused, frozen=self._frozen), expected
                )
            except (RuntimeError, TypeError, ValueError) as failure:
                if is_out_of_memory(failure):
                    return "ran out of memory, which other programs hold"
                return f"raised {miniature.describe(failure)}"
        least = ROUTING_TOLERANCE if precision in AUTOCAST and trials.has_experts else LEAST_TOLERANCE
        return "" if error <= max(least, MARGIN * own_error) else f"has a relative error of {error:.2g}"

    def _cpu_result(self, trials: Trials, precision: str) -> Result:
        if precision not in self._on_cpu:
            self._on_cpu[precision] = trials.result_on(_CPU, precision, fused=False, frozen=self._frozen)
        return self._on_cpu[precision]


def reference_pass(job: Job) -> list[float]:
    """Some logits of a miniature of the job's language model, or else of the built-in GPT. Neither its weights nor its
    input depend on torch or on the job's data."""
    with isolated(), torch.no_grad():
        if is_checked(job) and load_task(job).continues_text:
            with suppress(Exception):  # the run reports a model that cannot be used
                real = architecture(job)[0]
                build = partial(hugging_face.from_config, type(real))
                config = miniature.configuration(real.config, build, sequence=0, longest=_REFERENCE_TOKENS)
                return _logits(build(config))
        return _logits(GPT(vocab=miniature.TOKENS, sequence=_REFERENCE_TOKENS, layers=2, width=32, heads=2))


def _logits(model: nn.Module) -> list[float]:
    generator = np.random.RandomState(0)
    for _, parameter in sorted(model.named_parameters(), key=lambda named: named[0]):
        if parameter.is_floating_point():
            values = generator.normal(float(parameter.ndim == 1), 0.05, tuple(parameter.shape))
            parameter.copy_(torch.as_tensor(values))
    logits = logits_of(model.eval()(torch.arange(4, 4 + _REFERENCE_TOKENS)[None]))[0, :, 4:8]
    return logits.nan_to_num().flatten().tolist()


def is_same_pass(own: list[float], other: list[float]) -> bool:
    """Whether two results of `reference_pass` differ at most by rounding."""
    if len(own) != len(other):
        return False
    return distance_between([torch.tensor(own)], [torch.tensor(other)]) <= REFERENCE_TOLERANCE
