"""On which of this machine's devices a worker computes."""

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
class Card:
    """A GPU that torch can use. `name` is no other's, whatever number it has in a process.

    Args:
        bfloat16: it computes in that natively.
    """

    name: str
    memory_bytes: float
    bfloat16: bool = False


def has_gpu_driver() -> bool:
    return any(map(os.path.exists, _DRIVERS))


def gpus() -> tuple[Card, ...]:
    """Those that this process can use. Without a driver there are none, and torch is not imported to say so."""
    if "torch" not in sys.modules and not has_gpu_driver():
        return ()
    import torch

    if not torch.cuda.is_available():
        return ()
    found = [torch.cuda.get_device_properties(n) for n in range(torch.cuda.device_count())]
    nvidia = torch.version.hip is None  # AMD numbers its generations differently
    return tuple(
        Card(str(getattr(gpu, "uuid", n)), float(gpu.total_memory), nvidia and getattr(gpu, "major", 0) >= 8)
        for n, gpu in enumerate(found)
    )


def cpu_has_bfloat16() -> bool:
    """Has the CPU instructions for bfloat16 products? ``SHOAL_CPU_BFLOAT16`` = 0 or 1 overrides what Linux says."""
    if (said := os.environ.get("SHOAL_CPU_BFLOAT16")) in ("0", "1"):
        return said == "1"
    try:
        return not {"avx512_bf16", "amx_bf16"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())
    except OSError:
        return False


def torch_device(cluster: Cluster, peer: str, *, number: int | None = None, played: bool = False) -> torch.device:
    """Where `peer` computes.

    Args:
        number: of the worker on this machine; None counts the peers of its kind before it. It takes the GPU with that
            number among those that this process sees, which may be its own one alone; after the last they begin anew.
        played: compute on the CPU what this machine has no device for.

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
    """Raises:
    UserError: this machine has not all devices of `cluster`; names the first one."""
    wanted = [device for device in cluster.devices if device.kind != "cpu"]
    available = len(gpus()) if any(device.kind == "cuda" for device in wanted) else 0
    for device in [device for device in wanted if device.kind != "cuda"] + wanted[available:]:
        raise _missing(device, available)


def _missing(device: Device, available: int) -> UserError:
    if device.kind not in KINDS:
        hint = f"write {one_of(KINDS)}, or rehearse it with shoal simulate"
        return UserError(f"no worker trains on device {device.name!r}", key="device.kind", value=device.kind, hint=hint)
    return UserError(
        f"device {device.name!r} is of kind {device.kind!r}, and this machine has {available} of those",
        key="device.kind",
        value=device.kind,
        hint='write kind = "cpu", or start the workers where the devices are',
    )
