"""Computes the recovery plan of an elastic run, its state transfers and remaining samples, from the members' reports.

All members receive all reports and compute the same plan. One procedure covers the start of a run, joiners, failures
during a step and healed network partitions.

**Lineages.** Members that continue together after a change train on one named lineage (`MemberState.line`). A live
member that is cut off continues on a lineage of its own. Each state records its ancestors. When two states meet, either
one descends from the other and is ahead, or they have diverged and are averaged, weighted by the samples that each has
seen since. Between two such merges the states of a lineage and its ancestors form one sequence, so `MemberState.met`
identifies the buckets that differ.

A member that wakes from a suspension also finds itself alone, and trains its old model until it reaches the others.
Averaging that model in would set them back, so a lineage that has trained little since the split is *abandoned*: its
members take the others' state. So do those of a lineage that has been apart for long, because the mean of two distant
models is worse than either.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cache, reduce
from itertools import takewhile
from operator import or_
from typing import Any

from shoal.core.world import Peer
from shoal.data import Drawn, Leases
from shoal.elastic.reports import UNMEASURED_LINK, MemberLinks
from shoal.mixing.deltas.agreed import OVERLAP
from shoal.runtime.step.state_transfer import Move

NEW = ""
"""Lineage ID of a member that has not trained yet. All such members have the same model."""
FEW_STEPS = 2
SMALL_SHARE = 0.1
AWAKE_SHARE = 2 / 3
"""A lineage is abandoned if, since its split from the furthest one, it has done at most `FEW_STEPS`, has seen less than
`SMALL_SHARE` of that one's samples, or has run for less than `AWAKE_SHARE` of its time. The two sides of a network
partition run equally long, whatever their speeds."""
MOST_UPDATES_APART = 16
"""Lineages are averaged only if the furthest has made no more updates than these since their split. A miniature of the
pretraining recipe went from a loss of 1.89 to 2.10 when it was averaged after 170, and never recovered."""
SampleRanges = tuple[tuple[int, int, int], ...]
"""Samples that a worker has trained on, as (step, start, stop) ranges of positions in the data order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LineageRecord:
    """The ancestry and progress of a member's model, as its checkpoints store them. The field names are a stored
    format.

    Args:
        line: its lineage, or `NEW`.
        lines: that lineage and its ancestors → the number of samples seen when each began. Old ones are sent only
            if needed.
        durations: those lineages → the seconds for which each has run, where known.
        starts: lineage → the samples done when it began, where known. Sent only when partitions merge.
        trunk: the lineage that began with the last merge, or the first lineage.
        local: whether this lineage takes local steps and streams deltas, in a run with adaptive synchronisation.
        done: completed steps.
        rounded_at: the completed steps at which it last rounded its optimizer's moments for a joiner.
        merged: worker → how many of its steps this state contains, even if that worker fails.
        rested: ranges of steps that it has skipped since the last change.
        met: per bucket, the version of the shared state (see `Block.shared_version`); -1 if nothing is shared.
        drawn: the samples that its group has drawn since the last change.
        first: late joiner → its first step, where known.
        alone, again, twice: as in `RecoveryPlan`.
    """

    line: str = NEW
    lines: Mapping[str, int] = field(default_factory=dict)
    durations: Mapping[str, float] = field(default_factory=dict)
    starts: Mapping[str, Leases] = field(default_factory=dict)
    trunk: str = NEW
    local: bool = False
    done: int = 0
    rounded_at: int = -1
    merged: Mapping[Peer, int] = field(default_factory=dict)
    rested: tuple[tuple[int, int], ...] = ()
    met: tuple[int, ...] = ()
    drawn: Drawn | None = None
    first: Mapping[Peer, int] = field(default_factory=dict)
    alone: Mapping[Peer, SampleRanges] = field(default_factory=dict)
    again: int = 0
    twice: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberState(LineageRecord):
    """The state that a replica reports: its lineage, and what it has only in memory.

    Args:
        initial: before the first step, a digest of its buckets. Members with the same digest send each other none.
        undoable: with `local`, the rounds that it can take back from its agreed weights; -1 if it has none.
        bases: name → the steps that it contains; see `shoal.elastic.replicas.bases`.
        snapshot, received: the name of the base that is a snapshot, and the share of it that this member has.
        lag: the steps that its agreed weights lack because they were set back.
        dropped: the latest lineages that were abandoned for it, and are counted in `twice`.
        skipped: as its completed samples, those that returns to a checkpoint have passed over.
        is_host: its user waits for the result.
        has_own_data: no other member can train on its samples, so its work counts after any split.
        is_doubted: its own parameters are not averaged; see `shoal.elastic.replicas.doubts`.
        refused: the lineage that it has reported, if it has diverged and counts as a joiner.
        digests: name → digest of its job, data and model.
    """

    initial: str = ""
    undoable: int = -1
    bases: Mapping[str, int] = field(default_factory=dict)
    snapshot: str = ""
    received: float = 0.0
    lag: int = 0
    dropped: tuple[str, ...] = ()
    skipped: Leases = field(default_factory=Leases)
    is_host: bool = False
    has_own_data: bool = False
    is_doubted: bool = False
    refused: LineageRecord | None = None
    digests: Mapping[str, str] = field(default_factory=dict)


