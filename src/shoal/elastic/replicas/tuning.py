"""Chooses which members of an elastic run train, how they synchronise, and each one's share of the batch.

A pure function of measured passes, updates and links. To the search of `shoal.mixing.pricing.subsets`, it adds the
transfers that must come first, and that of the final model to a host on standby. One machine alone is always a
candidate.

Once a choice is in force, another must gain more than the noise of the measurements could explain.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import permutations, product
from statistics import median
from typing import Any

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.elastic.lapses import Intervals, lapses_per_s
from shoal.elastic.replicas.bases import SNAPSHOT_CODEC
from shoal.elastic.replicas.choice import Choice, Delay, Holders
from shoal.elastic.replicas.step_times import StepTimes
from shoal.job import Job
from shoal.mixing.deltas.group_rule import SMALLEST_GROUP, effective_members
from shoal.mixing.pricing.group_links import Group
from shoal.mixing.pricing.prices import ADAPTIVE, Deltas, Method, allowed_methods
from shoal.mixing.pricing.subsets import Candidate, Shares, Trial, size_margin

CHANGE_MARGIN = 1.03
DISMISSAL_MARGIN = 1.06
"""The gains for which the present choice is given up, and for which a present worker loses its samples or the same
workers change their batch. To be replaced by a member that is about as fast, the gain must exceed `Tuner.dead_band`."""
SPARE = 1.01
"""The most by which keeping spares up to date may slow a run."""
LOST_STEPS = 4
LOST_SHARE = 0.02
"""The most steps, or the largest share of the run, that a change of roles may take from the model."""
SLOW_PATH = 2.0
"""If a link is so many times slower than most, all members but one of its ends are among the candidates."""
LONG_SHARE = 0.25
"""Updates and delays are compared in units of this share of the shortest possible step."""
FREE_S = 2.0
"""Transfers before the first step may take this long without affecting the choice."""


@dataclass(frozen=True, kw_only=True)
class Tuner(StepTimes):
    """Makes a `Choice` from the members' measured speeds and links.

    Args:
        fixed: the options that the job sets; None: the job names another algorithm.
        follows_rule: `shoal.mixing.deltas.group_rule` suits the job's optimizer.
        most_stride: the most of the job's steps that a group may take at once.
        steps, done: the steps that are left, and those before them.
        present: the choice in force, if any.
        arriving: the members that have been catching up in order to take part in it.
        without_data: the members that get no samples, because they have no block of the corpus yet.
        exchange_s: as in `Compute`. Deltas take one piece of it in a step, and a member that is alone none.
        lean: the members that can sum only exact gradients.
        lapses, stall_s: how often the members lose each other, and how long it takes them to notice.
        delays: what members add to a step beyond all that they report.
    """

    fixed: Mapping[str, Any] | None
    follows_rule: bool = False
    most_stride: int = 1
    steps: float = math.inf
    done: int = 0
    holders: Holders = field(default_factory=Holders)
    present: Choice | None = None
    arriving: frozenset[Peer] = frozenset()
    without_data: frozenset[Peer] = frozenset()
    exchange_s: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    lean: frozenset[Peer] = frozenset()
    lapses: Intervals = field(default_factory=dict[Peer, dict[Peer, float]])
    stall_s: float = 0.0
    delays: Mapping[Peer, Delay] = field(default_factory=dict[Peer, Delay])

    def choose(self) -> Choice:
        if self.fixed is None:
            shares = self._with_idle(self.balanced_shares(self._eligible), self.speeds)
            compute_s = self.compute_s(shares)
            return Choice(shares=shares, options=None, compute_s=compute_s, step_s=compute_s, cost_s=compute_s)
        best = self.best()
        return self._with_spares(self.priced(best.shares, best.method, best.group))

    def gain(self, current: Choice, peer: Peer, speed: float) -> float:
        """How many times faster a new choice would be than `current`, now that `peer` has this speed. It is 1 if
        `current` would be kept."""
        tuner = replace(self, speeds={**self.speeds, peer: speed}, present=current)
        if current.options is None:
            return tuner.compute_s(current.shares) / tuner.choose().compute_s
        return _with_margin(tuner.priced(current.shares, current.method)) / _with_margin(tuner.choose())

    def with_bandwidths(self, factor: float) -> Tuner:
        """For links that are `factor` times as fast."""
        links = {
            peer: {other: (latency_s, factor * bandwidth) for other, (latency_s, bandwidth) in near.items()}
            for peer, near in self.links.items()
        }
        return replace(self, links=links)

    def among(self, peers: Iterable[Peer]) -> Tuner:
        """For only these members."""
        kept = set(peers)
        holders = replace(
            self.holders,
            required=self.holders.required & kept,
            sources=tuple(peer for peer in self.holders.sources if peer in kept),
            host=self.holders.host if self.holders.host in kept else None,
        )
        return replace(self, speeds={p: speed for p, speed in self.speeds.items() if p in kept}, holders=holders)

    def planned(self, plan: Plan, choice: Choice) -> Plan:
        """`plan`, which is of the members of `choice`, with its shares and options."""
        routes = tuple(replace(route, share=choice.shares[route.name]) for route in plan.routes)
        plan = replace(plan, routes=routes, prediction=None)
        if choice.options is None:
            return plan
        sync = tuple(replace(each, mixing={"name": ADAPTIVE, **choice.options}) for each in plan.sync)
        island = {peer: k for k, devices in enumerate(self.by_machine(choice.shares)) for peer in devices}
        return replace(plan, sync=sync, island=island)

    def sending_s(self, nbytes: float, receivers: Iterable[Peer]) -> float:
        """The time in which the best-placed member with the current model sends `nbytes` to each of `receivers`."""
        receivers = list(receivers)
        excluded = self.holders.lacking.union(receivers)
        sources = [peer for peer in self.speeds if peer not in excluded]
        return nbytes * float(self.table.byte_s(sources, receivers).sum(1).min()) if sources and receivers else 0.0

    def delay_s(self, members: Collection[Peer]) -> float:
        """The longest delay of any of these members."""
        return max((delay.seconds for peer, delay in self.delays.items() if peer in members), default=0.0)

    def handover_s(self, shares: Shares) -> float:
        """The time in which the host gets the final weights from one of these members; none if it is among them."""
        host = self.holders.host
        if host is None or host in shares:
            return 0.0
        return self.step_bytes("none") / max(self.links[peer][host][1] for peer in shares)

    # ---------------------------------------------------------------------------------------------------- divisions

    @property
    def _eligible(self) -> list[Peer]:
        """The members that may get samples."""
        return [peer for peer in self.speeds if peer not in self.without_data] or [*self.speeds]

    def _with_idle(self, shares: Shares, members: Collection[Peer]) -> Shares:
        """`shares` in the order of peers, with the other `members` as spares."""
        return {peer: shares.get(peer, 0) for peer in self.speeds if peer in shares or peer in members}

    def _divisions(self, trials: Iterable[Trial]) -> Iterator[tuple[float, Shares]]:
        """The present shares come first. A host without samples is tried both as a spare and on standby."""
        holders = self.holders
        required = self.speeds.keys() if self.everyone else holders.required
        if (present := self.present) is not None and required <= present.shares.keys() <= self.speeds.keys():
            has_source = not holders.sources or not present.shares.keys().isdisjoint(holders.sources)
            fits_batch = sum(present.shares.values()) == round(present.stride * self.batch)
            has_data = {*present.workers} <= {*self._eligible}
            if has_source and has_data and fits_batch and present.stride <= self.most_stride:
                yield 0.0, dict(present.shares)
        for least_s, shares in super()._divisions(trials):
            kept = {*shares, *required}
            if kept.isdisjoint(holders.sources):
                kept.update(holders.sources[:1])
            yield least_s, self._with_idle(shares, kept)
            if holders.host is not None and holders.host not in kept:
                yield least_s, self._with_idle(shares, {*kept, holders.host})

    def _orders(self) -> list[list[Peer]]:
        """With and without the host: by speed, by links, and with the present workers first. Also by their updates and
        delays, where those are long."""
        fastest = sorted(self._eligible, key=lambda peer: -self.speed_of(peer))
        host = self.holders.host if self.holders.host in fastest else None
        friends = [peer for peer in fastest if peer != host]
        incumbents = self._present_workers | self.arriving
        by_standing = sorted(fastest, key=lambda peer: (peer not in incumbents, self.holders.missing_share(peer)))
        orders = [by_standing, fastest]
        orders += self.link_orders(fastest, host or fastest[0])
        orders += self.link_orders(fastest, fastest[0])
        if friends:
            orders += [[peer for peer in by_standing if peer != host], friends]
            orders += self.link_orders(friends, friends[0])
        unit_s = LONG_SHARE * self.batch / sum(map(self.speed_of, fastest))
        fixed_units = {peer: (self.update_s(peer) + self.delay_s([peer])) // unit_s for peer in fastest}
        orders += [sorted(order, key=fixed_units.__getitem__) for order in (by_standing, fastest)]
        return orders + [[peer for peer in by_standing if peer != end] for end in self._slow_path(by_standing)]

    def _slow_path(self, peers: Sequence[Peer]) -> list[Peer]:
        """The two ends of the slowest link among `peers`, if that is clearly slower than most."""
        bandwidths = {ends: self.link(*ends)[1] for ends in permutations(peers, 2)}
        if len(peers) < SMALLEST_GROUP or SLOW_PATH * min(bandwidths.values()) > median(bandwidths.values()):
            return []
        return [*min(bandwidths, key=lambda ends: bandwidths[ends])]

    def _strides(self, workers: Sequence[Peer], growth: float) -> list[float]:
        """Those that give `workers` equal shares, and whole ones, which members of unequal speeds can divide."""
        most = self.batch * (self.most_stride if len(self.by_machine(workers)) >= SMALLEST_GROUP else 1)
        least = max(len(workers), self.batch)
        sizes = {size for unit in (len(workers), self.batch) for size in _multiples(unit, least, most, growth)}
        speeds = [*map(self.speed_of, workers)]
        if least < (proportional := round(sum(speeds) / min(speeds))) <= most:  # the slowest takes one sample
            sizes.add(proportional)
        return [size / self.batch for size in sorted(sizes)]

    # --------------------------------------------------------------------------------------------------- candidates

    @property
    def run_steps(self) -> float:
        return max(1.0, self.done + self.steps)

    def _methods(self, shares: Shares, group: Group) -> Iterable[Method]:
        assert self.fixed is not None
        can_stream = len(self.by_machine(shares)) > 1 and (all(shares.values()) or not self.everyone)
        can_stream = can_stream and not self._loses_progress(shares)
        steps = self.run_steps if self.follows_rule else None
        methods = allowed_methods(self.fixed, group, can_stream=can_stream, steps=steps)
        return methods if self.lean.isdisjoint(shares) else filter(_suits_lean_state, methods)

    def _loses_progress(self, shares: Shares) -> bool:
        """Whether deltas would go on from weights that lack too much, with no worker that could send the rest."""
        holders = self.holders
        current = [peer for peer in shares if peer not in holders.lacking]
        if any(shares[peer] for peer in current):
            return False
        first = min((peer for peer in shares if shares[peer]), key=holders.missing_share)
        waiting_s = self.sending_s(holders.missing_share(first) * self.step_bytes(SNAPSHOT_CODEC), [first])
        lost_steps = holders.base_age + waiting_s / self._meanwhile_s(current)
        return lost_steps > max(LOST_STEPS, LOST_SHARE * (self.done + self.steps))

    def _with_spares(self, choice: Choice) -> Choice:
        """`choice`, with those of the other members as spares that slow nobody. Deltas are sent only to the host,
        since every spare adds to the workers' uploads."""
        allowed_s = SPARE * choice.cost_s
        for peer in self.speeds:
            is_able = peer not in self.lean or _suits_lean_state(choice.method)
            if peer not in choice.shares and is_able and (not choice.period or peer == self.holders.host):
                candidate = self.priced(self._with_idle(choice.shares, [peer]), choice.method)
                if candidate.cost_s <= allowed_s + (0.0 if choice.period else FREE_S / max(1.0, self.steps)):
                    choice = candidate
        return choice

    @cached_property
    def _present_workers(self) -> set[Peer]:
        return set() if self.present is None else self.speeds.keys() & self.present.workers

    def _rank(self, candidate: Candidate) -> float:
        """Its cost with all transfers, and with the margins in favour of exact methods and of the present choice."""
        choice = self.priced(candidate.shares, candidate.method, candidate.group)
        present = self.present
        if present is None or choice.outline == present.outline:
            return _with_margin(choice)
        workers = {*choice.workers}
        dismissed = (self._present_workers - workers) | (self.speeds.keys() & self.arriving - choice.shares.keys())
        hired = workers - self._present_workers - self.arriving
        only_resizes = workers == {*present.workers} and choice.stride != present.stride
        margin = DISMISSAL_MARGIN if dismissed or only_resizes else CHANGE_MARGIN
        if any(self._are_alike(old, new) for old, new in product(dismissed, hired)):
            margin = 1 + self.dead_band
        return margin * _with_margin(choice)

    def _are_alike(self, one: Peer, other: Peer) -> bool:
        slower, faster = sorted((self.speed_of(one), self.speed_of(other)))
        return slower >= (1 - self.dead_band) * faster

    def _lapsing_share(self, members: Collection[Peer], lost_s: float) -> float:
        """The share of their time that `members` lose to those that keep failing. Each failure stalls them, undoes
        `lost_s` of work, and may be followed by a snapshot."""
        if not (rate := lapses_per_s(self.lapses, members)):
            return 0.0
        bandwidth = median(self.links[one][other][1] for one, other in permutations(members, 2))
        return rate * (self.stall_s + lost_s + self.step_bytes(SNAPSHOT_CODEC) / bandwidth)

    def _meanwhile_s(self, holders: Sequence[Peer]) -> float:
        """About the time of a step that only `holders` compute."""
        total = sum(map(self.speed_of, holders))
        return min(self.seconds(peer, self.batch * self.speed_of(peer) / total) for peer in holders)

    def _with_exchange(self, group: Group, shares: Shares, period: int) -> Group:
        seconds = max(self.exchange_s.get(peer, 0.0) for peer, share in shares.items() if share) / period
        return replace(group, compute_s=group.compute_s + seconds) if seconds and len(shares) > 1 else group

    def priced(self, shares: Shares, method: Method, group: Group | None = None) -> Choice:
        """The choice of these `shares` and this `method`. `group` is theirs, if it is at hand."""
        holders = self.holders
        options = method.options
        group = self._with_exchange(group or self.group(shares), shares, options.get("period") or 1)
        step_s = method.step_s(group) + self.delay_s(shares)
        job_step_s = step_s / group.stride
        members = effective_members(group.shares)
        steps = max(1.0, self.steps)
        lacking = [peer for peer in shares if peer in holders.lacking]
        current = [peer for peer in shares if peer not in lacking]
        setup_s = 0.0
        if holders.diverged and not (holders.streaming and options.get("period")):  # the models are averaged
            setup_s = 3 * self.step_bytes("none") * self.table.all_to_all_byte_s(current, current)
        waiting_s = waiting_steps = 0.0  # while the others train, until a snapshot has arrived
        if period := options.get("period"):
            if behind := [peer for peer in lacking if peer not in holders.caught_up]:
                ready = [peer for peer in shares if peer not in behind]
                meanwhile_s = max(job_step_s, self._meanwhile_s(ready))
                if len(ready) > 1:
                    meanwhile_s *= self._steps_with(method, members, steps)
                nbytes = self.step_bytes(SNAPSHOT_CODEC) * sum(map(holders.missing_share, behind)) / len(behind)
                waiting_s = self.sending_s(nbytes, behind) / min(len(behind), len(self.by_machine(ready)))
                waiting_steps = min(steps, waiting_s / meanwhile_s)
            horizon = steps + self.done if holders.streaming and not behind else steps - waiting_steps
        else:
            setup_s += self.sending_s(method.state_bytes(self.sizes), lacking)
            horizon = steps
        factor = self._steps_with(method, members, horizon)
        cost_s = job_step_s * factor * size_margin(len(group.shares)) * (1 - waiting_steps / steps)
        cost_s *= 1 + self._lapsing_share(shares, (1 + (period or 0)) * step_s)
        cost_s += (waiting_s + max(0.0, setup_s - FREE_S) + self.handover_s(shares)) / steps
        return Choice(
            shares=shares,
            options=options,
            compute_s=group.compute_s,
            step_s=step_s,
            cost_s=cost_s,
            stride=group.stride,
            progress=1 / factor,
            setup_s=setup_s,
            delays=self.delays,
        )


def _suits_lean_state(method: Method) -> bool:
    return method.is_exact or isinstance(method, Deltas)


def _multiples(unit: int, least: int, most: int, growth: float) -> Iterator[int]:
    """Multiples of `unit` from `least` to `most`, each about `growth` times the last."""
    count = math.ceil(least / unit)
    while count * unit <= most:
        yield count * unit
        count = max(count + 1, int(growth * count))


def _with_margin(choice: Choice) -> float:
    """Its cost, with the margin in favour of more exact methods."""
    return choice.method.margin * choice.cost_s


def is_adaptive(job: Job) -> bool:
    """Whether an elastic run of `job` chooses its own synchronisation."""
    return job.mixing.name == ADAPTIVE and not job.mixing.group
