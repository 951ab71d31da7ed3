"""Schedules as the CSV text that ``torch.distributed.pipelining`` reads and writes.

Each row is a rank and each cell is stage, kind and micro-batch: ``2F0`` is the forward pass of micro-batch 0 at stage
2. Shoal writes the "compute_only" format, to which `_PipelineScheduleRuntime._load_csv` adds the communication, and
reads both formats.

Two schedules of PyTorch 2.16 fail `replay`: the breadth-first schedule runs backward passes in reverse micro-batch
order, and the stated order of the last ``1F1B`` rank numbers micro-batches from 1 although it runs them from 0.
"""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from shoal.errors import UserError
from shoal.schedule._protocol import Action, ActionKind

NOT_NEEDED: dict[str, str] = {
    "SEND_F": "a worker sends a forward pass's outputs as soon as they are ready",
    "RECV_F": "a worker waits for its inputs before a forward pass",
    "SEND_B": "a worker sends a backward pass's gradients as soon as they are ready",
    "RECV_B": "a worker waits for its gradients before a backward pass",
    "UNSHARD": "a segment's parameters are always whole",
    "RESHARD": "a segment's parameters are always whole",
    "REDUCE_GRAD": "the synchronisation algorithm decides when gradients or parameters are sent",
    "WAIT_SEND_F": "a worker waits for its own messages",
    "WAIT_SEND_B": "a worker waits for its own messages",
    "WAIT_REDUCE_GRAD": "the synchronisation algorithm waits for its own messages",
}
"""The cell kinds that are skipped when reading, with the reason."""

_CELL = re.compile(rf"(\d+)(?:([FBIW])(\d+)|({'|'.join(NOT_NEEDED)})(\d*))")
_OVERLAP = re.compile(r"\((.*)\)OVERLAP_F_B")


@dataclass(frozen=True, slots=True, kw_only=True)
class TorchSchedule:
    """A schedule read from CSV.

    Args:
        actions: each device's actions, in order.
        devices: the device of each stage.
        microbatches: micro-batches per step.
        left_out: kind → the number of skipped cells; see `NOT_NEEDED`.
    """

    actions: Mapping[str, tuple[Action, ...]]
    devices: tuple[str, ...]
    microbatches: int
    left_out: Mapping[str, int]


def to_torch_csv(actions: Mapping[str, Sequence[Action]], ranks: Sequence[str]) -> str:
    """The text of a CSV file with a row per rank; `ranks` are the devices by rank.

    Raises:
        UserError: a device with actions has no rank, or two.
    """
    if sorted(ranks) != sorted(actions):
        raise UserError(
            f"the ranks are not the schedule's devices, {', '.join(actions)}", key="ranks", value=list(ranks)
        )
    text = io.StringIO(newline="")
    rows = [[f"{action.stage}{action.kind}{action.microbatch}" for action in actions[rank]] for rank in ranks]
    csv.writer(text).writerows(rows)
    return text.getvalue()


def from_torch_csv(text: str, ranks: Sequence[str]) -> TorchSchedule:
    """Read the text of a CSV file; `ranks` are the devices by rank.

    Empty cells (idle time) are ignored, the two parts of an ``OVERLAP_F_B`` run in sequence, and communication cells
    are skipped and counted. Use `replay` to validate the result.

    Raises:
        UserError: a cell is not an action; the stages are not 0, 1, … with one rank each; or `ranks` has duplicates
            or does not match the number of rows.
    """
    if len(set(ranks)) < len(ranks):
        raise UserError("a device has two ranks", key="ranks", value=list(ranks))
    rows = list(csv.reader(io.StringIO(text, newline="")))
    if len(rows) != len(ranks):
        raise UserError(f"the schedule has {len(rows)} rows, but there are {len(ranks)} ranks", key="plan.schedule")
    left_out: Counter[str] = Counter()
    actions = {
        device: tuple(action for cell in row for action in _read(cell, line, left_out))
        for line, (device, row) in enumerate(zip(ranks, rows, strict=True), start=1)
    }
    return TorchSchedule(
        actions=actions,
        devices=_devices(actions),
        microbatches=1 + max(action.microbatch for mine in actions.values() for action in mine),
        left_out=dict(left_out),
    )


def _read(cell: str, line: int, left_out: Counter[str]) -> list[Action]:
    """The actions of one cell: none, one, or those of an overlap."""
    cell = cell.strip()
    if not cell:
        return []
    if overlap := _OVERLAP.fullmatch(cell):
        return [action for part in overlap[1].split(";") for action in _read(part, line, left_out)]
    match = _CELL.fullmatch(cell)
    if match is None:
        raise UserError(
            "not an action of a schedule",
            key="plan.schedule",
            value=cell,
            line=line,
            hint="write stage, kind and micro-batch: '2F0'",
        )
    stage, kind, microbatch, other, _ = match.groups()
    if other is not None:
        left_out[other] += 1
        return []
    return [Action(cast("ActionKind", kind), int(stage), int(microbatch))]


def _devices(actions: Mapping[str, Sequence[Action]]) -> tuple[str, ...]:
    found: dict[int, str] = {}
    for device, mine in actions.items():
        for action in mine:
            if found.setdefault(action.stage, device) != device:
                raise UserError(
                    f"stage {action.stage} is at {found[action.stage]!r} and at {device!r}", key="plan.schedule"
                )
    missing = next(stage for stage in itertools.count() if stage not in found)
    if missing < len(found) or not found:
        raise UserError(f"nothing is done at stage {missing}", key="plan.schedule")
    return tuple(found[stage] for stage in range(len(found)))
