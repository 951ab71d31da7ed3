"""Facts about this process that need no measurement: its host, memory and device."""

from __future__ import annotations

import os
import platform
import shutil
from contextlib import suppress
from pathlib import Path

import torch

from shoal.analysis.probe.figures import About
from shoal.analysis.probe.places import allowed_name
from shoal.devices import hardware
from shoal.errors import UserError
from shoal.utils.cgroups import memory_bytes
from shoal.worlds.process_addresses import machine_name

LAB_HOST = "SHOAL_LAB_HOST"
"""Environment variable with this process's host name, set when one machine emulates several."""


def gpus() -> int:
    """The number of GPUs that torch can use."""
    return len(hardware.gpus())


def find_device(kind: str | None, number: int) -> torch.device:
    """The device of this kind and index. With `kind` None, a GPU if there is one.

    Raises:
        UserError: this machine has no such device.
    """
    available = [gpu for gpu in hardware.gpus() if kind in (None, gpu.kind)]
    if kind == "cpu" or (kind is None and not available):
        return torch.device("cpu")
    if number >= len(available):
        hint = f"start at most {len(available)} on this machine" if available else 'write kind = "cpu"'
        problem = f"this machine has {len(available)} GPUs of that kind"
        raise UserError(problem, key="device.kind", value=f"{kind or available[0].kind}:{number}", hint=hint)
    return torch.device(available[number].kind, available[number].index)


def about_me(device: torch.device) -> About:
    """Describe this process."""
    lab = os.environ.get(LAB_HOST)
    if device.type == "cpu":
        memory, below = None, float(shutil.disk_usage(Path.cwd()).free)
    else:
        memory = hardware.describe(device.type, device.index or 0).memory_bytes
        below = 0.0 if hardware.shares_host_memory(device.type) else memory_bytes()
    return About(
        host=lab or platform.node(),
        machine=lab or machine_name(),
        physical=_boot() or machine_name(),
        kind=device.type,
        named=lab is not None,
        memory_bytes=memory,
        host_memory_bytes=memory_bytes(),
        below_bytes=below,
    )


def host_name() -> str:
    """This machine's name in `shoal probe`."""
    return allowed_name(platform.node())


def _boot() -> str:
    """The kernel's boot id, equal for all processes that share a kernel and therefore its processors."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""
