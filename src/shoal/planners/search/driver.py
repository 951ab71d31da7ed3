"""The search driver that planners share.

A planner generates starting candidates in a `Space`. `best_plan` ranks them by the cost model, refines the best few by
local search, has the caller's `score` choose among the finalists, and validates the winner. There are two spaces:
pipeline replicas (`shoal.planners.search.local_search`) and pools of devices (`shoal.systems.shared.pooled_stages`).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Protocol

from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners.search.baseline import checked

Cost = tuple[float, float]
"""(missing bytes of memory, step seconds), compared in that order."""


class Space[S: Hashable](Protocol):
    """A representation of candidates, with its cost model and local search."""

    problem: Problem

    def leading(self, candidates: Sequence[S], count: int) -> list[S]:
        """The `count` most promising candidates, best first; a space may add some for diversity."""
        ...

    def improve(self, candidate: S, budget: int | None = None) -> S:
        """Search locally from `candidate`, trying at most `budget` moves; by default as many as the space affords."""
        ...

    def finalists(self, candidates: Sequence[S]) -> list[Draft]:
        """The candidates that are worth an expensive evaluation."""
        ...


def best_plan[S: Hashable](
    space: Space[S],
    candidates: Iterable[S],
    score: Callable[[Draft], Score],
    *,
    starts: int = 3,
    budget: int | None = None,
    further: Callable[[Sequence[S]], Iterable[S]] | None = None,
    enough: int | None = None,
) -> Draft:
    """The best plan that local search finds from the `starts` leading `candidates`.

    Args:
        budget: moves to try from each of them.
        further: generates more finalists, given the results of local search.
        enough: as in `fastest`.

    Raises:
        UserError: no finalist can be run.
    """
    improved = [space.improve(each, budget) for each in space.leading(list(dict.fromkeys(candidates)), starts)]
    more = further(improved) if further else ()
    return fastest(space.problem, space.finalists([*improved, *more]), score, enough)


def descend[S: Hashable](
    state: S, cost: Callable[[S], Cost], moves: Callable[[S], Iterable[Callable[[S], S | None]]], budget: int
) -> S:
    """First-improvement local search, until no move lowers the cost or `budget` moves were tried."""
    least, tried, better = cost(state), 0, True
    while better:
        better = False
        for move in moves(state):
            changed = move(state)
            if changed is None:
                continue
            if tried == budget:
                return state
            tried += 1
            if (found := cost(changed)) < least:
                least, state, better = found, changed, True
    return state


def rank(score: Score) -> tuple[int, float]:
    """A sort key that puts plans which fit into memory first, and then the fastest."""
    return len(score.overfull), score.step_s


def fastest(
    problem: Problem, drafts: Iterable[Draft], score: Callable[[Draft], Score], enough: int | None = None
) -> Draft:
    """The best of `drafts` by `rank`, validated. Scoring stops once `enough` of them fit.

    Raises:
        UserError: `score` rejects all of them, or the best one cannot be run.
    """
    judged, refused = list[tuple[Score, Draft]](), list[UserError]()
    for draft in dict.fromkeys(drafts):
        try:
            judged.append((score(draft), draft))
        except UserError as error:
            refused.append(error)
        if sum(not found.overfull for found, _ in judged) == enough:
            break
    if not judged:
        raise refused[0]
    return checked(problem, min(judged, key=lambda pair: rank(pair[0]))[1], score)
