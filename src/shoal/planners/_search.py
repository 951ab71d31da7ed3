"""The search below the planners: from where a planner begins, by small changes, to drafts that a judge compares.

    search = Search(Estimator(problem))
    found = [search.improve(search.begin(groups, micro)) for groups in …]    # a group: the teams of one pipeline
    return search.judged(found, score)

`Search.cost` is what the estimate says: bytes that devices lack, and then seconds. What is tried is what
`shoal.planners._moves.usual` says, and what a planner has of its own. Drafts whose stages have pools of devices
(`shoal.planners._pooled`) go the same way down, by changes of theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TypeVar

from shoal.errors import UserError
from shoal.planners._estimate import Estimator, RouteScore
from shoal.planners._fences import Fences
from shoal.planners._moves import Recut, usual
from shoal.planners._partition import apportion
from shoal.planners._protocol import Draft, Score
from shoal.planners._state import Group, Move, Pipe, State, Team

S = TypeVar("S")

JUDGED = 8
"""The caller's `score` evaluates this many candidates, and as many single-replica ones."""

SHORT = 16
"""Equivalent pipelines of up to this many devices are estimated only once."""

Cost = tuple[float, float]
"""(missing bytes of memory, step seconds), compared in that order."""
Costed = tuple[Cost, State]
Moves = Callable[[State, Sequence[str], Recut], Iterator[Move]]
"""(state, all devices, recut function) → the moves to try."""


