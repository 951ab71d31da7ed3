"""Per-computation and per-message overhead of real workers, which virtual time does not model, measured from a run."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean, median

from shoal.analysis.explain.graph import REAL_S, Graph, TransferTime

QUEUED_S = 0.01
"""A message that is later than this was queued behind others, which a replay models itself."""


@dataclass(frozen=True, slots=True)
class Handling:
    """The delay before a ready computation starts, and a message's delay beyond the transfer time of its link."""

    computation_s: float = 0.0
    message_s: float = 0.0

    @classmethod
    def of(cls, graph: Graph, seconds: TransferTime) -> Handling:
        """`seconds` gives the time of a message that is alone on its link."""
        pauses = [pause for pause in graph.pauses() if pause < REAL_S]
        awaited = ((t, t.arrived - t.start) for t in graph.transfers if t.arrived is not None)
        late = [by for t, took in awaited if (by := took - seconds(t.source, t.target, t.nbytes)) < QUEUED_S]
        return cls(fmean(pauses or [0.0]), max(0.0, median(late or [0.0])))
