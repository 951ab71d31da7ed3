"""This machine's resource options, as the planner takes them."""

from __future__ import annotations

from shoal.devices.hardware import gpus, listed_gpus, parse_devices
from shoal.errors import UserError
from shoal.launcher.spec import ResourceOptions
from shoal.preparation.resources import Resources


def check_device(options: ResourceOptions) -> None:
    """Raise a `UserError` if the user has asked for a GPU that cannot be used."""
    device = options.device
    if device in (None, "cpu") or len(gpus()) >= max(1, len(parse_devices(device, key="--device")[1])):
        return
    for gpu in listed_gpus():
        if gpu.problem:
            raise UserError(f"{gpu}: {gpu.problem}", key="--device", value=device, hint=gpu.fix)
    hint = "`shoal doctor` lists those that it has" if gpus() else 'write "cpu"'
    raise UserError("this machine has no such GPU", key="--device", value=device, hint=hint)


def limits_of(options: ResourceOptions) -> Resources:
    return Resources(memory_bytes=options.memory_bytes, threads=options.threads)
