"""The parts of DDP's interface that need no synchronisation: they work, or say what to write instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

import torch
from torch import Tensor

from shoal.devices.torch_private import tree_map_only
from shoal.errors import UserError
from shoal.utils.schema import nearest
from shoal.worlds.settings import WorldKeywords

ACCEPTED: Mapping[str, Any] = {
    "device_ids": None,
    "output_device": None,
    "dim": 0,
    "broadcast_buffers": False,
    "forward_sync_buffers": False,
    "init_sync": True,
    "bucket_cap_mb": None,
    "device_mesh": None,
    "find_unused_parameters": True,
    "check_reduction": False,
    "gradient_as_bucket_view": False,
    "static_graph": False,
    "skip_all_reduce_unused_params": False,
    "batched_grad_copy": False,
    "lazy_bucket_allocation": False,
}
"""DDP's arguments, with the values that describe the wrapper's behaviour. They are also its attributes."""

_DELAYED = "leave it out: buckets are sent as they become ready"
REFUSED: Mapping[str, str] = {
    "mixed_precision": 'use torch.autocast, and options={"codec": "bf16"} for the traffic',
    "bucket_cap_mb_list": "pass one size as bucket_cap_mb",
    "delay_all_reduce_named_params": _DELAYED,
    "param_to_hook_all_reduce": _DELAYED,
}

_OWN = ("mixing", "topology", "options", "process_group", "bucket_bytes", "collective", "drift_alarm")


def split_keywords(keywords: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The world's settings, and all of DDP's arguments.

    Raises:
        UserError: one is unknown or unsupported.
    """
    of_world = WorldKeywords.__annotations__
    for name, value in keywords.items():
        if name in REFUSED and value is not None:
            raise UserError("this argument of DDP is not supported", key=name, hint=REFUSED[name])
        if name not in (known := [*_OWN, *of_world, *ACCEPTED, *REFUSED]):
            raise UserError("no such argument of DecentralizedDataParallel", key=name, hint=nearest(name, known))
    ddp = {name: keywords.get(name, default) for name, default in ACCEPTED.items()}
    return {name: value for name, value in keywords.items() if name in of_world}, ddp


def check_device_ids(device_ids: Any, device: torch.device) -> None:
    """Raise `UserError` unless `device_ids` is empty or names the model's `device`."""
    if not device_ids:
        return
    named = [torch.device(device.type, each) if isinstance(each, int) else torch.device(each) for each in device_ids]
    if len(named) > 1 or named[0].type != device.type or (named[0].index or 0) != (device.index or 0):
        hint = "start one process per device, and move the model there first"
        raise UserError(f"the model is on {device}", key="device_ids", value=list(device_ids), hint=hint)


def to_device(inputs: Any, device: torch.device) -> Any:
    """Move the tensors in `inputs`, as DDP does if it has `device_ids`."""
    return tree_map_only(Tensor, lambda tensor: tensor.to(device), inputs)


class Unsupported:
    """DDP's methods that have a replacement."""

    def join(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Not supported: a process that has run out of data calls ``optimizer.step()`` without a backward pass."""
        raise UserError(
            "join() is not supported",
            hint="loop as often as the process with the most batches; without a batch, call optimizer.zero_grad(), "
            "ddp.average_gradients() and optimizer.step()",
        )

    join_hook = join

    def register_comm_hook(self, state: object, hook: object) -> NoReturn:
        """Not supported: choose a codec or an algorithm instead."""
        raise UserError(
            "communication hooks are not supported",
            hint='pass options={"codec": "fp16"}, mixing="power-sgd" or mixing="local-sgd" to the wrapper',
        )
