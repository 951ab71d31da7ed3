"""A device is done with all micro-batches at one of its stages before it goes on to the next: each is fetched once.

For devices that hold several small stages and not the parameters of all at a time (`memory.name = "window"`). Backward
passes run in the opposite order of stages. So a stage's parameters come to the device once for all forward passes of a
step, and once for all backward passes, however many micro-batches there are; a device with one stage does what it does
in `gpipe`. Like there, activations of all micro-batches are held, or wait below.

Source: Zorse (arXiv 2507.10392), whose groups of devices hold their ministages in turns.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind, Schedule
from shoal.utils.registry import NoOptions

Options = NoOptions
KINDS: tuple[ActionKind, ...] = "F", "B"


def ministages(devices: Sequence[str], microbatches: int) -> Mapping[str, tuple[Action, ...]]:
    """Stage after stage, which is an order that all devices can keep together."""
    if not devices:
        raise UserError("a schedule needs at least one stage", key="plan.schedule")
    if microbatches < 1:
        raise UserError("a step needs at least one micro-batch", key="plan.schedule", value=microbatches)
    stages: dict[str, list[int]] = {}
    for stage, device in enumerate(devices):
        stages.setdefault(device, []).append(stage)
    return {
        device: tuple(
            Action(kind, stage, m)
            for kind in KINDS
            for stage in (own if kind == "F" else own[::-1])
            for m in range(microbatches)
        )
        for device, own in stages.items()
    }


strategy: Schedule = ministages
