"""This machine's resource options, as the planner takes them."""

from __future__ import annotations

from shoal.errors import UserError
from shoal.launcher.spec import ResourceOptions
from shoal.runtime.preparation.resources import Resources
from shoal.utils.devices import gpus, listed_gpus


def check_device(options: ResourceOptions) -> None:
    """Raise a `UserError` if the user has asked for a GPU that cannot be used."""
    device = options.device
    if device in (None, "cpu") or gpus():
        return
    for gpu in listed_gpus():
        raise UserError(f"{gpu}: {gpu.problem}", key="--device", value=device, hint=gpu.fix)
    raise UserError("this machine has no such GPU", key="--device", value=device, hint='write "cpu"')


def limits_of(options: ResourceOptions) -> Resources:
    return Resources(memory_bytes=options.memory_bytes, threads=options.threads)
