"""The device layer, part three: the fused kernels that torch and bitsandbytes have for a device."""

from __future__ import annotations

import inspect
import logging
import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache, partial
from importlib.util import find_spec

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from shoal.devices.gpu import AUTOCAST, has_streams, is_gpu, precision_on, prefers_float16, working_dtype
from shoal.devices.hardware import stores_attention_scores
from shoal.utils.installation import pip_command
from shoal.utils.system import IS_WINDOWS

SHAPE_STEP = 64
TRITONS = {"2.10": "3.6", "2.11": "3.6", "2.12": "3.7", "2.13": "3.7", "2.14": "3.8", "2.16": "3.9"}
"""A release of torch → that of Triton which it needs."""
NO_COMPILER = "TORCHDYNAMO_DISABLE"
_plain: list[ExitStack] = []
planning_for_gpu = ContextVar("planning_for_gpu", default="")
"""The kernels, "fused" or "math", of the GPU that a pass on the CPU stands for; see `as_on`."""


@contextmanager
def as_on(kinds: Collection[str]) -> Iterator[None]:
    """For planners: a pass takes the memory that it may take on these kinds of device. A GPU has larger tiles. It saves
    repeated keys, an additive mask, and either the inputs of norms or the attention scores."""
    kernel = "fused" if {*kinds} - {"cpu"} else ""
    if any(map(stores_attention_scores, kinds)):
        kernel = "math"
    token = planning_for_gpu.set(kernel)
    try:
        with plain_attention() if kernel == "math" else nullcontext():
            yield
    finally:
        planning_for_gpu.reset(token)


def use_plain(wanted: bool) -> None:
    """If `wanted`, this process uses no fused kernels, because one of them cannot be trusted."""
    if wanted and not _plain:
        _plain.append(ExitStack())
        _plain[0].enter_context(plain_attention())
    elif not wanted and _plain:
        _plain.pop().close()


def are_plain() -> bool:
    return bool(_plain)


def plain_attention() -> AbstractContextManager[object]:
    """A context in which attention, in all threads, stores its scores."""
    return sdpa_kernel(SDPBackend.MATH)


def fastest_dtype(device: torch.device) -> torch.dtype:
    """The type of the fastest matrix products on `device` that can be trusted. An emulated one is slower than
    float32."""
    precision = "float16" if prefers_float16(device) else precision_on(device, "auto")
    return (None if are_plain() else working_dtype(device, precision)) or torch.float32


def has_fused_optimizers(device: torch.device) -> bool:
    return device.type == "cpu" or (device.type == "cuda" and not are_plain())


def has_fused_rms_norm(device: torch.device) -> bool:
    """Whether `torch.nn.functional.rms_norm` is one kernel in both passes."""
    return device.type == "cuda" and not are_plain()


def fuses_grouped_attention(device: torch.device, dtype: torch.dtype, head_width: int) -> bool:
    """Whether ``enable_gqa`` keeps attention on a fused kernel. On CUDA only the 16-bit flash kernel has it."""
    return device.type != "cuda" or _has_flash_attention(device, dtype, head_width)


def _has_flash_attention(device: torch.device, dtype: torch.dtype, head_width: int) -> bool:
    if device.type != "cuda" or dtype not in AUTOCAST.values() or head_width > 192:
        return False
    has_flash = torch.backends.cuda.is_flash_attention_available() and torch.backends.cuda.flash_sdp_enabled()
    return has_flash and torch.cuda.get_device_capability(device)[0] >= 8


def variable_length_attention(
    device: torch.device, dtype: torch.dtype, head_width: int
) -> Callable[..., Tensor] | None:
    """Causal attention within packed segments, with the arguments of `torch.nn.attention.varlen.varlen_attn`; None
    if torch has no such kernel for these inputs."""
    return _varlen() if head_width % 8 == 0 and _has_flash_attention(device, dtype, head_width) else None


@cache
def _varlen() -> Callable[..., Tensor] | None:
    from torch.nn.attention import varlen

    kernel: Callable[..., Tensor] = varlen.varlen_attn  # type: ignore[assignment]
    is_recent = {"scale", "window_size", "enable_gqa"} <= {*inspect.signature(kernel).parameters}
    return partial(kernel, window_size=(-1, 0), enable_gqa=True) if is_recent else None


