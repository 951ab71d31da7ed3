"""Where a run's time went: along the critical path, and on each worker."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.analysis.explain.graph import EXACT_S, REAL_S, Graph, Kind, Piece
from shoal.analysis.explain.recorded import Recorded
from shoal.club.time_accounting import BACKGROUND, spent
from shoal.core.world import Peer


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """`seconds` of each step's critical path: `peer` computing, sending to `target`, or idle for no known reason."""

    kind: Kind
    peer: Peer
    target: Peer | None
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Worker:
    """Seconds per step that a worker computed, and that it waited for each peer while not computing.

    `fetching_s` is the part of `computing_s` in which its passes waited for data.
    """

    peer: Peer
    computing_s: float
    waiting_s: Mapping[Peer, float]
    fetching_s: float


def graph_of(recorded: Recorded) -> Graph:
    slack = EXACT_S if recorded.simulated else REAL_S
    return Graph.of(recorded.spans, slack_s=slack, beside=BACKGROUND, seconds=recorded.prepared.cluster.seconds)


def critical_path_of(recorded: Recorded) -> list[Piece]:
    """The critical path through the timed steps, without those that evaluated or saved."""
    graph, last = graph_of(recorded), recorded.window[2]
    return [piece for window in recorded.stretches for piece in graph.critical_path(*window, last)]


def causes_of(path: Sequence[Piece], steps: int) -> list[Cause]:
    """The pieces of `path`, summed by cause and divided by `steps`, largest first."""
    sums = defaultdict[tuple[Kind, Peer, Peer | None], float](float)
    for piece in path:
        sums[piece.kind, piece.peer, piece.target] += piece.seconds / steps
    found = [Cause(kind=k, peer=p, target=t, seconds=s) for (k, p, t), s in sums.items()]
    return sorted(found, key=lambda cause: -cause.seconds)


def workers_of(recorded: Recorded) -> list[Worker]:
    """Each worker's totals over the timed steps."""
    found = []
    for peer, spans in sorted(recorded.spans.items()):
        computing_s, waiting_s = 0.0, defaultdict[Peer, float](float)
        for window in recorded.stretches:
            own = spent(spans, window, len(recorded.steps))
            computing_s += own.computing_s
            for source, seconds in own.waiting_s.items():
                waiting_s[source] += seconds
        fetching_s = recorded.fetching_s.get(peer, 0.0)
        found.append(Worker(peer=peer, computing_s=computing_s, waiting_s=dict(waiting_s), fetching_s=fetching_s))
    return found
