"""Why a run took as long as it did, and what would help.

`explain` reads a run, whatever world it lived in. Its `Graph` of computations and transfers gives the critical path:
what the end waited for, as `Piece`s that together are as long as the run. A `Replayer` runs it again in virtual time,
with the durations that it had; `advise` does so with one thing changed at a time, and `asked` says what a person wants
changed. `attained` hands a run's durations on to the next prediction.
"""

from shoal.analysis.explain.advice import Advice, advise
from shoal.analysis.explain.attained import attained
from shoal.analysis.explain.causes import Cause, Worker
from shoal.analysis.explain.change import Change, asked
from shoal.analysis.explain.explanation import Answer, Explanation, explain
from shoal.analysis.explain.graph import Collective, Computation, Graph, Piece, Transfer
from shoal.analysis.explain.resimulation import Case, Replayer

__all__ = [
    "Advice",
    "Answer",
    "Case",
    "Cause",
    "Change",
    "Collective",
    "Computation",
    "Explanation",
    "Graph",
    "Piece",
    "Replayer",
    "Transfer",
    "Worker",
    "advise",
    "asked",
    "attained",
    "explain",
]
