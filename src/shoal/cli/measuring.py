"""What the commands that measure a device share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shoal.devices.hardware import DEVICE_HINT, parse_device
from shoal.errors import UserError

if TYPE_CHECKING:
    import torch

PROFILE_FILE = "profile.json"


def named_device(text: str | None) -> torch.device:
    """The device that ``--device`` names."""
    from shoal.analysis.probe.host_facts import find_device

    kind, index = parse_device(text, key="--device")
    try:
        return find_device(kind, index or 0)
    except UserError as error:
        raise UserError(error.problem, key="--device", value=text, hint=DEVICE_HINT) from None
