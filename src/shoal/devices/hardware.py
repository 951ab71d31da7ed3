"""The device layer, part one: which GPUs this machine has, and what each can do. `shoal.devices.gpu` computes on them.

A torch build has at most one accelerator, which `torch.accelerator` names: "cuda" (NVIDIA, and AMD through ROCm), "mps"
(Apple), "xpu" (Intel), or a backend that another package has registered. Only this layer knows their differences.
Importing this one does not import torch.
"""

from __future__ import annotations

import math
import os
import platform
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.utils import cgroups, system
from shoal.utils.installation import replace_torch_hint

KINDS = ("cpu", "cuda", "mps", "xpu")
"""The torch device types that Shoal knows."""
CHOICE = "SHOAL_DEVICE"
"""Environment variable that limits a process and its workers to "cpu", to one kind of GPU, or to some ("xpu:0,2")."""
MEMORY_LIMIT = "SHOAL_GPU_MEMORY_BYTES"
"""Environment variable with which a command passes ``--memory`` on to its workers."""
DEVICE_HINT = 'write "cpu", "cuda", "mps" or "xpu", or with an index, "cuda:1"'

_DRIVERS = ("/dev/nvidiactl", "/dev/dxg", "/dev/nvmap", "/dev/kfd")  # NVIDIA, in WSL, on Jetson; AMD
_NVIDIA_DRIVERS = ("/dev/nvidiactl", "/proc/driver/nvidia/version", "/usr/lib/wsl/lib/libcuda.so.1")
_NVIDIA_QUERY = ("nvidia-smi", "--query-gpu=uuid,memory.free", "--format=csv,noheader,nounits")
QUERY_S = 10.0
MEMORY_STEPS = 64
MARGIN_STEPS = 2
"""Free memory is counted in steps of a GPU's total, so that small changes leave a plan as it is. Some stay free."""
WINDOWS_PINNED_SHARE = 0.4
WSL_PINNED_BYTES = 2**29
"""Users report that Windows pins about half of the main memory, and WSL 1 GiB. torch's own buffers need the rest."""
MPS_HEAP_BYTES = 2**30
"""Below its low watermark, the allocator of MPS takes heaps of this size, which count in full against its limit."""
LEAST_WATERMARK = 0.01
MOST_WATERMARK = 0.8
"""A ratio of zero would turn the watermark off, and a limit is never above a ratio of one."""
LANES = 128
USUAL_CLOCK_KHZ = 1.7e6
"""The float32 units of a multiprocessor, and its clock if torch does not tell it."""
_AMD_WITH_BFLOAT16 = re.compile(r"gfx(908|90a|9[45]\w|1[1-9]\w\w)")  # CDNA, and RDNA 3 or later


@dataclass(frozen=True, slots=True)
class GpuInfo:
    """A GPU that torch lists. `name` is unique on its machine and independent of its index in a process.

    Args:
        bfloat16: it supports bfloat16 natively.
        float16: it multiplies faster in float16 than in float32.
        kind, index: its torch device in this process.
        model: the product's name.
        problem, fix: why the installed torch cannot compute on it, and what to do; empty if it can.
        peak_flops: a rough float32 peak from its multiprocessors, to compare it with other cards; 0.0 if unknown.
    """

    name: str
    memory_bytes: float
    bfloat16: bool = False
    float64: bool = True
    kind: str = "cuda"
    index: int = 0
    model: str = ""
    problem: str = ""
    fix: str = ""
    float16: bool = True
    peak_flops: float = 0.0

    def __str__(self) -> str:
        return f"{self.kind}:{self.index} ({self.model})"


def kinds() -> tuple[str, ...]:
    """`KINDS`, and the type of a backend that is registered with torch in this process."""
    kind = _accelerator() if "torch" in sys.modules else None
    return KINDS if kind is None or kind in KINDS else (*KINDS, kind)


def shares_host_memory(kind: str) -> bool:
    """Whether GPUs of this kind compute in main memory, so that offloading to the host frees nothing."""
    return kind == "mps"


def stores_attention_scores(kind: str) -> bool:
    """Whether such a device may lack a fused attention kernel for training, as MPS does."""
    return kind not in ("cpu", "meta", "cuda", "xpu")