def gains_from_compiling(device: torch.device) -> bool:
    """Whether compiled blocks are expected to be clearly faster on `device` than Shoal's eager ones."""
    return device.type == "cuda"


def compiler_problem(device: torch.device) -> str:
    """The reason why nothing can be compiled for the GPU `device`; empty if none is known."""
    if not has_streams(device):
        return f"Shoal does not compile for {device.type}"
    if find_spec("triton") is None:
        return f"Triton is not installed; {_windows_remedy()}" if IS_WINDOWS else "Triton is not installed"
    if device.type == "cuda" and torch.version.hip is None and torch.cuda.get_device_capability(device)[0] < 7:
        return "this card is too old for Triton"
    return ""


def _windows_remedy() -> str:
    """torch for Windows comes without Triton, and each of its releases needs another."""
    release = ".".join(torch.__version__.split(".")[:2])
    if release not in TRITONS:
        return f"install the version of triton-windows that its README names for torch {release}"
    return f"run `{pip_command('install', f'triton-windows=={TRITONS[release]}.*')}`"


def suits_compiled_code(weight: Tensor) -> bool:
    """Whether code that was compiled for another weight may read this one. A GPU's assumes that weights are aligned,
    which a view into a bucket need not be."""
    return not is_gpu(weight.device) or weight.data_ptr() % 16 == 0


def rounded_rows(device: torch.device, count: int) -> int:
    """`count`, rounded up on a GPU that may compile and keep a kernel for every shape, as MPS does."""
    return count + -count % SHAPE_STEP if is_gpu(device) and not has_streams(device) else count


def multiply_into(part: Tensor, left: Tensor, right: Tensor) -> None:
    """Write ``left @ right`` into a `part` of a tensor. On macOS 14 and 15, MPS ignores the layout of ``out``."""
    if is_gpu(part.device) and not has_streams(part.device):
        part.copy_(left @ right)
    else:
        torch.mm(left, right, out=part)


def has_bitsandbytes(device: torch.device) -> bool:
    """Whether `dequantize_nf4` is one kernel on `device`."""
    return has_streams(device) and not are_plain() and import_bitsandbytes()


@cache
def import_bitsandbytes() -> bool:
    """Import it if that is possible. On some CPUs it would download a kernel then, so the downloader is hidden.

    Its fallbacks for devices without kernels, which Shoal never calls, stay uncompiled: preparing to compile them
    imports torch's code generator, which takes nearly as long as importing torch.
    """
    is_compiler_set = NO_COMPILER in os.environ
    os.environ.setdefault(NO_COMPILER, "1")
    downloader = sys.modules.get("kernels")
    sys.modules["kernels"] = None  # type: ignore[assignment]
    logger = logging.getLogger("bitsandbytes.backends.cpu.ops")
    level = logger.level
    logger.setLevel(logging.ERROR)  # it would advise installing the downloader
    try:
        import bitsandbytes  # noqa: F401 - it registers its operators  # pyright: ignore[reportMissingImports]
    except ImportError, RuntimeError, OSError:
        return False
    finally:
        logger.setLevel(level)
        if not is_compiler_set:
            del os.environ[NO_COMPILER]
        del sys.modules["kernels"]
        if downloader is not None:
            sys.modules["kernels"] = downloader
    return hasattr(torch.ops.bitsandbytes, "dequantize_4bit")


@contextmanager
def peft_without_bitsandbytes() -> Iterator[None]:
    """Hide bitsandbytes while peft adds adapters, unless it is in use. peft would import it, which takes memory and
    time, may try a download, and serves only that library's own layers."""
    if "bitsandbytes" in sys.modules:
        yield
        return
    from peft import import_utils

    sys.modules["bitsandbytes"] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules["bitsandbytes"]
        for check in (import_utils.is_bnb_available, import_utils.is_bnb_4bit_available):
            check.cache_clear()  # the user's own code may need it later


def dequantize_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """The values of blocks with a row of `codes` and a scale each. A byte's high four bits come first."""
    blocks, width = len(codes), 2 * codes.shape[1]
    packed = codes.view(torch.uint8).view(-1, 1)
    return torch.ops.bitsandbytes.dequantize_4bit(packed, scales.view(-1).float(), width, "nf4", (blocks, width), dtype)
