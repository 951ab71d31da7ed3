"""Facts about this process that need no measurement: its host, memory and device."""

from __future__ import annotations

import os
import platform
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import torch

from shoal.analysis.probe.figures import About
from shoal.analysis.probe.places import allowed_name
from shoal.errors import UserError
from shoal.runtime.worlds.process_addresses import machine_name
from shoal.utils.cgroups import memory_bytes

LAB_HOST = "SHOAL_LAB_HOST"
"""Environment variable with this process's host name, set when one machine emulates several."""


def gpus() -> int:
    """The number of GPUs that torch can use."""
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def find_device(kind: str | None, number: int) -> torch.device:
    """The device of this kind and index. With `kind` None, a GPU if there is one.

    Raises:
        UserError: this machine has no such device.
    """
    available = gpus()
    if kind == "cpu" or (kind is None and not available):
        return torch.device("cpu")
    if kind not in (None, "cuda"):
        raise UserError("cannot be measured", key="device.kind", value=kind, hint='write "cpu" or "cuda"')
    if number >= available:
        hint = f"start at most {available} on this machine" if available else 'write kind = "cpu"'
        raise UserError(f"this machine has {available} GPUs", key="device.kind", value=f"cuda:{number}", hint=hint)
    return torch.device("cuda", number)


def about_me(device: torch.device, environment: Mapping[str, str] = os.environ) -> About:
    """Describe this process."""
    lab = environment.get(LAB_HOST)
    memory = float(torch.cuda.get_device_properties(device).total_memory) if device.type == "cuda" else None
    return About(
        host=lab or platform.node(),
        machine=lab or machine_name(),
        physical=_boot() or machine_name(),
        kind=device.type,
        named=lab is not None,
        memory_bytes=memory,
        host_memory_bytes=memory_bytes(),
        below_bytes=memory_bytes() if device.type == "cuda" else float(shutil.disk_usage(Path.cwd()).free),
    )


def host_name() -> str:
    """This machine's name in `shoal probe`."""
    return allowed_name(platform.node())


def _boot() -> str:
    """The kernel's boot id, equal for all processes that share a kernel and therefore its processors."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""