class Search:
    """The search space of pipeline replicas: starting points, costs and local search. Deterministic.

    Args:
        tolerance: how far a cut between islands may be from its balanced position, as a fraction of all FLOPs.
        moves: the kinds of moves, tried in order.
        keep_all: every replica must keep at least one sample.
    """

    def __init__(
        self, estimator: Estimator, *, tolerance: float = 0.1, moves: Sequence[Moves] = (usual,), keep_all: bool = False
    ) -> None:
        self.estimator, self.fences = estimator, Fences(estimator, tolerance)
        self.problem, self.layers = estimator.problem, estimator.chain.count
        self.moves, self.keep_all = moves, keep_all
        self.route = cache(self._route)
        self._known: dict[Hashable, tuple[tuple[str, ...], tuple[str, ...], RouteScore]] = {}

    @property
    def budget(self) -> int:
        """Moves to try from one starting point; fewer for large problems, whose estimates cost more."""
        return max(250, 10_000 // (len(self.problem.cluster.devices) + self.layers))

    @property
    def micros(self) -> list[int]:
        """The allowed micro-batch sizes, largest first."""
        found = [min(self.problem.micro, self.problem.batch)]
        while self.problem.micro_free and found[-1] > 1:
            found.append(found[-1] // 2)
        return found

    def _route(self, pipe: Pipe, micro: int) -> RouteScore:
        """Score a pipeline, reusing the score of an equivalent one with its names replaced."""
        names = pipe.devices
        repeats = len(names) > len({*names})
        if repeats or len(names) > SHORT or self.problem.codecs_see_names:
            return self.estimator.route(pipe.share, pipe.stages, micro)
        crossed, looks = self.estimator.alike.surroundings(names)
        key = looks, tuple(map(len, pipe.teams)), pipe.cuts, pipe.share, micro
        if key not in self._known:
            self._known[key] = names, crossed, self.estimator.route(pipe.share, pipe.stages, micro)
        first, ways, score = self._known[key]
        return score if first == names else _renamed(score, dict(zip((*first, *ways), (*names, *crossed), strict=True)))

    def cost(self, state: State) -> Cost:
        routes = [self.route(pipe, state.micro) for pipe in state.pipes]
        return self.weigh(self.estimator.together(state.draft, routes))

    def weigh(self, score: Score) -> Cost:
        lacking = sum(each.lacking for each in self.estimator.memory.shortages(score.memory, score.stays))
        return lacking, score.step_s

    def begin(
        self, groups: Sequence[Group], micro: int, island: Mapping[str, int] | None = None, batch: int | None = None
    ) -> State:
        """Pipelines through `groups` with balanced cuts, and shares in proportion to their speed.

        Args:
            island: device → island; see `Fences.cuts`.
            batch: overrides the problem's samples per step.
        """
        groups = [self._at_most_layers(group) for group in groups]
        speeds = [sum(self.flops(team) for team in group) for group in groups]
        shares = apportion(batch or self.problem.batch, speeds, least=1)
        pipes = []
        for group, share in zip(groups, shares, strict=True):
            cuts = [] if island is None else self.fences.cuts(group, share, micro, island)
            pipe = Pipe(share, group, tuple(cuts))
            pipes.append(pipe if cuts else self.recut(pipe, micro))
        return State(tuple(pipes), micro)

    def flops(self, team: Team) -> float:
        return sum(self.problem.cluster.device(name).flops for name in team)

    def _at_most_layers(self, group: Group) -> Group:
        """`group` without its slowest members if it has more than there are layers."""
        fastest = sorted(group, key=lambda team: (-self.flops(team), team))[: self.layers]
        return tuple(team for team in group if team in fastest)

    def recut(self, pipe: Pipe, micro: int) -> Pipe:
        """`pipe` with balanced cuts. If none fit into memory, they balance time only and local search repairs them."""
        cuts = self.fences.cuts(pipe.teams, pipe.share, micro) or self.fences.loose_cuts(pipe.teams, micro)
        return replace(pipe, cuts=tuple(cuts))

    def level(self, state: State) -> Costed:
        """Adjust the batch shares so that all replicas take equally long, keeping the cuts."""
        best, least = state, self.cost(state)
        for _ in range(2):
            if len(state.pipes) < 2:
                break
            state = self._leveled(state)
            if (cost := self.cost(state)) < least:
                best, least = state, cost
        return least, best

    def _leveled(self, state: State) -> State:
        """One step of Newton's method: a replica takes ``fixed + slope × share`` seconds."""
        batch = sum(pipe.share for pipe in state.pipes)
        lines = []
        for pipe in state.pipes:
            score = self.route(pipe, state.micro)
            slope = score.each_s / min(state.micro, pipe.share) or score.step_s / pipe.share
            lines.append((score.step_s - slope * pipe.share, slope))
        if any(slope <= 0.0 for _, slope in lines):
            return state
        target = (batch + sum(fixed / slope for fixed, slope in lines)) / sum(1.0 / slope for _, slope in lines)
        wanted = [max(0.0, (target - fixed) / slope) for fixed, slope in lines]
        shares = apportion(batch, wanted, least=1 if self.keep_all else 0)
        pipes = [replace(pipe, share=share) for pipe, share in zip(state.pipes, shares, strict=True) if share]
        return replace(state, pipes=tuple(pipes))

    def improve(self, state: State, budget: int | None = None) -> Costed:
        """`descend` from `state`, with `Search.budget` by default."""

        def moves(state: State) -> Iterator[Move]:
            return (move for kind in self.moves for move in kind(state, self.problem.cluster.peers, self.recut))

        return descend(state, self.cost, moves, self.budget if budget is None else budget)

    def judged(self, found: Sequence[Costed], score: Callable[[Draft], Score], enough: int | None = None) -> Draft:
        """The `fastest` of the few that cost least."""
        return fastest([state.draft for _, state in self.leading(sorted(found, key=by_cost), JUDGED)], score, enough)

    def leading(self, costed: Sequence[Costed], count: int) -> list[Costed]:
        """The first `count` candidates, and the first `count` with a single replica.

        The estimate never overlaps gradient synchronisation with compute, while a run may hide all of it, so neither
        kind may crowd out the other.
        """
        if self.keep_all:
            return list(costed[:count])
        single = [each for each in costed if len(each[1].pipes) == 1][:count]
        return [*costed[:count], *(each for each in single if each not in costed[:count])]


def descend(
    state: S, cost: Callable[[S], Cost], moves: Callable[[S], Iterable[Callable[[S], S | None]]], budget: int
) -> tuple[Cost, S]:
    """First-improvement local search, until no move lowers the cost or `budget` moves were tried."""
    least, tried, better = cost(state), 0, True
    while better:
        better = False
        for move in moves(state):
            changed = move(state)
            if changed is None:
                continue
            if tried == budget:
                return least, state
            tried += 1
            if (found := cost(changed)) < least:
                least, state, better = found, changed, True
    return least, state


def fastest(drafts: Iterable[Draft], score: Callable[[Draft], Score], enough: int | None = None) -> Draft:
    """The best-scoring candidate, preferring those that fit. Scoring stops once `enough` fit.

    Raises:
        UserError: `score` rejects all of them.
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
    return min(judged, key=lambda pair: (len(pair[0].overfull), pair[0].step_s))[1]


def _renamed(score: RouteScore, new: Mapping[str, str]) -> RouteScore:
    """`score` with other device and link names."""
    loads = ("compute_s", "send_s", "sent_bytes", "memory", "stays", "arriving", "crossed")
    named = {load: {new[name]: amount for name, amount in getattr(score, load).items()} for load in loads}
    return replace(score, **named, overfull=tuple(new[name] for name in score.overfull))


def by_cost(costed: Costed) -> Cost:
    return costed[0]
