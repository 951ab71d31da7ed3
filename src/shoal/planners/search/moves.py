"""Moves of the local search: small changes to cuts, device order and batch shares."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations

from shoal.planners.search.state import Group, Move, Pipe, State, alone

SMALL = 8
"""Up to this pipeline depth any two stages may swap devices; in deeper pipelines only neighbours."""

Recut = Callable[[Pipe, int], Pipe]
"""(pipeline, micro-batch size) → the pipeline with new cuts for its current devices."""


def shifts(state: State) -> Iterator[Move]:
    """Only the moves of cuts."""
    for n, pipe in enumerate(state.pipes):
        yield from (shift(n, at, by) for at in range(1, len(pipe.teams)) for by in (1, -1))


def usual(state: State, peers: Sequence[str], recut: Recut) -> Iterator[Move]:
    """The default moves. They remain applicable to states derived from `state`."""
    used = {name for pipe in state.pipes for name in pipe.devices}
    spare = alone([name for name in peers if name not in used])
    for n, pipe in enumerate(state.pipes):
        depth = len(pipe.teams)
        yield from (shift(n, at, by) for at in range(1, depth) for by in (1, -1))
        pairs = combinations(range(depth), 2) if depth <= SMALL else ((k, k + 1) for k in range(depth - 1))
        for a, b in pairs:
            yield _exchanged(n, a, b, None)
            yield _exchanged(n, a, b, recut)
        if depth <= SMALL:
            yield from (_moved(n, a, b, recut) for a in range(depth) for b in range(depth) if abs(a - b) > 1)
            yield from (_added(n, at, team, recut) for team in spare for at in range(depth + 1))
        yield from (_replaced(n, at, team, recut) for team in spare for at in range(depth))
        yield from (_dropped(n, at, recut) for at in range(depth) if depth > 1)
    count = len(state.pipes)
    for giver, taker in combinations(range(count), 2) if count <= SMALL else ():
        for samples in (1, max(2, sum(pipe.share for pipe in state.pipes) // 32)):
            yield pass_on(giver, taker, samples)
            yield pass_on(taker, giver, samples)


def shift(n: int, at: int, by: int) -> Move:
    """Move cut `at` of replica `n` by `by` layers."""

    def move(state: State) -> State | None:
        pipe = state.pipes[n]
        if at >= len(pipe.cuts) - 1:
            return None
        place = pipe.cuts[at] + by
        if not pipe.cuts[at - 1] < place < pipe.cuts[at + 1]:
            return None
        return state.using(n, replace(pipe, cuts=(*pipe.cuts[:at], place, *pipe.cuts[at + 1 :])))

    return move


def pass_on(giver: int, taker: int, samples: int) -> Move:
    """Move samples from one replica to another."""

    def move(state: State) -> State | None:
        here, there = state.pipes[giver], state.pipes[taker]
        if here.share <= samples:
            return None
        given = state.using(giver, replace(here, share=here.share - samples))
        return given.using(taker, replace(there, share=there.share + samples))

    return move


def rearranged(n: int, last: int, change: Callable[[Group], Group], recut: Recut | None) -> Move:
    """Apply `change` to the devices of replica `n` if it still has a stage `last`, and recut it if `recut` is given."""

    def move(state: State) -> State | None:
        pipe = state.pipes[n]
        if last >= len(pipe.teams):
            return None
        pipe = replace(pipe, teams=change(pipe.teams))
        if not 1 <= len(pipe.teams) <= pipe.cuts[-1]:
            return None
        return state.using(n, recut(pipe, state.micro) if recut else pipe)

    return move


def _exchanged(n: int, a: int, b: int, recut: Recut | None) -> Move:
    """Swap the devices of two stages."""
    return rearranged(n, b, lambda old: spliced(spliced(old, a, 1, old[b]), b, 1, old[a]), recut)


def _moved(n: int, a: int, b: int, recut: Recut) -> Move:
    """Move the devices of stage `a` to position `b`."""
    return rearranged(n, max(a, b), lambda old: spliced(spliced(old, a, 1), b, 0, old[a]), recut)


def _dropped(n: int, at: int, recut: Recut) -> Move:
    """Remove a stage's devices."""
    return rearranged(n, at, lambda old: spliced(old, at, 1), recut)


def _replaced(n: int, at: int, team: tuple[str, ...], recut: Recut) -> Move:
    """Replace a stage's devices by an unused device."""
    return _if_spare(team, rearranged(n, at, lambda old: spliced(old, at, 1, team), recut))


def _added(n: int, at: int, team: tuple[str, ...], recut: Recut) -> Move:
    """Insert an unused device."""
    return _if_spare(team, rearranged(n, at - 1, lambda old: spliced(old, at, 0, team), recut))


def _if_spare(team: tuple[str, ...], move: Move) -> Move:
    def free(state: State) -> bool:
        return not any(name in pipe.devices for pipe in state.pipes for name in team)

    return lambda state: move(state) if free(state) else None


def spliced(teams: Group, at: int, gone: int, *new: tuple[str, ...]) -> Group:
    """`teams` with `gone` entries from index `at` replaced by `new`."""
    return (*teams[:at], *new, *teams[at + gone :])
