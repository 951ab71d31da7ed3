"""Tables that both the terminal and the HTML page show."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.analysis.explain.causes import Cause
from shoal.analysis.explain.epochs import Epoch
from shoal.utils.text import Bar, Table, clock
from shoal.utils.units import show_share

LEAST = 0.01
"""Causes and waits below this fraction of a step are not listed one by one."""
NEGLIGIBLE = 0.001


def cause_text(cause: Cause) -> str:
    if cause.kind == "computing":
        return f"{cause.peer} computing"
    return f"{cause.peer} > {cause.target}" if cause.target else f"{cause.peer} idle, cause unknown"


def cause_table(causes: Sequence[Cause]) -> Table:
    """The critical path of a step, by cause."""
    total = sum(cause.seconds for cause in causes) or 1.0
    rows = [(cause_text(cause), cause.seconds) for cause in causes if cause.seconds >= LEAST * total]
    if small := [cause.seconds for cause in causes if cause.seconds < LEAST * total]:
        rows.append((f"{len(small)} more, each below {show_share(LEAST)}", sum(small)))
    cells = [(name, clock(seconds), share_bar(seconds / total)) for name, seconds in rows]
    return Table(("critical path", "per step", "share"), cells)


def layer_table(epoch: Epoch) -> Table:
    """Which member of a pooled run holds which layers."""
    return Table(("member", "layers"), [*epoch.layers.items(), *((peer, "spare") for peer in epoch.spares)])


def share_bar(share: float) -> Bar:
    return Bar(show_share(share) if share >= NEGLIGIBLE or not share else f"below {show_share(NEGLIGIBLE)}", share)