def record_fields(record: LineageRecord) -> dict[str, Any]:
    """The values of the fields of `LineageRecord`, without those of a subclass."""
    return {each.name: getattr(record, each.name) for each in fields(LineageRecord)}


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketMove(Move):
    """Peer `to` replaces a bucket with the weighted mean of the senders' copies.

    Args:
        block: the bucket's index; None for the model's buffers.
        whole: include the local optimizer state, for a joiner; otherwise only the shared state.
        mixing: the algorithm whose traits define the shared state; None for the bucket's own.
    """

    block: int | None
    whole: bool
    mixing: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Discarded:
    """A lineage that does not go on, whose `members` have trained on `samples` since its split, up to `step`."""

    members: tuple[Peer, ...]
    step: int
    samples: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlan:
    """How the members continue after a change.

    Args:
        transfers: the state transfers.
        leases: the samples that remain.
        lines: the ancestry of the resulting state.
        durations: as in `MemberState`, of that ancestry.
        trunk: its trunk; None if a new one begins with this change.
        alone: member → samples whose work only that member holds, and which its failure would lose.
        kept: departed member → the step up to which its work survives.
        again: samples drawn again after failures, since the run began.
        twice: samples that both sides of a partition trained on, or that a discarded one did, since the run began.
        dropped: as in `MemberState`.
        discarded: the present members' lineages whose work does not enter the resulting state.
        late: joiners, which wait for a complete state while the others may advance.
    """

    transfers: tuple[BucketMove, ...]
    leases: Leases
    lines: Mapping[str, int]
    trunk: str | None
    alone: Mapping[Peer, SampleRanges]
    kept: Mapping[Peer, int]
    again: int
    twice: int
    late: tuple[Peer, ...]
    dropped: tuple[str, ...] = ()
    discarded: tuple[Discarded, ...] = ()
    durations: Mapping[str, float] = field(default_factory=dict)


