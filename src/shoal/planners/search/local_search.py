"""The search space of pipeline replicas, for `shoal.planners.search.driver`: starting points, costs and local
search."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial

from shoal.planners._protocol import Draft, Score
from shoal.planners.costs.estimate import Estimator, RouteScore
from shoal.planners.costs.partition import apportion
from shoal.planners.search.driver import Cost, descend
from shoal.planners.search.fences import Fences
from shoal.planners.search.grouping import micro_sizes
from shoal.planners.search.moves import usual
from shoal.planners.search.state import Group, Pipe, State, Team

JUDGED = 8
"""The caller's `score` evaluates this many candidates, and as many single-replica ones."""

SHORT = 16
"""Equivalent pipelines of up to this many devices are estimated only once."""


class Search:
    """Builds, costs and improves the `State`s of one problem, deterministically.

    Args:
        tolerance: how far a cut between islands may be from its balanced position, as a fraction of all FLOPs.
        keep_all: every replica must keep at least one sample.
    """

    def __init__(self, estimator: Estimator, *, tolerance: float = 0.1, keep_all: bool = False) -> None:
        self.estimator, self.fences = estimator, Fences(estimator, tolerance)
        self.problem, self.layers = estimator.problem, estimator.chain.count
        self.keep_all, self.micros = keep_all, micro_sizes(self.problem)
        self.route, self.cost = cache(self._route), cache(self._cost)
        self._known: dict[Hashable, tuple[tuple[str, ...], tuple[str, ...], RouteScore]] = {}

    @property
    def budget(self) -> int:
        """Moves to try from one starting point; fewer for large problems, whose estimates cost more."""
        return max(250, 10_000 // (len(self.problem.cluster.devices) + self.layers))

    def _route(self, pipe: Pipe, micro: int) -> RouteScore:
        """Score a pipeline, reusing the score of an equivalent one with its names replaced."""
        names = pipe.devices
        repeats = len(names) > len({*names})
        if repeats or len(names) > SHORT:
            return self.estimator.route(pipe.share, pipe.stages, micro)
        crossed, looks = self.estimator.alike.surroundings(names)
        key = looks, tuple(map(len, pipe.teams)), pipe.cuts, pipe.share, micro
        if key not in self._known:
            self._known[key] = names, crossed, self.estimator.route(pipe.share, pipe.stages, micro)
        first, ways, score = self._known[key]
        return score if first == names else _renamed(score, dict(zip((*first, *ways), (*names, *crossed), strict=True)))

    def _cost(self, state: State) -> Cost:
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

    def level(self, state: State) -> State:
        """Adjust the batch shares so that all replicas take equally long, keeping the cuts."""
        tried = [state]
        while len(tried) < 3 and len(tried[-1].pipes) > 1:
            tried.append(self._leveled(tried[-1]))
        return min(tried, key=self.cost)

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

    def improve(self, candidate: State, budget: int | None = None) -> State:
        moves = partial(usual, peers=self.problem.cluster.peers, recut=self.recut)
        return descend(candidate, self.cost, moves, self.budget if budget is None else budget)

    def finalists(self, candidates: Sequence[State]) -> list[Draft]:
        return [state.draft for state in self.leading(candidates, JUDGED)]

    def leading(self, candidates: Sequence[State], count: int) -> list[State]:
        """The `count` cheapest candidates, and the `count` cheapest with a single replica.

        The estimate never overlaps gradient synchronisation with compute, while a run may hide all of it, so neither
        kind may crowd out the other.
        """
        ranked = sorted(candidates, key=self.cost)
        single = [] if self.keep_all else [state for state in ranked if len(state.pipes) == 1][:count]
        return [*ranked[:count], *(state for state in single if state not in ranked[:count])]


def _renamed(score: RouteScore, new: Mapping[str, str]) -> RouteScore:
    """`score` with other device and link names."""
    loads = ("compute_s", "send_s", "sent_bytes", "memory", "stays", "arriving", "crossed")
    named = {load: {new[name]: amount for name, amount in getattr(score, load).items()} for load in loads}
    return replace(score, **named, overfull=tuple(new[name] for name in score.overfull))
