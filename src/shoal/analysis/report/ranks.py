"""Text and JSON output for the ranks of a training loop that PyTorch's profiler recorded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from shoal.analysis.profiled import Rank
from shoal.utils import text
from shoal.utils.units import show_seconds

NOTABLE = 0.1
"""Activities above this fraction of a step get a remark."""
REMARKS = {
    "talking": "exposed communication: send fewer bytes or synchronise less often, see docs/wrapper.md",
    "copying": "exposed copying: pin the data's memory, and copy with non_blocking=True",
    "data": "waiting for samples: give the DataLoader more workers",
}


def rank_lines(ranks: Sequence[Rank]) -> list[str]:
    """A row per rank, remarks on bottlenecks, and the longest operators."""
    head = ("rank", "steps", "step", "computing", "communicating", "copying", "data", "unknown", "idle")
    table = text.Table(head, [_row(rank) for rank in ranks])
    slow = slowest(ranks)
    lines = [*(table if any(rank.unknown_s for rank in ranks) else table.without("unknown")).lines(), ""]
    lines += dict.fromkeys(note for rank in ranks for note in rank.notes)
    if len(ranks) > 1 and not all(rank.distributed for rank in ranks):
        lines.append("the traces show neither ranks nor communication, so they may be of separate runs")
    elif len(ranks) > 1 and _own(slow) > (1.0 + NOTABLE) * min(map(_own, ranks)):
        lines.append(f"{slow.name} is busy longest, {_duration(_own(slow))} a step: the others wait for it")
    for kind, remark in REMARKS.items():
        share = max(rank.spent[kind] / rank.step_s for rank in ranks)
        if share > NOTABLE:
            lines.append(f"{share:.0%} of a step is {remark}")
    idle = max(rank.idle_s / rank.step_s for rank in ranks)
    if idle > NOTABLE:
        what = (
            "the GPU has nothing to do: the host launches too slowly, or waits"
            if slow.gpu
            else "no operator runs: Python, or waiting"
        )
        lines.append(f"{idle:.0%} of a step {what}")
    longest = [f"  {_duration(seconds)}  {name[:80]}" for name, seconds in slow.longest]
    return [
        text.printable(line)
        for line in (*lines, *[""] * bool(lines[-1]), f"longest in a step of {slow.name}:", *longest)
    ]


def _row(rank: Rank) -> list[str]:
    steps = str(rank.steps or "all") + (f" in {rank.recordings} recordings" if rank.recordings > 1 else "")
    shares = [f"{seconds / rank.step_s:.0%}" for seconds in (*rank.spent.values(), rank.unknown_s, rank.idle_s)]
    return [rank.name, steps, _duration(rank.step_s), *shares]


def slowest(ranks: Sequence[Rank]) -> Rank:
    """The rank for which the others wait."""
    return max(ranks, key=_own)


def ranks_json(ranks: Sequence[Rank]) -> dict[str, Any]:
    return {"ranks": [asdict(rank) for rank in ranks], "slowest": slowest(ranks).name}


def _own(rank: Rank) -> float:
    """The rank's busy time per step, without communication."""
    return rank.unknown_s + sum(seconds for kind, seconds in rank.spent.items() if kind != "talking")


def _duration(seconds: float) -> str:
    return show_seconds(float(f"{seconds:.3g}"))