def plan_recovery(
    reports: Mapping[Peer, MemberState],
    sizes: Sequence[int],
    links: Mapping[Peer, MemberLinks] | None = None,
    *,
    local: bool = False,
    everyone: Mapping[Peer, MemberState] | None = None,
) -> RecoveryPlan:
    """The recovery plan that follows from the reports of the members that go on.

    Args:
        sizes, links: the bytes of each bucket and the members' links, by which the senders are chosen.
        local: whether the next epoch takes local steps. When local steps end, the members' models are averaged.
        everyone: the reports of all members, if some stand by or have given their states up.
    """
    everyone = {
        peer: report if report.refused is None else replace(report, **record_fields(report.refused))
        for peer, report in (everyone or reports).items()
    }
    heads = _merging_heads(reports)
    leases = _skipped(everyone.values())
    if not heads:
        return RecoveryPlan(
            transfers=(), leases=leases, lines={}, trunk=None, alone={}, kept={}, again=0, twice=0, late=()
        )
    partitions = {line: side for line, side in sides_of(reports).items() if line in heads}
    if len(heads) == 1:
        (partition,) = partitions.values()
        head = next(iter(partition.values()))
        behind = {
            p: report for p, report in reports.items() if report.trunk == head.trunk and report.line in head.lines
        }
        incomparable = (-1,) * len(sizes)  # counts of two synchronisations cannot be compared
        partition |= {
            p: report if report.local == head.local else replace(report, met=incomparable)
            for p, report in behind.items()
        }
    stays = local and uses_local_steps(reports)
    averaged = {report.line for report in reports.values() if report.line in heads and report.local and not stays}
    progress = {line: _sample_account(line, partition) for line, partition in partitions.items()}
    weights = _merge_weights(partitions, {line: each.leases for line, each in progress.items()})
    for each in progress.values():
        leases |= each.leases
    continuing = [report for partition in partitions.values() for report in partition.values()]
    lines = {name: start for report in continuing for name, start in report.lines.items()}
    dropped = dict.fromkeys(name for report in continuing for name in report.dropped)
    twice = max(report.twice for report in continuing) + _count_duplicates(partitions)
    discarded: list[Discarded] = []
    for line, side in sides_of(everyone).items():
        ancestry = side[min(side)].lines
        if line in lines or not ancestry.keys().isdisjoint(heads):
            continue
        own = {name: start for name, start in ancestry.items() if name not in lines}
        done = _sample_account(line, side).leases
        start = _start_of(own, side.values())
        if not (samples := done.seen - (done & start).seen):  # those that a lost member gives back cancel none
            continue
        samples += _unshared_at_split(ancestry, lines, everyone.values())
        step = max(report.done for report in side.values())
        discarded.append(Discarded(members=tuple(sorted(side)), step=step, samples=samples))
        # A side may come to several meetings, and train on in between.
        if uncounted := {name: own[name] for name in takewhile(lambda name: name not in dropped, reversed(own))}:
            twice += max(0, samples if uncounted == own else _samples_since(uncounted, done, side.values()))
        dropped.update(dict.fromkeys(own))
    return RecoveryPlan(
        transfers=tuple(_transfers(reports, partitions, weights, sizes, links or {}, averaged)),
        leases=leases,
        lines=lines,
        durations=_durations(continuing),
        trunk=next(iter(partitions[heads[0]].values())).trunk if len(heads) == 1 else None,
        alone={peer: learnt for line in heads if line not in averaged for peer, learnt in progress[line].alone.items()},
        kept={peer: step for each in progress.values() for peer, step in each.kept.items() if peer not in reports},
        again=max(report.again for report in continuing) + sum(each.again for each in progress.values()),
        twice=twice,
        dropped=tuple(dropped),
        discarded=tuple(discarded),
        late=tuple(peer for peer, report in sorted(reports.items()) if report.line == NEW),
    )


def must_repeat(partitions: Iterable[Iterable[bool]]) -> bool:
    """Whether all members must repeat periodic work that a failure interrupted.

    Args:
        partitions: per lineage and member, whether that member missed the work. One lineage that completed it is
            enough: when partitions merge, the larger one arrives uninterrupted and has already reported and saved.
    """
    missing = [any(partition) for partition in partitions]
    return bool(missing) and all(missing)


def uses_local_steps(reports: Mapping[Peer, MemberState]) -> bool:
    """Whether all members with the newest state take local steps."""
    heads = heads_of(reports)
    return bool(heads) and all(report.local for report in reports.values() if report.line in heads)


def sides_of(reports: Mapping[Peer, MemberState]) -> dict[str, dict[Peer, MemberState]]:
    """Each present lineage that has no present descendant → its members."""
    present = {report.line for report in reports.values()} - {NEW}
    behind = {line for report in reports.values() for line in report.lines if line != report.line}
    return {
        line: {p: report for p, report in reports.items() if report.line == line} for line in sorted(present - behind)
    }


def heads_of(reports: Mapping[Peer, MemberState]) -> list[str]:
    """The lineages of `sides_of` that are not abandoned."""
    sides = sides_of(reports)
    if len(sides) < 2:
        return [*sides]
    furthest = _furthest(sides)
    return [line for line in sides if line == furthest or not _is_abandoned(sides[line], sides[furthest])]


