"""What real workers lose between their spans, and virtual time does not know: measured one by one in a run."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean, median

from shoal.analysis.explain.graph import REAL_S, Graph, Way

QUEUED_S = 0.01
"""A message that is later than this has waited for others on its way, which a replay finds by itself."""


@dataclass(frozen=True, slots=True)
class Handling:
    """Seconds until a computation begins that may, and by which a message is later than its link says."""

    computation_s: float = 0.0
    message_s: float = 0.0

    @classmethod
    def of(cls, graph: Graph, seconds: Way) -> Handling:
        """Args:
        seconds: of a message that is alone on its link.
        """
        pauses = [pause for pause in graph.pauses() if pause < REAL_S]
        awaited = ((t, t.arrived - t.start) for t in graph.transfers if t.arrived is not None)
        late = [by for t, took in awaited if (by := took - seconds(t.source, t.target, t.nbytes)) < QUEUED_S]
        return cls(fmean(pauses or [0.0]), max(0.0, median(late or [0.0])))
