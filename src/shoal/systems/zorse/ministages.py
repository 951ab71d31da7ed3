"""A device finishes all micro-batches at one stage before the next, so offloaded stages are fetched rarely.

It is for devices with several small stages whose parameters do not all fit (``memory.name = "window"``). With room for
two stages, each stage is fetched at most twice per step, for the forward and for the backward passes; other schedules
fetch it for every micro-batch. The first micro-batch at a stage waits for the fetch. Bubble and traffic are those of
``interleaved``, and with one stage per device this is ``gpipe``.

    a 0  0>1>2>3>4>5>                                          0<<<1<<<2<<<3<<<4<<<5<<<
      2              0>1>2>3>4>5>      0<<<1<<<2<<<3<<<4<<<5<<<
    b 1    0>1>2>3>4>5>                                    0<<<1<<<2<<<3<<<4<<<5<<<
      3                0>1>2>3>4>5>0<<<1<<<2<<<3<<<4<<<5<<<

The activations of all micro-batches are held, so consider offloading them (``memory.activations``) or
``plan.recompute``. Place the stages with the planner ``manual``; one device may have all of them.

Source: Zorse (arXiv 2507.10392).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind, Schedule

KINDS: tuple[ActionKind, ...] = "F", "B"


def ministages(devices: Sequence[str], microbatches: int) -> Mapping[str, tuple[Action, ...]]:
    """Forward passes in stage order, then backward passes in reverse; all devices share this global order."""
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


kind = "schedule"
strategy: Schedule = ministages