def _merging_heads(reports: Mapping[Peer, MemberState]) -> list[str]:
    """The lineages of `heads_of` that enter the model if all their members go on together."""
    heads = heads_of(reports)
    if len(heads) < 2 or any(report.has_own_data for report in reports.values()):
        return heads
    sides = sides_of(reports)
    furthest = _furthest(sides)
    most_samples = MOST_UPDATES_APART * _batch_of(sides[furthest])
    return [line for line in heads if line == furthest or _since_split(sides[furthest], sides[line])[0] <= most_samples]


def _furthest(sides: Mapping[str, Mapping[Peer, MemberState]]) -> str:
    def standing(line: str) -> tuple[int, int, bool]:
        members = sides[line].values()
        return max(report.done for report in members), len(members), any(report.is_host for report in members)

    return max(sides, key=standing)


def _batch_of(side: Mapping[Peer, MemberState]) -> int:
    """The samples of one update of a lineage."""
    drawn = next(iter(side.values())).drawn
    assert drawn is not None
    return sum(drawn.shares[0][1].values())


def have_trained_apart(side: Mapping[Peer, MemberState], other: Mapping[Peer, MemberState]) -> bool:
    """Whether either of two lineages of `sides_of` has taken a step since they split."""
    return _since_split(side, other)[0] > 0 or _since_split(other, side)[0] > 0


def _is_abandoned(side: Mapping[Peer, MemberState], furthest: Mapping[Peer, MemberState]) -> bool:
    """Whether the members of one lineage have trained little since their split from the `furthest` one."""
    samples, seconds = _since_split(side, furthest)
    most_samples, most_seconds = _since_split(furthest, side)
    batch = _batch_of(side)
    return samples <= FEW_STEPS * batch or samples < SMALL_SHARE * most_samples or seconds < AWAKE_SHARE * most_seconds


def _since_split(side: Mapping[Peer, MemberState], other: Mapping[Peer, MemberState]) -> tuple[int, float]:
    """The samples and seconds that the members of one lineage have trained since their split from the `other`."""
    report = next(iter(side.values()))
    shared = next(iter(other.values())).lines
    own = {line: start for line, start in report.lines.items() if line not in shared}
    durations = _durations(side.values())
    samples = _samples_since(own, _sample_account(report.line, side).leases, side.values())
    return samples, sum(durations.get(line, 0.0) for line in own)


def _samples_since(lines: Mapping[str, int], leases: Leases, reports: Collection[MemberState]) -> int:
    """The samples on which the members of one lineage have trained since the first of these `lines` began."""
    return (leases | _skipped(reports)).seen - _start_of(lines, reports).seen


def _start_of(lines: Mapping[str, int], reports: Collection[MemberState]) -> Leases:
    """The samples that were done or skipped when the first of these `lines` began."""
    first = min(lines, key=lambda line: lines[line])
    start = next((report.starts[first] for report in reports if first in report.starts), Leases(lines[first]))
    return start | _skipped(reports)


def _unshared_at_split(lines: Collection[str], other: Collection[str], reports: Collection[MemberState]) -> int:
    """The samples of local steps that one ancestry had when it split from the `other`, which has drawn them again."""
    starts = {line: start for report in reports for line, start in report.starts.items()}
    own = starts.get(next(line for line in lines if line not in other))
    theirs = starts.get(next((line for line in other if line not in lines), NEW))
    return 0 if own is None or theirs is None else own.seen - (own & (theirs | _skipped(reports))).seen


def _skipped(reports: Iterable[MemberState]) -> Leases:
    return reduce(or_, (report.skipped for report in reports), Leases())


def _durations(reports: Iterable[MemberState]) -> dict[str, float]:
    """Lineage → the longest time that any of these members reports for it."""
    longest: dict[str, float] = {}
    for report in reports:
        for line, seconds in report.durations.items():
            longest[line] = max(seconds, longest.get(line, 0.0))
    return longest


@dataclass(frozen=True, slots=True, kw_only=True)
class _SampleAccount:
    """The sample accounting of one lineage. Fields are as in `RecoveryPlan`."""

    leases: Leases
    alone: Mapping[Peer, SampleRanges]
    kept: Mapping[Peer, int]
    again: int


