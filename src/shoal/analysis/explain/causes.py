"""Where the time of a run went: by what its end waited for, and by what each worker did."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.analysis.explain.graph import EXACT_S, REAL_S, Graph, Kind, Piece
from shoal.analysis.explain.recorded import Recorded
from shoal.core.world import Peer
from shoal.runtime.launch.time_accounting import BESIDE, spent


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """`seconds` of each step the run waited for `peer` to compute, for its way to `target`, or for nothing known."""

    kind: Kind
    peer: Peer
    target: Peer | None
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Worker:
    """Seconds of a step: in which it computed, and in which it waited and did not compute, by whom it waited for.

    `fetching_s` of the computing its passes waited for samples.
    """

    peer: Peer
    computing_s: float
    waiting_s: Mapping[Peer, float]
    fetching_s: float


def graph_of(recorded: Recorded) -> Graph:
    """The run as a graph."""
    slack = EXACT_S if recorded.simulated else REAL_S
    return Graph.of(recorded.spans, slack_s=slack, beside=BESIDE, seconds=recorded.prepared.cluster.seconds)


def causes_of(path: Sequence[Piece], steps: int) -> list[Cause]:
    """What the pieces of `path` add up to in each of so many steps, the largest first."""
    sums = defaultdict[tuple[Kind, Peer, Peer | None], float](float)
    for piece in path:
        sums[piece.kind, piece.peer, piece.target] += piece.seconds / steps
    found = [Cause(kind=k, peer=p, target=t, seconds=s) for (k, p, t), s in sums.items()]
    return sorted(found, key=lambda cause: -cause.seconds)


def workers_of(recorded: Recorded, steps: int) -> list[Worker]:
    """What each worker did in the steps that are looked at."""
    begin, end, _ = recorded.window
    found = []
    for peer, spans in sorted(recorded.spans.items()):
        mine = spent(spans, (begin, end), steps)
        fetching_s = recorded.fetching_s.get(peer, 0.0)
        found.append(Worker(peer=peer, computing_s=mine.computing_s, waiting_s=mine.waiting_s, fetching_s=fetching_s))
    return found
