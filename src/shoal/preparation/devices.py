"""Assigns a torch device to each worker, and says why a device of this machine cannot be used."""

from __future__ import annotations

import warnings
from collections import Counter
from typing import TYPE_CHECKING

from shoal.cluster import Cluster, Device
from shoal.devices.hardware import GpuInfo, gpus, keep_to, listed_gpus, unused_gpu
from shoal.errors import Notice, UserError

if TYPE_CHECKING:
    import torch


def torch_device(cluster: Cluster, peer: str, *, number: int | None = None, played: bool = False) -> torch.device:
    """The device on which `peer` computes.

    Args:
        number: the worker's local index; by default, its position among the peers of its device kind. It selects one
            of the visible GPUs, modulo their count, unless the cluster names them.
        played: fall back to the CPU if this machine lacks the device.

    Raises:
        UserError: this machine has no such device.
    """
    import torch

    device = cluster.device(peer)
    if device.kind == "cpu":
        return torch.device("cpu")
    if named := named_gpus(cluster):
        return torch.device(device.kind, named[peer].index)
    available = _of_kind(device.kind)
    if number is None:
        number = [each.name for each in cluster.devices if each.kind == device.kind].index(peer)
    if number >= len(available) and played:
        return torch.device("cpu")
    if not available:
        raise _missing(device, 0)
    return torch.device(device.kind, available[number % len(available)].index)


def named_gpus(cluster: Cluster) -> dict[str, GpuInfo]:
    """Worker → its GPU, if all name different ones of this machine; otherwise empty."""
    names = {device.gpu for device in cluster.devices}
    if "" in names or len(names) < len(cluster.devices):
        return {}
    visible = {gpu.name: gpu for gpu in gpus()}
    return {device.name: visible[device.gpu] for device in cluster.devices} if names <= visible.keys() else {}


def keep_to_named_gpus(cluster: Cluster) -> None:
    """Hide the GPUs that a run leaves out from this worker, or they would count among those that share its machine."""
    if named := named_gpus(cluster):
        keep_to([*named.values()])


def check_devices(cluster: Cluster) -> None:
    """Raise a `UserError` for the first device of `cluster` that this machine lacks."""
    needed = Counter[str]()
    for device in cluster.devices:
        needed[device.kind] += 1
        if device.kind != "cpu" and needed[device.kind] > (available := len(_of_kind(device.kind))):
            raise _missing(device, available)


def warn_of_unusable_gpus() -> None:
    """Name each GPU that gets no worker because the installed torch cannot compute on it."""
    for gpu in listed_gpus():
        if gpu.problem:
            instead = "the other GPUs" if gpus() else "the CPU"
            warnings.warn(f"training on {instead}, not on {gpu}: {gpu.problem}; {gpu.fix}", Notice, stacklevel=2)
    if not listed_gpus() and (unused := unused_gpu()) is not None:
        warnings.warn(f"training on the CPU: {'; '.join(unused)}", Notice, stacklevel=2)


def _of_kind(kind: str) -> list[GpuInfo]:
    return [gpu for gpu in gpus() if gpu.kind == kind]


def _missing(device: Device, available: int) -> UserError:
    problem = f"device {device.name!r} is of kind {device.kind!r}, and this machine has {available} of those"
    hint = 'write kind = "cpu", or start the workers where the devices are'
    if gpu := next((gpu for gpu in listed_gpus() if gpu.problem and gpu.kind == device.kind), None):
        problem = f"{problem}, besides {gpu}: {gpu.problem}"
        hint = gpu.fix
    return UserError(problem, key="device.kind", value=device.kind, hint=hint)
