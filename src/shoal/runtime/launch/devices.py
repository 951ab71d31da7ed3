"""Detects this machine's GPUs and assigns a torch device to each worker."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.cluster import Cluster, Device
from shoal.cluster.file import KINDS
from shoal.errors import UserError
from shoal.utils.schema import one_of

if TYPE_CHECKING:
    import torch

_DRIVERS = ("/dev/nvidiactl", "/dev/dxg", "/dev/nvmap", "/dev/kfd")  # NVIDIA, in WSL, on Jetson; AMD


@dataclass(frozen=True, slots=True)
class GpuInfo:
    """A GPU that torch can use. `name` is unique and independent of its index in a process.

    Args:
        bfloat16: it supports bfloat16 natively.
    """

    name: str
    memory_bytes: float
    bfloat16: bool = False


def has_gpu_driver() -> bool:
    return any(map(os.path.exists, _DRIVERS))


def gpus() -> tuple[GpuInfo, ...]:
    """The GPUs that this process can use. Avoids importing torch when there is no driver."""
    if "torch" not in sys.modules and not has_gpu_driver():
        return ()
    import torch

    if not torch.cuda.is_available():
        return ()
    found = [torch.cuda.get_device_properties(n) for n in range(torch.cuda.device_count())]
    nvidia = torch.version.hip is None  # AMD numbers its generations differently
    return tuple(
        GpuInfo(str(getattr(gpu, "uuid", n)), float(gpu.total_memory), nvidia and getattr(gpu, "major", 0) >= 8)
        for n, gpu in enumerate(found)
    )


def cpu_has_bfloat16() -> bool:
    """Whether the CPU has bfloat16 matrix instructions. ``SHOAL_CPU_BFLOAT16`` = 0 or 1 overrides the detection."""
    if (said := os.environ.get("SHOAL_CPU_BFLOAT16")) in ("0", "1"):
        return said == "1"
    try:
        return not {"avx512_bf16", "amx_bf16"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())
    except OSError:
        return False


def torch_device(cluster: Cluster, peer: str, *, number: int | None = None, played: bool = False) -> torch.device:
    """The device on which `peer` computes.

    Args:
        number: the worker's local index; by default, its position among the peers of its device kind. It selects one
            of the visible GPUs, modulo their count.
        played: fall back to the CPU if this machine lacks the device.

    Raises:
        UserError: this machine has no such device.
    """
    import torch

    device = cluster.device(peer)
    if device.kind == "cpu":
        return torch.device("cpu")
    available = torch.cuda.device_count() if device.kind == "cuda" and torch.cuda.is_available() else 0
    if number is None:
        number = [each.name for each in cluster.devices if each.kind == device.kind].index(peer)
    if number >= available and played:
        return torch.device("cpu")
    if not available:
        raise _missing(device, available)
    return torch.device(device.kind, number % available)


def check_devices(cluster: Cluster) -> None:
    """Raise a `UserError` for the first device of `cluster` that this machine lacks."""
    wanted = [device for device in cluster.devices if device.kind != "cpu"]
    available = len(gpus()) if any(device.kind == "cuda" for device in wanted) else 0
    for device in [device for device in wanted if device.kind != "cuda"] + wanted[available:]:
        raise _missing(device, available)


def _missing(device: Device, available: int) -> UserError:
    if device.kind not in KINDS:
        hint = f"write {one_of(KINDS)}, or simulate it with shoal simulate"
        return UserError(f"no worker trains on device {device.name!r}", key="device.kind", value=device.kind, hint=hint)
    return UserError(
        f"device {device.name!r} is of kind {device.kind!r}, and this machine has {available} of those",
        key="device.kind",
        value=device.kind,
        hint='write kind = "cpu", or start the workers where the devices are',
    )
