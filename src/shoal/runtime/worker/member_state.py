"""What follows from what the members of an open run say of themselves after a change: who sends what to whom.

Every member says which state it has, all hear it, and each computes the same from it. Nobody is asked for what he does
not have, and nobody is special: those who begin a run, newcomers, who was lost in mid-step, and two halves that were
apart are one case.

**Lines.** Those who go on together after a change train on one *line*, with a name of its own. Whoever is lost to the
others while he lives goes on by himself, on another line. A state knows all lines that it comes from. So when two meet,
one comes from the other and is ahead; or they have parted, and all go on with their mean, weighted by the samples that
each has seen since. From one such mean to the next, states of one line and of those that it comes from are one
sequence, so `MemberState.met` says what of them differs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from shoal.core.world import Peer
from shoal.data import Drawn, Leases

NEW = ""
"""The line of who has trained nothing. All begin with the same model."""
UNKNOWN = (0.1, 1e6)
"""Seconds and bytes per second of a way that nobody has measured."""
Learnt = tuple[tuple[int, int, int], ...]
"""Samples that a worker has learnt from: the step, their first place, and the one behind their last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberState:
    """What one member says of itself.

    Args:
        line: on which it trains, or `NEW`.
        lines: this one and all that it comes from → samples that had been seen when each began.
        starts: of these lines, as far as it knows → the samples that were done when each began. Told only when halves
            meet.
        trunk: the line that began with the last mean of two halves, or the first one.
        local: in a run that chooses its synchronisation: does this line take local steps?
        founder: did it begin the run?
        done: its steps.
        seen_to: steps after which it has done all that was due then: reports, evaluations, checkpoints.
        unsaved: was a checkpoint broken off?
        merged: how many steps of each worker are in what it has, whatever becomes of that one.
        rested: steps since the last change that it has left out.
        met: of every block, how often what all hold alike has changed, see `Block.met`; -1 where nothing is alike.
        drawn: what its group has drawn since the last change.
        first: the first step of those workers who began later than the others since then, as far as it knows.
        speed: samples per second that it computes; 0.0: not known.
        micro: samples of its micro-batches.
        near: its ways to others: (latency in seconds, bytes per second).
        unmeasured: the members to which it wants to measure its link.
        hello: what it is about to train: name → digest.
        alone, again, twice: as of `RecoveryPlan`.
    """

    line: str = NEW
    lines: Mapping[str, int] = field(default_factory=dict)
    starts: Mapping[str, Leases] = field(default_factory=dict)
    trunk: str = NEW
    local: bool = False
    founder: bool = False
    done: int = 0
    seen_to: int = 0
    unsaved: bool = False
    merged: Mapping[Peer, int] = field(default_factory=dict)
    rested: tuple[tuple[int, int], ...] = ()
    met: tuple[int, ...] = ()
    drawn: Drawn | None = None
    first: Mapping[Peer, int] = field(default_factory=dict)
    speed: float = 0.0
    micro: int = 1
    near: Mapping[Peer, tuple[float, float]] = field(default_factory=dict)
    unmeasured: tuple[Peer, ...] = ()
    hello: Mapping[str, str] = field(default_factory=dict)
    alone: Mapping[Peer, Learnt] = field(default_factory=dict)
    again: int = 0
    twice: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """A peer takes a block from others, and goes on with the mean of what they have, weighted.

    Args:
        block: its number; None: the model's buffers.
        givers: → weight; they sum to 1. The taker may be one of them.
        whole: with the local optimizer's state, for who has none; else only what all hold alike.
        mixing: whose traits say what that is; None: the block's own.
    """

    to: Peer
    block: int | None
    givers: Mapping[Peer, float]
    whole: bool
    mixing: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlan:
    """How the members go on.

    Args:
        takes: who takes what from whom.
        leases: the samples that are still to be done.
        lines: of the state that all go on with.
        trunk: of that state; None: it begins with this change.
        alone: what only one worker has learnt, each of those who are there. If it is lost, so is that.
        kept: who has gone → its steps up to which others have what it has learnt.
        again: samples whose work was lost, and which are drawn again, since the run began.
        twice: samples that two halves have both seen while they were apart, since then.
        late: who has to wait for a whole state, so that others may be steps ahead when it begins.
    """

    takes: tuple[Transfer, ...]
    leases: Leases
    lines: Mapping[str, int]
    trunk: str | None
    alone: Mapping[Peer, Learnt]
    kept: Mapping[Peer, int]
    again: int
    twice: int
    late: tuple[Peer, ...]


