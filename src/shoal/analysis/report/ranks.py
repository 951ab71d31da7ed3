"""What the ranks of a training loop did in their steps, as PyTorch's profiler saw it, for people."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from shoal.analysis.profiled import Rank
from shoal.utils import text
from shoal.utils.units import show_seconds

WORTH = 0.1
"""Of a step: so much is worth a word."""
MEANS = {
    "talking": "communication that nothing hides: fewer bytes or fewer exchanges help, as in docs/drop-in.md",
    "copying": "copies that nothing hides: pin the data's memory, and copy with non_blocking=True",
    "data": "waiting for samples: give the DataLoader more workers",
}


def rank_lines(ranks: Sequence[Rank]) -> list[str]:
    """A row for each rank, what is worth a change, and what took longest."""
    rows = [["rank", "steps", "step", "computing", "talking", "copying", "data", "idle"]]
    for rank in ranks:
        shares = [*rank.spent.values(), rank.idle_s]
        told = [f"{seconds / rank.step_s:.0%}" for seconds in shares]
        rows.append([rank.name, str(rank.steps or "all"), show_seconds(rank.step_s), *told])
    slow = slowest(ranks)
    lines = [*text.aligned(rows), ""]
    if len(ranks) > 1 and _own(slow) > (1.0 + WORTH) * min(map(_own, ranks)):
        lines.append(f"{slow.name} is busy longest, {show_seconds(_own(slow))} a step: the others wait for it")
    for kind, meaning in MEANS.items():
        share = max(rank.spent[kind] / rank.step_s for rank in ranks)
        if share > WORTH:
            lines.append(f"{share:.0%} of a step is {meaning}")
    idle = max(rank.idle_s / rank.step_s for rank in ranks)
    if idle > WORTH:
        what = (
            "the GPU has nothing to do: the host launches too slowly, or waits"
            if slow.gpu
            else "no operator runs: Python, or waiting"
        )
        lines.append(f"{idle:.0%} of a step {what}")
    longest = [f"  {show_seconds(seconds)}  {name[:80]}" for name, seconds in slow.longest]
    return [*lines, "", f"longest in a step of {slow.name}:", *longest]


def slowest(ranks: Sequence[Rank]) -> Rank:
    """The one for which the others wait."""
    return max(ranks, key=_own)


def ranks_json(ranks: Sequence[Rank]) -> dict[str, Any]:
    return {"ranks": [asdict(rank) for rank in ranks], "slowest": slowest(ranks).name}


def _own(rank: Rank) -> float:
    """Seconds of a step in which it does something that needs no other."""
    return sum(seconds for kind, seconds in rank.spent.items() if kind != "talking")