def _sample_account(line: str, partition: Mapping[Peer, MemberState]) -> _SampleAccount:
    members = {peer: report for peer, report in partition.items() if report.line == line}
    head = next(iter(members.values()))
    drawn = head.drawn
    upto = max(report.done for report in partition.values())
    assert drawn is not None
    first = {peer: step for report in members.values() for peer, step in report.first.items()}
    workers = {peer for _, shares in drawn.shares for peer in shares}
    merged = {peer: max(report.merged.get(peer, 0) for report in partition.values()) for peer in workers}
    last = merged | {peer: max(merged[peer], report.done) for peer, report in partition.items() if peer in workers}
    rested = {peer: report.rested for peer, report in members.items()}
    steps = {peer: (first.get(peer, drawn.since), last[peer]) for peer in workers}
    alone: dict[Peer, SampleRanges] = {}
    kept: dict[Peer, int] = {}
    for peer in sorted(workers):
        before = [each for each in head.alone.get(peer, ()) if each[0] >= merged[peer]]
        if peer in partition:
            begun = max(steps[peer][0], merged[peer])
            alone[peer] = (*before, *_trained_on(drawn, peer, range(begun, last[peer]), rested.get(peer, ())))
        else:
            kept[peer] = min([step for step, _, _ in before], default=max(merged[peer], steps[peer][0]))
    leases = drawn.closed(upto, steps, rested)
    leases = leases.returned(
        (start, stop) for peer in kept for step, start, stop in head.alone.get(peer, ()) if step >= kept[peer]
    )
    again = drawn.leases.seen + drawn.count(upto) - leases.seen
    return _SampleAccount(
        leases=leases, alone={peer: learnt for peer, learnt in alone.items() if learnt}, kept=kept, again=again
    )


def _trained_on(
    drawn: Drawn, peer: Peer, steps: Collection[int], rested: Collection[tuple[int, int]]
) -> Iterator[tuple[int, int, int]]:
    for t in steps:
        if not any(start <= t < stop for start, stop in rested):
            yield from ((t, start, stop) for start, stop in drawn.spans(t, peer))


def _count_duplicates(partitions: Mapping[str, Mapping[Peer, MemberState]]) -> int:
    """The number of samples that several of the lineages which are merged trained on after they diverged."""
    progress = {line: _sample_account(line, partition) for line, partition in partitions.items()}
    lines = {line: next(iter(partition.values())).lines for line, partition in partitions.items()}
    starts = {
        name: start
        for partition in partitions.values()
        for report in partition.values()
        for name, start in report.starts.items()
    }
    skipped = _skipped(report for partition in partitions.values() for report in partition.values())
    first, *others = partitions
    merged = [first]
    done = progress[first].leases
    twice = 0
    for line in others:
        relative = max(merged, key=lambda other: len(lines[other].keys() & lines[line].keys()))
        diverged = [
            (a, next(name for name in lines[a] if name not in lines[b]))
            for a, b in ((line, relative), (relative, line))
        ]
        both = done & progress[line].leases
        if all(name in starts for _, name in diverged):
            shared = (starts[diverged[0][1]] & starts[diverged[1][1]]) | skipped
            twice += (both | shared).seen - shared.seen
        else:  # no remaining member saw the split, so use a lower bound
            shared = Leases(min(lines[partition][name] for partition, name in diverged)) | skipped
            twice += max(0, (both | skipped).seen - shared.seen)
        merged.append(line)
        done = done | progress[line].leases
    return twice


def _merge_weights(
    partitions: Mapping[str, Mapping[Peer, MemberState]], leases: Mapping[str, Leases]
) -> Mapping[str, float]:
    """Each lineage's weight in a merge: its share of the samples seen since the split."""
    if len(partitions) == 1:
        return dict.fromkeys(partitions, 1.0)
    lines = {line: next(iter(partition.values())).lines for line, partition in partitions.items()}
    shared = set[str].intersection(*(set(each) for each in lines.values()))
    own = {line: {name: start for name, start in each.items() if name not in shared} for line, each in lines.items()}
    since = {line: max(0, _samples_since(own[line], leases[line], partitions[line].values())) for line in partitions}
    total = sum(since.values())
    return {line: count / total if total else 1 / len(partitions) for line, count in since.items()}