def course(said: Mapping[Peer, MemberState], sizes: Sequence[int], *, local: bool = False) -> RecoveryPlan:
    """What follows from what all members have `said`.

    Args:
        sizes: bytes of each block, which say how long it travels.
        local: as of `MemberState`, from now on. Where local steps end, all go on with the mean of their models.
    """
    heads = heads_of(said)
    if not heads:
        return RecoveryPlan(
            takes=(), leases=Leases(), lines={}, trunk=None, alone={}, kept={}, again=0, twice=0, late=()
        )
    halves = {line: {p: one for p, one in said.items() if one.line == line} for line in heads}
    if len(heads) == 1:
        (half,) = halves.values()
        head = next(iter(half.values()))
        behind = {p: one for p, one in said.items() if one.trunk == head.trunk and one.line in head.lines}
        unlike = (-1,) * len(sizes)  # counts of two synchronisations cannot be compared
        half |= {p: one if one.local == head.local else replace(one, met=unlike) for p, one in behind.items()}
    stays = local and keeps_local_steps(said)
    averaged = {one.line for one in said.values() if one.line in heads and one.local and not stays}
    left = {line: _left(line, half) for line, half in halves.items()}
    weights = _weights(halves, {line: each.leases.seen for line, each in left.items()})
    leases = Leases()
    for each in left.values():
        leases |= each.leases
    return RecoveryPlan(
        takes=tuple(_takes(said, halves, weights, sizes, averaged)),
        leases=leases,
        lines={name: start for half in halves.values() for one in half.values() for name, start in one.lines.items()},
        trunk=next(iter(halves[heads[0]].values())).trunk if len(heads) == 1 else None,
        alone={peer: learnt for line in heads if line not in averaged for peer, learnt in left[line].alone.items()},
        kept={peer: step for each in left.values() for peer, step in each.kept.items() if peer not in said},
        again=max(one.again for one in said.values()) + sum(each.again for each in left.values()),
        twice=max(one.twice for one in said.values()) + _twice(halves, left),
        late=tuple(peer for peer, one in sorted(said.items()) if one.line == NEW),
    )


def owed(halves: Iterable[Iterable[bool]]) -> bool:
    """Do all make up for something that a loss has broken off?

    Args:
        halves: those of each line that is there: does this member miss it? If a line has all of it, nothing was lost:
            when two halves meet, the larger one comes without a break, and has told and saved what was due.
    """
    missing = [any(half) for half in halves]
    return bool(missing) and all(missing)


def keeps_local_steps(said: Mapping[Peer, MemberState]) -> bool:
    """Do all who have the newest state take local steps?"""
    heads = heads_of(said)
    return bool(heads) and all(one.local for one in said.values() if one.line in heads)


def heads_of(said: Mapping[Peer, MemberState]) -> list[str]:
    """The lines from which no other one that is there comes."""
    there = {one.line for one in said.values()} - {NEW}
    behind = {line for one in said.values() for line in one.lines if line != one.line}
    return sorted(there - behind)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Left:
    """What those of one line have left to do; the rest as of `RecoveryPlan`."""

    leases: Leases
    alone: Mapping[Peer, Learnt]
    kept: Mapping[Peer, int]
    again: int


def _left(line: str, half: Mapping[Peer, MemberState]) -> _Left:
    here = {peer: one for peer, one in half.items() if one.line == line}
    one = next(iter(here.values()))
    drawn, upto = one.drawn, max(one.done for one in half.values())
    assert drawn is not None
    first = {peer: step for one in half.values() for peer, step in one.first.items()}
    workers = {peer for _, shares in drawn.shares for peer in shares}
    merged = {peer: max(one.merged.get(peer, 0) for one in half.values()) for peer in workers}
    last = merged | {peer: max(merged[peer], one.done) for peer, one in half.items() if peer in workers}
    rested = {peer: one.rested for peer, one in here.items()}
    steps = {peer: (first.get(peer, drawn.since), last[peer]) for peer in workers}
    alone, kept = dict[Peer, Learnt](), dict[Peer, int]()
    for peer in sorted(workers):
        before = [each for each in one.alone.get(peer, ()) if each[0] >= merged[peer]]
        if peer in half:
            begun = max(steps[peer][0], merged[peer])
            alone[peer] = (*before, *_learnt(drawn, peer, range(begun, last[peer]), rested.get(peer, ())))
        else:
            kept[peer] = min([step for step, _, _ in before], default=max(merged[peer], steps[peer][0]))
    left = drawn.closed(upto, steps, rested)
    left = left.returned(
        (start, stop) for peer in kept for step, start, stop in one.alone.get(peer, ()) if step >= kept[peer]
    )
    size = sum(drawn.shares[0][1].values())
    again = drawn.leases.seen + (upto - drawn.since) * size - left.seen
    return _Left(leases=left, alone={peer: learnt for peer, learnt in alone.items() if learnt}, kept=kept, again=again)