def pinnable_bytes() -> float:
    """The main memory that each GPU's worker may pin for offloading."""
    if system.is_wsl():
        total = WSL_PINNED_BYTES
    elif system.IS_WINDOWS:
        total = WINDOWS_PINNED_SHARE * cgroups.memory_bytes()
    else:
        return math.inf
    return total / max(1, len(gpus()))


def has_nvidia_driver() -> bool:
    if sys.platform == "win32":
        return Path(os.environ.get("SYSTEMROOT", "C:/Windows"), "System32", "nvcuda.dll").exists()
    return any(map(os.path.exists, _NVIDIA_DRIVERS))


def has_gpu_driver() -> bool:
    """Whether torch might find a GPU here."""
    if sys.platform == "darwin":
        return platform.machine() == "arm64"
    if sys.platform == "win32" or any(map(os.path.exists, _DRIVERS)):
        return True
    spec = find_spec("torch")  # Intel's driver is on most laptops, so the build decides
    return spec is not None and Path(spec.origin or "").with_name("lib").joinpath("libtorch_xpu.so").exists()


def listed_gpus() -> tuple[GpuInfo, ...]:
    """The GPUs that torch lists and `CHOICE` allows, usable or not. Does not import torch if there is no driver."""
    chosen, indices = parse_devices(os.environ.get(CHOICE) or None, key=CHOICE)
    if chosen == "cpu" or ("torch" not in sys.modules and not has_gpu_driver()):
        return ()
    import torch

    kind = _accelerator()
    if kind is None or chosen not in (None, kind) or not torch.accelerator.is_available():
        return ()
    return tuple(describe(kind, n) for n in range(torch.accelerator.device_count()) if not indices or n in indices)


def gpus() -> tuple[GpuInfo, ...]:
    """The GPUs on which this process can compute."""
    return tuple(gpu for gpu in listed_gpus() if not gpu.problem)


def are_gpus_listed() -> bool:
    """Whether the user has asked for several GPUs by their indices."""
    return len(parse_devices(os.environ.get(CHOICE) or None, key=CHOICE)[1]) > 1


def keep_to(used: Sequence[GpuInfo]) -> None:
    """Let this process see only these GPUs, which keep their indices."""
    os.environ[CHOICE] = device_text(used)


def device_text(some: Sequence[GpuInfo]) -> str:
    """The value of ``--device`` that names these GPUs."""
    return f"{some[0].kind}:{','.join(map(str, sorted(gpu.index for gpu in some)))}"


def unused_gpu() -> tuple[str, str] | None:
    """Why this process can use none of the machine's GPUs, and what to do; None if it can, or if there seems to be
    none, or if the user has hidden them."""
    listed = listed_gpus()
    if listed and all(gpu.problem for gpu in listed):
        return f"{listed[0]}: {listed[0].problem}", listed[0].fix
    hidden = os.environ.get(CHOICE) == "cpu" or os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")
    if listed or hidden or not has_nvidia_driver():
        return None
    if (build := torch_build()) is None or not build.startswith("CUDA"):
        return "there is an NVIDIA GPU, but this torch is not built for CUDA", replace_torch_hint("CUDA")
    fix = f"update NVIDIA's driver, or {replace_torch_hint('an older CUDA')}"
    return f"there is an NVIDIA GPU, but torch cannot use it with {build}", fix