def _participants(line: str, partition: Mapping[Peer, MemberState]) -> list[Peer]:
    """The members of `partition` that took part in lineage `line`, unlike those that return from an earlier one."""
    drawn = next(report.drawn for report in partition.values() if report.line == line)
    assert drawn is not None
    workers = {peer for _, shares in drawn.shares for peer in shares}
    return [peer for peer, report in sorted(partition.items()) if report.line == line or peer in workers]


def _has_trained_without(head: MemberState, other: MemberState) -> bool:
    """Whether `head` has taken a step since it left the lineage of `other`. Equal versions then prove nothing: `other`
    may have completed a synchronisation that `head` gave up and later made up for."""
    assert head.drawn is not None
    seen = head.drawn.leases.seen + head.drawn.count(head.done)
    return other.line != head.line and any(
        start != seen for name, start in head.lines.items() if name not in other.lines
    )


def _up_to_date(members: Mapping[Peer, MemberState]) -> list[Peer]:
    """The `members` of one lineage, except spares that lag, whose earlier weights would set the mean back."""
    head = max(members.values(), key=lambda each: each.done)
    assert head.drawn is not None
    workers = {peer for _, shares in head.drawn.shares for peer, share in shares.items() if share}
    return sorted(peer for peer, each in members.items() if peer in workers or each.done >= head.done - OVERLAP)


def _transfers(
    reports: Mapping[Peer, MemberState],
    partitions: Mapping[str, Mapping[Peer, MemberState]],
    weights: Mapping[str, float],
    sizes: Sequence[int],
    links: Mapping[Peer, MemberLinks],
    averaged: Collection[str],
) -> Iterator[BucketMove]:
    """The state transfers of a recovery plan.

    Args:
        averaged: the lineages in which every member contributes its model.
    """
    busy = dict.fromkeys(reports, 0.0)  # seconds of transfers queued on each uplink

    def nearest(to: Peer, holders: Sequence[Peer], size: int) -> Peer:
        """The holder whose copy would arrive first, given its queued transfers."""
        if to in holders:
            return to
        own = links.get(to, MemberLinks())
        holders = [peer for peer in holders if peer not in own.distrusted] or holders
        near = {peer: own.near.get(peer, UNMEASURED_LINK) for peer in holders}
        sender = min(holders, key=lambda peer: (near[peer][0] + busy[peer] + size / near[peer][1], peer))
        busy[sender] += size / near[sender][1]
        return sender

    counting = [line for line, weight in weights.items() if weight]
    current = {line: _participants(line, partitions[line]) for line in counting}

    @cache
    def holders_of(line: str, k: int) -> Sequence[Peer]:
        met = max(each.met[k] for each in partitions[line].values())
        if met < 0:  # each member has parameters of its own
            return current[line]
        holders = {peer: each for peer, each in sorted(partitions[line].items()) if each.met[k] == met}
        head = next((each for each in holders.values() if each.line == line), None)
        return [peer for peer, each in holders.items() if head is None or not _has_trained_without(head, each)]

    for to, report in sorted(reports.items()):
        for k, size in enumerate(sizes):
            senders = dict[Peer, float]()
            for line in counting:
                if line in averaged:
                    members = _up_to_date({peer: each for peer, each in partitions[line].items() if each.line == line})
                    members = [peer for peer in members if not reports[peer].is_doubted] or members
                    senders |= dict.fromkeys(members, weights[line] / len(members))
                    continue
                senders[nearest(to, holders_of(line, k), size)] = weights[line]
            untrained = report.initial and all(reports[sender].initial == report.initial for sender in senders)
            if [*senders] != [to] and not untrained:
                yield BucketMove(to=to, block=k, senders=senders, whole=report.line == NEW)
        if report.line == NEW:
            most = max(counting, key=lambda line: weights[line])
            yield BucketMove(to=to, block=None, senders={nearest(to, sorted(partitions[most]), 0): 1.0}, whole=True)
