"""Chooses which members of an elastic run train, how they synchronise, and each one's share of the batch.

A pure function of measured passes and links. It minimises the predicted time to a given loss: the time of a step,
times the steps that an inexact method needs for one exact step, plus the transfers that must come first, and that of
the final model to a host on standby. One machine alone is always among the candidates.

Once a choice is in force, another must gain more than the noise of the measurements could explain.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations, product
from statistics import median
from typing import Any

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.job import Job
from shoal.mixing.prices import Gradients, Method, allowed_methods, method_of
from shoal.runtime.elastic.lapses import Intervals, lapses_per_s
from shoal.runtime.elastic.replicas.bases import SNAPSHOT_CODEC
from shoal.runtime.elastic.replicas.step_times import StepTimes

ADAPTIVE = "adaptive"
CHANGE_MARGIN = 1.03
DISMISSAL_MARGIN = 1.06
"""The gains for which the present choice is given up, and for which a present worker loses its samples. To be replaced
by a member that is about as fast, the gain must exceed `Tuner.dead_band`."""
MEMBER = 1.002
"""The minimum speed-up that a member must bring to be given samples."""
SPARE = 1.01
"""The most by which keeping spares up to date may slow a run."""
LOST_STEPS = 4
LOST_SHARE = 0.02
"""The most steps, or the largest share of the run, that a change of roles may take from the model."""
FREE_S = 2.0
"""Transfers before the first step may take this long without affecting the choice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A synchronisation algorithm and batch shares, with their predicted times.

    Args:
        shares: samples of a step; 0 for a spare. Members that it omits are on standby: they get no updates.
        options: of the algorithm `ADAPTIVE`; None for the algorithm that the job names.
        compute_s, step_s: predicted for a step, without and with waiting for the network.
        cost_s: predicted seconds for the progress of one exact step, including a share of `setup_s`.
        progress: the fraction of an exact step's progress that a step makes.
        setup_s: for how long training waits for the members' states to be made equal.
    """

    shares: Mapping[Peer, int]
    options: Mapping[str, Any] | None
    compute_s: float
    step_s: float
    cost_s: float
    progress: float = 1.0
    setup_s: float = 0.0

    @property
    def method(self) -> Method:
        """The algorithm that a job names is taken for exact gradients."""
        return Gradients() if self.options is None else method_of(self.options)

    @property
    def period(self) -> int:
        """That of streamed deltas; 0 with any other method."""
        return (self.options or {}).get("period", 0)

    @property
    def workers(self) -> list[Peer]:
        return [peer for peer, share in self.shares.items() if share]


@dataclass(frozen=True, slots=True, kw_only=True)
class Holders:
    """Which members have the run's state, and what that allows.

    Args:
        lacking: members without the current model.
        caught_up: those of them that have earlier weights, from which they can take local steps.
        received: any other of them → the share of a snapshot that it has.
        base_age: the steps that those weights, or that snapshot, lack.
        required: members that must not be put on standby.
        sources: of these members one must take part, because it has the run's history; preferably the first.
        host: it wants the final model, so that is sent to it if it is on standby.
        diverged: the others' models differ, so they must be averaged before gradients can be summed.
        streaming: they have agreed weights nevertheless, from which deltas can go on.
    """

    lacking: frozenset[Peer] = frozenset()
    caught_up: frozenset[Peer] = frozenset()
    received: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    base_age: int = 0
    required: frozenset[Peer] = frozenset()
    sources: tuple[Peer, ...] = ()
    host: Peer | None = None
    diverged: bool = False
    streaming: bool = False

    def missing_share(self, peer: Peer) -> float:
        """Of a snapshot, before `peer` can take local steps."""
        return 1 - self.received.get(peer, 0.0) if peer in self.lacking - self.caught_up else 0.0


@dataclass(frozen=True, kw_only=True)
class Tuner(StepTimes):
    """Makes a `Choice` from the members' measured speeds and links.

    Args:
        fixed: the options that the job sets; None: the job names another algorithm.
        steps, done: the steps that are left, and those before them.
        present: the choice in force, if any.
        arriving: the members that have been catching up in order to take part in it.
        lapses, stall_s: how often the members lose each other, and how long it takes them to notice.
    """

    fixed: Mapping[str, Any] | None
    steps: float = math.inf
    done: int = 0
    holders: Holders = Holders()
    present: Choice | None = None
    arriving: frozenset[Peer] = frozenset()
    lapses: Intervals = field(default_factory=dict[Peer, dict[Peer, float]])
    stall_s: float = 0.0

    def choose(self) -> Choice:
        if self.fixed is None:
            shares = self.shares_among(list(self.speeds))
            compute_s = self.compute_s(shares)
            return Choice(shares=shares, options=None, compute_s=compute_s, step_s=compute_s, cost_s=compute_s)
        best: Choice | None = None
        for shares in self._divisions():
            if best is None or self.compute_s(shares) < self._rank(best):
                best = min([*filter(None, [best]), *self._methods(shares)], key=self._rank, default=None)
        assert best is not None
        return self._with_spares(best)

    def gain(self, current: Choice, peer: Peer, speed: float) -> float:
        """How many times faster a new choice would be than `current`, now that `peer` has this speed. It is 1 if
        `current` would be kept."""
        tuner = replace(self, speeds={**self.speeds, peer: speed}, present=current)
        if current.options is None:
            return tuner.compute_s(current.shares) / tuner.choose().compute_s
        return _with_margin(tuner._priced(current.shares, current.method)) / _with_margin(tuner.choose())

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
        sources = [peer for peer in self.speeds if peer not in self.holders.lacking and peer not in receivers]
        return nbytes * min((self.all_to_all_byte_s([peer], receivers) for peer in sources), default=0.0)

    def handover_s(self, shares: Mapping[Peer, int]) -> float:
        """The time in which the host gets the final weights from one of these members; none if it is among them."""
        host = self.holders.host
        if host is None or host in shares:
            return 0.0
        return self.step_bytes("none") / max(self.links[peer][host][1] for peer in shares)

    # ---------------------------------------------------------------------------------------------------- divisions

    def _divisions(self) -> Iterator[dict[Peer, int]]:
        """The shares that are tried. Where the host gets no samples, it is tried both as a spare and on standby."""
        holders = self.holders
        required = self.speeds.keys() if self.everyone else holders.required
        if (present := self.present) is not None and required <= present.shares.keys() <= self.speeds.keys():
            has_source = not holders.sources or not present.shares.keys().isdisjoint(holders.sources)
            if has_source and sum(present.shares.values()) == self.batch:
                yield dict(present.shares)
        for workers in self._subsets():
            kept = {*workers, *required}
            if kept.isdisjoint(holders.sources):
                kept.update(holders.sources[:1])
            shares = self.shares_among(workers)
            yield {peer: share for peer, share in shares.items() if peer in kept}
            if holders.host is not None and holders.host not in kept:
                yield {peer: share for peer, share in shares.items() if peer in kept or peer == holders.host}

    def _subsets(self) -> list[tuple[Peer, ...]]:
        """The first k members in each of `_orders`, with and without the host, and with the present workers first.
        The largest sets come first."""
        host = self.holders.host
        fastest = sorted(self.speeds, key=lambda peer: -self.speed_of(peer))
        friends = [peer for peer in fastest if peer != host]
        incumbents = [peer for peer in fastest if peer in self._present_workers or peer in self.arriving]
        by_standing = sorted(fastest, key=lambda peer: (peer not in incumbents, self.holders.missing_share(peer)))
        orders = [by_standing, fastest, *self._orders(fastest, host or fastest[0]), *self._orders(fastest, fastest[0])]
        if friends:
            orders += [[peer for peer in by_standing if peer != host], friends, *self._orders(friends, friends[0])]
        sizes = range(min(len(fastest), self.batch), 0, -1)
        return list(dict.fromkeys(tuple(sorted(order[:k])) for k in sizes for order in orders))

    def _orders(self, peers: Sequence[Peer], first: Peer) -> list[list[Peer]]:
        """`first`, followed by the other `peers`: by the latency of their links to it, and by their bandwidth."""
        links = {peer: self.links[first][peer] for peer in peers if peer != first}
        nearest = sorted(links, key=lambda peer: links[peer][0])
        widest = sorted(links, key=lambda peer: -min(links[peer][1], self.links[peer][first][1]))
        return [[first, *nearest], [first, *widest]]

    # --------------------------------------------------------------------------------------------------- candidates

    def _methods(self, shares: Mapping[Peer, int]) -> Iterator[Choice]:
        """Each method that the job allows, with these `shares`."""
        assert self.fixed is not None
        can_stream = len(self.by_machine(shares)) > 1 and (all(shares.values()) or not self.everyone)
        can_stream = can_stream and not self._loses_progress(shares)
        for method in allowed_methods(self.fixed, self.group(shares), can_stream=can_stream):
            yield self._priced(shares, method)

    def _loses_progress(self, shares: Mapping[Peer, int]) -> bool:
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
        since a spare takes as much of each uplink as a worker does."""
        allowed_s = SPARE * choice.cost_s
        for peer in self.speeds:
            if peer not in choice.shares and (not choice.period or peer == self.holders.host):
                shares = {each: choice.shares.get(each, 0) for each in self.speeds if each in {*choice.shares, peer}}
                candidate = self._priced(shares, choice.method)
                if candidate.cost_s <= allowed_s + (0.0 if choice.period else FREE_S / max(1.0, self.steps)):
                    choice = candidate
        return choice

    @property
    def _present_workers(self) -> set[Peer]:
        return set() if self.present is None else self.speeds.keys() & self.present.workers

    def _rank(self, choice: Choice) -> float:
        """Its cost, with the margins in favour of more exact methods and of the present choice."""
        present = self.present
        if present is None or (choice.shares, choice.options) == (present.shares, present.options):
            return _with_margin(choice)
        workers = {*choice.workers}
        dismissed = (self._present_workers - workers) | (self.speeds.keys() & self.arriving - choice.shares.keys())
        hired = workers - self._present_workers - self.arriving
        margin = DISMISSAL_MARGIN if dismissed else CHANGE_MARGIN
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

    def _priced(self, shares: Mapping[Peer, int], method: Method) -> Choice:
        holders = self.holders
        options = method.options
        group = self.group(shares)
        step_s = method.step_s(group)
        workers = [peer for peer in shares if shares[peer]]
        steps = max(1.0, self.steps)
        lacking = [peer for peer in shares if peer in holders.lacking]
        current = [peer for peer in shares if peer not in lacking]
        averaging_s = 3 * self.step_bytes("none") * self.all_to_all_byte_s(current, current)
        setup_s = averaging_s if holders.diverged else 0.0
        waiting_s = waiting_steps = 0.0  # while the others train, until a snapshot has arrived
        if period := options.get("period"):
            setup_s = 0.0 if holders.streaming else setup_s
            if behind := [peer for peer in lacking if peer not in holders.caught_up]:
                ready = [peer for peer in shares if peer not in behind]
                meanwhile_s = max(step_s, self._meanwhile_s(ready))
                if len(ready) > 1:
                    meanwhile_s *= method.steps_per_exact_step(workers=len(workers), steps=steps)
                nbytes = self.step_bytes(SNAPSHOT_CODEC) * sum(map(holders.missing_share, behind)) / len(behind)
                waiting_s = self.sending_s(nbytes, behind) / min(len(behind), len(self.by_machine(ready)))
                waiting_steps = min(steps, waiting_s / meanwhile_s)
            horizon = steps + self.done if holders.streaming and not behind else steps - waiting_steps
        else:
            setup_s += self.sending_s(method.state_bytes(self.sizes), lacking)
            horizon = steps
        factor = method.steps_per_exact_step(workers=len(workers), steps=horizon)
        cost_s = step_s * factor * (1 + (MEMBER - 1) * len(workers)) * (1 - waiting_steps / steps)
        cost_s *= 1 + self._lapsing_share(shares, (1 + (period or 0)) * step_s)
        cost_s += (waiting_s + max(0.0, setup_s - FREE_S) + self.handover_s(shares)) / steps
        return Choice(
            shares=shares,
            options=options,
            compute_s=group.compute_s,
            step_s=step_s,
            cost_s=cost_s,
            progress=1 / factor,
            setup_s=setup_s,
        )


def _with_margin(choice: Choice) -> float:
    """Its cost, with the margin in favour of more exact methods."""
    return choice.method.margin * choice.cost_s


def is_adaptive(job: Job) -> bool:
    """Whether an elastic run of `job` chooses its own synchronisation."""
    return job.mixing.name == ADAPTIVE and not job.mixing.group