@cache
def with_free_memory(gpu: GpuInfo) -> GpuInfo:
    """`gpu` with the memory that a run may plan for: what was free at the first call, less a margin."""
    if (free := _free_bytes(gpu)) is None:
        return gpu
    step = gpu.memory_bytes / MEMORY_STEPS
    return replace(gpu, memory_bytes=step * max(1, min(free // step, MEMORY_STEPS) - MARGIN_STEPS))


def _shared_bytes() -> float:
    """The main memory that Apple's GPU may take. The user's limit also raises it, since macOS makes room on demand."""
    return max(cgroups.free_memory_bytes(), cgroups.least_on_mac_bytes(), _user_limit_bytes() or 0.0)


def _user_limit_bytes() -> float | None:
    return float(text) if (text := os.environ.get(MEMORY_LIMIT)) else None


def _free_bytes(gpu: GpuInfo) -> float | None:
    """None if unknown. torch would keep a CUDA context of hundreds of MB in this process, so NVIDIA's tool is asked."""
    import torch

    if shares_host_memory(gpu.kind):
        return _shared_bytes()
    if gpu.kind == "cuda" and torch.version.hip is None:
        with suppress(OSError, ValueError, subprocess.SubprocessError):
            answer = subprocess.run(_NVIDIA_QUERY, capture_output=True, text=True, timeout=QUERY_S, check=True)
            for name, _, mebibytes in (line.partition(",") for line in answer.stdout.splitlines()):
                if name.removeprefix("GPU-") == gpu.name:
                    return float(mebibytes) * 2**20
        return None
    with suppress(AttributeError, RuntimeError, AssertionError):
        return float(torch.get_device_module(gpu.kind).mem_get_info(gpu.index)[0])
    return None


def allowed_bytes(gpu: GpuInfo, planned_bytes: float) -> float:
    """What a worker may allocate: the memory that is free now or was planned for, within the user's limit.

    A plan for less, after a lack of memory, must not lower this, or it would fail in the same way.
    """
    available = max(planned_bytes, _free_bytes(gpu) or gpu.memory_bytes)
    return min(available, gpu.memory_bytes, _user_limit_bytes() or math.inf)


def parse_devices(text: str | None, *, key: str) -> tuple[str | None, tuple[int, ...]]:
    """The kind and the sorted indices in a text such as "cuda" or "cuda:0,2".

    Raises:
        UserError: it names no device.
    """
    if text is None:
        return None, ()
    found = re.fullmatch(r"cpu|([a-z_]+)(?::(\d{1,3}(?:,\d{1,3})*))?", text)
    if found is None or (found[1] or "cpu") not in kinds() or text.startswith("cpu:"):
        raise UserError("no such device", key=key, value=text, hint=DEVICE_HINT)
    indices = {*map(int, found[2].split(","))} if found[2] else ()
    return found[1] or "cpu", tuple(sorted(indices))


def parse_device(text: str | None, *, key: str) -> tuple[str | None, int | None]:
    """The kind and index in a text such as "cuda:1"; None for what it leaves out.

    Raises:
        UserError: it names no device, or several.
    """
    kind, indices = parse_devices(text, key=key)
    if len(indices) > 1:
        raise UserError("this command uses one device", key=key, value=text, hint=f'write "{kind}:{indices[0]}"')
    return kind, next(iter(indices), None)


def use_only(text: str, *, key: str) -> None:
    """Hide all other devices from this process and its workers. Call it before torch is loaded.

    Raises:
        UserError: `text` names no device.
    """
    kind, indices = parse_devices(text, key=key)
    if kind == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    elif kind == "cuda" and indices:  # hidden from CUDA too, which then creates no context on the others
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        names = [*map(str, range(indices[-1] + 1))] if visible is None else visible.split(",")
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(name for n, name in enumerate(names) if n in indices)
        text = kind if len(indices) == 1 else f"{kind}:{','.join(map(str, range(len(indices))))}"
    os.environ[CHOICE] = text


def allow_cpu_fallback() -> None:
    """Let the CPU compute the operators that MPS lacks. Call it before torch is loaded."""
    os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")


def describe(kind: str, index: int) -> GpuInfo:
    """What torch knows about one of its GPUs."""
    import torch

    if kind == "mps":  # every macOS that torch runs on has bfloat16
        _lower_watermark()
        memory = float(torch.mps.recommended_max_memory())
        return GpuInfo("mps", memory, bfloat16=True, float64=False, kind=kind, model="Apple GPU")
    found: Any = torch.get_device_module(kind).get_device_properties(index)
    problem = fix = ""
    if kind != "cuda":  # the names of XPU's properties
        bfloat16, float64 = getattr(found, "has_bfloat16_conversions", False), getattr(found, "has_fp64", False)
    elif torch.version.hip is None:
        bfloat16, float64 = found.major >= 8, True
        problem, fix = _missing_cuda_kernels((found.major, found.minor), torch.cuda.get_arch_list())
    else:
        target = found.gcnArchName.partition(":")[0]
        bfloat16, float64 = _AMD_WITH_BFLOAT16.fullmatch(target) is not None, True
        problem, fix = _missing_rocm_kernels(target, torch.cuda.get_arch_list())
    return GpuInfo(
        name=str(getattr(found, "uuid", index)),
        memory_bytes=float(found.total_memory),
        bfloat16=bool(bfloat16),
        float64=bool(float64),
        kind=kind,
        index=index,
        model=found.name,
        problem=problem,
        fix=fix,
        float16=kind != "cuda" or torch.version.hip is not None or found.major >= 7,
        peak_flops=_peak_flops(found) if kind == "cuda" else 0.0,
    )


def _lower_watermark() -> None:
    """Make MPS stop taking large heaps one heap below its limit.

    Its allocator reads the ratio once, when it is first asked anything, such as the recommended memory that the ratio
    refers to. That is less than the main memory, so the watermark errs on the low side.
    """
    limit_bytes = _user_limit_bytes() or _shared_bytes()
    ratio = min(MOST_WATERMARK, max(LEAST_WATERMARK, (limit_bytes - MPS_HEAP_BYTES) / cgroups.memory_bytes()))
    os.environ.setdefault("PYTORCH_MPS_LOW_WATERMARK_RATIO", f"{ratio:.3f}")


def _peak_flops(properties: Any) -> float:
    """A lane multiplies and adds once per cycle. NVIDIA's server chips, whose minor version is 0, count with twice as
    many for their larger tensor cores, and Turing has half as many."""
    import torch

    lanes = LANES
    if torch.version.hip is None:
        capability = properties.major, properties.minor
        if capability == (7, 5):
            lanes //= 2
        elif properties.minor == 0 and 7 <= properties.major <= 10:
            lanes *= 2
    clock_khz = getattr(properties, "clock_rate", 0) or USUAL_CLOCK_KHZ
    return 2e3 * clock_khz * lanes * getattr(properties, "multi_processor_count", 0)


def cpu_has_bfloat16() -> bool:
    """Whether the CPU has bfloat16 matrix instructions. ``SHOAL_CPU_BFLOAT16`` = 0 or 1 overrides the detection."""
    if (override := os.environ.get("SHOAL_CPU_BFLOAT16")) in ("0", "1"):
        return override == "1"
    return _cpu_lists_bfloat16()


@cache
def _cpu_lists_bfloat16() -> bool:
    try:
        return not {"avx512_bf16", "amx_bf16"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())
    except OSError:
        return False


def torch_build() -> str | None:
    """The accelerator that torch was built for, such as "CUDA 13.0"; None for a CPU build."""
    import torch

    versions = {"ROCm": torch.version.hip, "CUDA": torch.version.cuda, "XPU": getattr(torch.version, "xpu", None)}
    return next((f"{name} {version}" for name, version in versions.items() if version), _accelerator())


def _accelerator() -> str | None:
    import torch

    found = torch.accelerator.current_accelerator()
    return None if found is None else found.type


def _missing_cuda_kernels(capability: tuple[int, int], built_for: Sequence[str]) -> tuple[str, str]:
    """Machine code ("sm_86") runs on later minor versions only, PTX ("compute_86") on all later ones."""
    parsed = (re.match(r"(sm|compute)_(\d+)(\d)", name) for name in built_for)
    built = [(found[1], (int(found[2]), int(found[3]))) for found in parsed if found]
    if not built or any(v <= capability and (form == "compute" or v[0] == capability[0]) for form, v in built):
        return "", ""
    problem = f"this torch has no kernels for compute capability {capability[0]}.{capability[1]}"
    if capability < (5, 0):
        return problem, "no current torch has any; train on the CPU"
    needed = "CUDA 12.6" if capability < min(version for _, version in built) else "the newest CUDA"
    return problem, replace_torch_hint(needed)


def _missing_rocm_kernels(target: str, built_for: Sequence[str]) -> tuple[str, str]:
    built = {name.partition(":")[0] for name in built_for}
    if not built or target in built or any("generic" in name for name in built):
        return "", ""
    fix = f"install a ROCm build for it, or set HSA_OVERRIDE_GFX_VERSION to a related one of {', '.join(sorted(built))}"
    return f"this torch has no kernels for {target}", fix
