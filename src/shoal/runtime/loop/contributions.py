"""What each member of an elastic run contributes, and how much faster they are together than one of them alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from shoal.core.world import Peer
from shoal.runtime.step.meter import Tally


def contribution(since: Tally) -> list[float]:
    """What a member adds to a progress report."""
    return [since.flops, since.computing_s, since.seconds]


def contribution_fields(rows: Mapping[Peer, Sequence[float]], me: Peer, extra_flops: float = 0.0) -> dict[str, Any]:
    """The fields of a progress report, from every member's `contribution`; none if no work was counted.

    ``flops`` and ``computing_s`` are each member's work since the last report, which took ``together_s``. ``alone_s``
    is the time that `me` would take for all of it at its measured speed; None if it has computed nothing.
    Alone, it would not have the `extra_flops` of its `Tally`.
    """
    flops = {peer: max(0.0, row[0]) for peer, row in rows.items()}
    total = sum(flops.values())
    together_s = max(row[2] for row in rows.values())
    if not 0 < total < float("inf") or not together_s > 0:
        return {}
    computing_s = {peer: row[1] for peer, row in rows.items()}
    alone_s = computing_s[me] * total / (flops[me] + extra_flops) if flops[me] else None
    return {"flops": flops, "computing_s": computing_s, "together_s": together_s, "alone_s": alone_s}
