"""Before a GPU trains, compare it with the CPU on the operators of a transformer, forward and backward.

Drivers and young backends have returned wrong values without an error. A worker that did so would spoil the model of
every peer. The inputs are tiny, so the test takes about as long as loading the kernels, which training needs anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

from shoal.core.checks.machines import DeviceTrial
from shoal.devices import kernels
from shoal.devices.gpu import AUTOCAST, autocast, is_gpu, is_out_of_memory, widen
from shoal.devices.hardware import CHOICE, describe
from shoal.errors import UserError
from shoal.job import Job
from shoal.processes import lean_trial

TOLERANCES = {"float64": 1e-9, "float32": 5e-3, "float16": 1e-2, "bfloat16": 5e-2}
"""Precision → the largest relative error. That of float32 allows for TF32, which has the mantissa of float16."""
TOKENS = 32
WIDTH = 64
MUON_TOLERANCE = 0.1
"""Its iteration magnifies the rounding of 16-bit types."""

Check = Callable[[torch.device, str], str]
"""Returns what is wrong on a device at a precision; empty if nothing is."""


def _tokens(like: Tensor) -> Tensor:
    return (torch.arange(TOKENS) * 7 % 24).to(like.device)  # some twice, so that gradients accumulate


OPERATORS: dict[str, tuple[Callable[..., Tensor], Sequence[tuple[int, ...]]]] = {
    "matrix product": (F.linear, [(TOKENS, WIDTH), (WIDTH, WIDTH)]),
    "embedding": (lambda table: F.embedding(_tokens(table), table), [(TOKENS, WIDTH)]),
    "layer norm": (lambda x, weight: F.layer_norm(x, (WIDTH,), weight), [(TOKENS, WIDTH), (WIDTH,)]),
    "RMS norm": (lambda x, weight: F.rms_norm(x, (WIDTH,), weight, 1e-6), [(TOKENS, WIDTH), (WIDTH,)]),
    "SiLU": (F.silu, [(TOKENS, WIDTH)]),
    "cross entropy": (lambda x: F.cross_entropy(x, _tokens(x), reduction="none"), [(TOKENS, WIDTH)]),
    "attention": (lambda *qkv: F.scaled_dot_product_attention(*qkv, is_causal=True), [(1, 2, TOKENS, WIDTH)] * 3),
}
"""Name → the operator and the shapes of its inputs."""
FALLBACKS = {
    (True, False): "plain operators, which are slower and take more memory",
    (False, True): "float32, which is slower and takes more memory",
    (True, True): "plain operators and float32, which are slower and take more memory",
}
"""Whether operators are plain and the precision is wide → how to say so. They are tried in this order."""


def secure(device: torch.device, precision: str, job: Job) -> str:
    """Check a GPU, also on a miniature of the job's model. If it fails, this process takes the first of `FALLBACKS`
    that passes. Returns a note on that, or an empty string.

    Raises:
        UserError: none passes.
    """
    if not is_gpu(device):
        return ""
    trial = DeviceTrial(job)
    more = {"lean state with Muon": _compare_lean_steps} if job.optimizer.name == "muon" else {}
    try:
        self_test(device, precision, trial, more)
    except UserError as error:
        for (plain, wide), name in FALLBACKS.items():
            if wide and precision not in AUTOCAST:
                continue
            kernels.use_plain(plain)
            widen(device, wide)
            with suppress(UserError):
                self_test(device, "float32" if wide else precision, trial, more)
                return f"{error.problem}; it passes with {name}, so it trains with that"
        raise
    return ""


def self_test(
    device: torch.device, precision: str, trial: DeviceTrial | None = None, more: Mapping[str, Check] | None = None
) -> None:
    """Check a GPU in float32 and at this value of ``run.precision``. Leaves the default generators alone.

    Args:
        more: further checks, by name.

    Raises:
        UserError: an operator or the `trial` fails or differs from the CPU's; names the first.
    """
    if not is_gpu(device):
        return
    checks: dict[str, Check] = {}
    checks |= {name: partial(_compare, *operator) for name, operator in OPERATORS.items()}
    checks["AdamW"] = _compare_update
    checks |= more or {}
    if trial is not None:
        checks["a miniature of the model"] = trial.problem
    for each in dict.fromkeys(["float32", precision]):
        for name, check in checks.items():
            if problem := check(device, each):
                gpu = describe(device.type, device.index or 0)
                other = "" if each == "float32" else 'write run.precision = "float32", '
                raise UserError(
                    f"{gpu} failed the self-test: {name} in {each} {problem}",
                    hint=f"{other}update the driver and torch, or train on the CPU with {CHOICE}=cpu",
                )


def _compare_update(device: torch.device, precision: str) -> str:
    """What is wrong with the fused optimizer, if `device` has one."""
    if precision != "float32" or not kernels.has_fused_optimizers(device):
        return ""
    updates = []
    for place, fused in ((torch.device("cpu"), False), (device, True)):
        weight = torch.zeros(WIDTH, device=place)
        weight.grad = torch.linspace(-1.0, 2.0, WIDTH).to(place)
        try:
            torch.optim.AdamW([weight], eps=0.1, fused=fused).step()
        except RuntimeError as error:
            return _raised(error)
        updates.append(weight.cpu())
    return "" if torch.allclose(*updates, rtol=TOLERANCES["float32"]) else "has another result"


def _compare_lean_steps(device: torch.device, precision: str) -> str:
    """What is wrong with Muon's steps, its offloaded vectors or the working copies."""
    if precision == "float64":
        return ""
    expected = lean_trial.changes(torch.device("cpu"), "float32")
    try:
        actual = lean_trial.changes(device, precision)
    except RuntimeError as error:
        return _raised(error)
    error = float(torch.linalg.vector_norm(actual - expected) / torch.linalg.vector_norm(expected))
    return "" if error <= MUON_TOLERANCE else f"has a relative error of {error:.2g}"


def _raised(error: RuntimeError) -> str:
    if is_out_of_memory(error):
        return "ran out of memory, which other programs hold"
    return f"raised {type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"


def _compare(
    operator: Callable[..., Tensor], shapes: Sequence[tuple[int, ...]], device: torch.device, precision: str
) -> str:
    """What is wrong with `operator` on `device`; empty if nothing is."""
    generator = torch.Generator().manual_seed(0)
    dtype = torch.float64 if precision == "float64" else torch.float32
    inputs = [torch.randn(shape, dtype=dtype, generator=generator) for shape in shapes]
    expected = _passes(operator, [x.double() for x in inputs], "float64")
    try:
        results = _passes(operator, [x.to(device) for x in inputs], precision)
    except RuntimeError as error:
        return _raised(error)
    for k, (actual, reference) in enumerate(zip(results, expected, strict=True)):
        error = float(torch.linalg.vector_norm(actual - reference) / torch.linalg.vector_norm(reference))
        if not error <= TOLERANCES[precision]:
            return f"has a relative error of {error:.2g} in the {'backward' if k else 'forward'} pass"
    return ""


def _passes(operator: Callable[..., Tensor], inputs: list[Tensor], precision: str) -> list[Tensor]:
    """The output and the gradients of the inputs, in float64 on the host."""
    inputs = [x.detach().requires_grad_() for x in inputs]
    with torch.enable_grad(), autocast(inputs[0].device, precision):
        output = operator(*inputs)
    upstream = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).to(output.dtype).to(output.device)
    return [x.detach().cpu().double() for x in (output, *torch.autograd.grad(output, inputs, upstream))]