def _learnt(
    drawn: Drawn, peer: Peer, steps: Collection[int], rested: Collection[tuple[int, int]]
) -> Iterator[tuple[int, int, int]]:
    for t in steps:
        if not any(start <= t < stop for start, stop in rested):
            yield from ((t, start, stop) for start, stop in drawn.spans(t, peer))


def _twice(halves: Mapping[str, Mapping[Peer, MemberState]], left: Mapping[str, _Left]) -> int:
    """Samples that several lines have done, less those that they had in common when they parted."""
    lines = {line: next(iter(half.values())).lines for line, half in halves.items()}
    starts = {name: start for half in halves.values() for one in half.values() for name, start in one.starts.items()}
    first, *others = halves
    merged, done, twice = [first], left[first].leases, 0
    for line in others:
        kin = max(merged, key=lambda other: len(lines[other].keys() & lines[line].keys()))
        parted = [(a, next(name for name in lines[a] if name not in lines[b])) for a, b in ((line, kin), (kin, line))]
        both = done & left[line].leases
        if all(name in starts for _, name in parted):
            shared = starts[parted[0][1]] & starts[parted[1][1]]
            twice += (both | shared).seen - shared.seen
        else:  # all who saw them part are gone: a lower bound
            twice += max(0, both.seen - min(lines[half][name] for half, name in parted))
        merged, done = [*merged, line], done | left[line].leases
    return twice


def _weights(halves: Mapping[str, Mapping[Peer, MemberState]], seen: Mapping[str, int]) -> Mapping[str, float]:
    """What each line counts: the samples that it has seen since they parted."""
    if len(halves) == 1:
        return dict.fromkeys(halves, 1.0)
    lines = {line: next(iter(half.values())).lines for line, half in halves.items()}
    shared = set[str].intersection(*(set(each) for each in lines.values()))
    parted = {line: min(start for name, start in each.items() if name not in shared) for line, each in lines.items()}
    since = {line: max(0, seen[line] - parted[line]) for line in halves}
    total = sum(since.values())
    return {line: count / total if total else 1 / len(halves) for line, count in since.items()}


def _takes(
    said: Mapping[Peer, MemberState],
    halves: Mapping[str, Mapping[Peer, MemberState]],
    weights: Mapping[str, float],
    sizes: Sequence[int],
    averaged: Collection[str],
) -> Iterator[Transfer]:
    """Args: averaged: the lines of which every member gives its model."""
    busy = dict.fromkeys(said, 0.0)
    """Seconds for which a peer's way out is taken."""

    def nearest(to: Peer, holders: Sequence[Peer], size: int) -> Peer:
        """Whose copy would be there first, after all that he has to send already."""
        if to in holders:
            return to
        ways = {peer: said[to].near.get(peer, UNKNOWN) for peer in holders}
        giver = min(holders, key=lambda peer: (ways[peer][0] + busy[peer] + size / ways[peer][1], peer))
        busy[giver] += size / ways[giver][1]
        return giver

    counting = [line for line, weight in weights.items() if weight]
    for to, one in sorted(said.items()):
        for k, size in enumerate(sizes):
            furthest = {line: max(each.met[k] for each in halves[line].values()) for line in counting}
            if one.line != NEW and len(halves) == 1 and furthest[counting[0]] < 0:
                continue  # each has parameters of its own
            givers = dict[Peer, float]()
            for line, met in furthest.items():
                if line in averaged:
                    members = sorted(peer for peer, each in halves[line].items() if each.line == line)
                    givers |= dict.fromkeys(members, weights[line] / len(members))
                    continue
                holders = [peer for peer, each in sorted(halves[line].items()) if each.met[k] == met]
                givers[nearest(to, holders, size)] = weights[line]
            if [*givers] != [to]:
                yield Transfer(to=to, block=k, givers=givers, whole=one.line == NEW)
        if one.line == NEW:
            most = max(counting, key=lambda line: weights[line])
            yield Transfer(to=to, block=None, givers={nearest(to, sorted(halves[most]), 0): 1.0}, whole=True)
