"""The search for the replicas that train, their shares of the batch and their method of synchronisation.

The planner runs it on the devices of a cluster file, and an elastic run on the measurements of its members. Replicas
are ordered by their speeds and by their links, and the first k of each order are tried, for every k. This is a branch
and bound: the subsets that compute fastest come first, and the search ends when computation alone would take too long.

All subsets are tried with a few larger batches, and only the best ones with those in between. The number of trials
therefore does not depend on the size of the batch.
"""

from __future__ import annotations

import heapq
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from statistics import fmean, median

from shoal.core.world import Peer
from shoal.mixing.deltas.group_rule import effective_members
from shoal.mixing.pricing.group_links import ALIKE, Group
from shoal.mixing.pricing.prices import Deltas, Method

MEMBER = 1.002
"""The minimum speed-up that a replica must bring to be given samples."""
MANY = 8
"""More replicas than these are ordered by their links only where those differ clearly."""
COARSE_GROWTH = 2.0
FINE_GROWTH = 1.04
"""The ratio between the batches that are tried for all subsets, and for the best ones."""
FINALISTS = 3
FINALIST_SLACK = 1.02
"""The most subsets that count as the best, and how many times the lowest rank they may have."""

Shares = Mapping[Peer, int]
"""Replica → its samples in a step. They add up to the batch times the *stride*, which need not be whole."""
Trial = tuple[float, Sequence[Peer], float]
"""Workers and a stride, after a rank that no candidate with them can beat."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A division of the batch, with a method.

    Args:
        step_s: the time of a step, by the method's formula.
        steps: the steps that make the progress of one exact step.
    """

    shares: Shares
    group: Group
    method: Method
    step_s: float
    steps: float

    @property
    def workers(self) -> list[Peer]:
        return [peer for peer, share in self.shares.items() if share]

    @property
    def cost_s(self) -> float:
        """Its time for the progress of one exact step, with the margin in favour of exact methods."""
        return self.step_s / self.group.stride * self.steps * self.method.margin

    @property
    def rank(self) -> float:
        """The same with the margin in favour of few replicas."""
        return self.cost_s * size_margin(len(self.group.shares))


@dataclass(frozen=True, kw_only=True)
class SubsetSearch(ABC):
    """A subclass describes the replicas, and may add its own costs to the rank of a `Candidate`.

    Args:
        all_weights: the job trains those, and no adapter.
        dead_band: replicas that are slower than the fastest by at most this fraction get equal shares.
    """

    all_weights: bool = False
    dead_band: float = 0.0

    @cached_property
    @abstractmethod
    def batch(self) -> int:
        """The samples of one of the job's steps."""

    @property
    @abstractmethod
    def run_steps(self) -> float:
        """The length of the whole run."""

    @abstractmethod
    def speed_of(self, peer: Peer) -> float:
        """The most samples that a replica computes in a second."""

    @abstractmethod
    def seconds(self, peer: Peer, samples: int) -> float:
        """The time in which a replica computes these samples of a step, with its `update_s`."""

    def update_s(self, peer: Peer) -> float:
        """The part of a replica's step that does not depend on its share."""
        return 0.0

    @abstractmethod
    def link(self, sender: Peer, receiver: Peer) -> tuple[float, float]:
        """The latency in seconds, and the bytes per second."""

    @abstractmethod
    def group(self, shares: Shares) -> Group:
        """The replicas with these shares, in the form that a `Method` prices."""

    @abstractmethod
    def _orders(self) -> Iterable[Sequence[Peer]]:
        """The orders in which replicas are added to a subset. See `link_orders`."""

    @abstractmethod
    def _methods(self, shares: Shares, group: Group) -> Iterable[Method]:
        """The methods that these replicas may use. Periods must ascend."""

    @abstractmethod
    def _strides(self, workers: Sequence[Peer], growth: float) -> Sequence[float]:
        """The numbers of the job's steps that `workers` may take at once, in about this ratio to each other; none if
        they are not to be tried."""

    def _rank(self, candidate: Candidate) -> float:
        return candidate.rank

    def best(self) -> Candidate:
        """The candidate with the lowest rank; of equal ones, the first."""
        coarse = sorted((best for best, *_ in self.search(slack=FINALIST_SLACK)), key=self._rank)
        finalists = [*dict.fromkeys(tuple(sorted(each.workers)) for each in coarse)][:FINALISTS]
        trials = self._trials(finalists, FINE_GROWTH)
        fine = [best for best, *_ in self._ranked(self._divisions(trials), limit_s=self._rank(coarse[0]))]
        return fine[-1] if fine else coarse[0]

    def search(self, *, below_s: float = math.inf, slack: float = 1.0) -> Iterator[list[Candidate]]:
        """The candidates of each division of the batch, in the order of their ranks.

        Args:
            below_s: subsets are not tried if their computation alone takes this long.
            slack: candidates are left out if they rank this many times as high as an earlier one.
        """
        trials = self._trials(self._subsets(), COARSE_GROWTH)
        return self._ranked(self._divisions(trials), below_s=below_s, slack=slack)

    def _ranked(
        self,
        divisions: Iterable[tuple[float, Shares]],
        *,
        below_s: float = math.inf,
        slack: float = 1.0,
        limit_s: float = math.inf,
    ) -> Iterator[list[Candidate]]:
        """As `search`, for these `divisions` and the candidates that rank below `limit_s`."""
        for least_s, shares in divisions:
            if least_s >= min(below_s, limit_s):
                return
            ranked = [(self._rank(each), each) for each in self._candidates(shares, limit_s)]
            ranked = sorted((pair for pair in ranked if pair[0] < limit_s), key=lambda pair: pair[0])
            if ranked:
                limit_s = min(limit_s, slack * ranked[0][0])
                yield [candidate for _, candidate in ranked]

    def balanced_shares(self, workers: Sequence[Peer], stride: float = 1) -> dict[Peer, int]:
        """At least one sample for each of `workers`, and the rest so that the last one finishes soonest.

        Fixed costs make a step take about as long as the slowest single sample, whatever the shares. Within that time,
        they stay as equal as possible.
        """
        batch = round(stride * self.batch)
        workers = workers[:batch]
        each, rest = divmod(batch, len(workers))
        even_s = [self.seconds(peer, each) for peer in workers]
        if min(even_s) >= (1 - self.dead_band) * max(even_s):
            return {peer: each + (place < rest) for place, peer in enumerate(sorted(workers))}
        single_s = max((self.seconds(peer, 1) for peer in workers if self._has_fixed_cost(peer)), default=0.0)
        free_s = (1 + self.dead_band) * single_s
        sure_s = self._shared_s(workers, batch - len(workers))
        shares = {peer: self._samples_within(peer, sure_s) if sure_s > free_s else 1 for peer in workers}

        def with_one_more(peer: Peer) -> tuple[float, int, Peer]:
            share = shares[peer] + 1
            seconds = self.seconds(peer, share)
            return (0.0, share, peer) if seconds <= free_s else (seconds, 0, peer)

        queue = sorted(map(with_one_more, workers))
        for _ in range(batch - sum(shares.values())):
            *_, peer = queue[0]
            shares[peer] += 1
            heapq.heapreplace(queue, with_one_more(peer))
        return shares

    def link_orders(self, peers: Sequence[Peer], first: Peer) -> list[list[Peer]]:
        """`first`, followed by the other `peers`: by the latency of their links to it, and by their bandwidth."""
        links = {peer: self.link(first, peer) for peer in peers if peer != first}
        latencies = {peer: latency_s for peer, (latency_s, _) in links.items()}
        byte_times = {peer: 1 / min(links[peer][1], self.link(peer, first)[1]) for peer in links}
        return [[first, *_ascending(latencies)], [first, *_ascending(byte_times)]]

    def _steps_with(self, method: Method, members: float, steps: float) -> float:
        """The steps that so many `effective_members` need for the progress of one exact step, in a run of `steps`."""
        return method.steps_per_exact_step(workers=members, steps=steps, all_weights=self.all_weights)

    def _shared_s(self, workers: Sequence[Peer], samples: int) -> float:
        """The least time in which any of `workers` compute these samples, if those could be divided at will."""
        members = sorted((self.update_s(peer), self.speed_of(peer)) for peer in workers)
        forgone = accumulate(update_s * speed for update_s, speed in members)
        speeds = accumulate(speed for _, speed in members)
        return min((samples + lost) / speed for lost, speed in zip(forgone, speeds, strict=True))

    def _samples_within(self, peer: Peer, seconds: float) -> int:
        """The most samples that a replica computes in this time, but at least one."""
        samples = max(1, int((seconds - self.update_s(peer)) * self.speed_of(peer)))
        while samples > 1 and self.seconds(peer, samples) > seconds:
            samples -= 1
        return samples

    def _has_fixed_cost(self, peer: Peer) -> bool:
        return not math.isclose(self.seconds(peer, 1), self.update_s(peer) + 1 / self.speed_of(peer))

    def _divisions(self, trials: Iterable[Trial]) -> Iterator[tuple[float, Shares]]:
        """The shares that are tried, each after a rank that neither they nor later ones can beat."""
        for least_s, workers, stride in sorted(trials, key=lambda trial: trial[0]):
            yield least_s, self.balanced_shares(workers, stride)

    def _trials(self, subsets: Iterable[Sequence[Peer]], growth: float) -> Iterator[Trial]:
        for workers in subsets:
            speeds = [self.speed_of(peer) for peer in workers]
            shared_s = self.batch / sum(speeds)
            update_s = fmean([*map(self.update_s, workers)], speeds)
            members = round(effective_members(speeds))
            single_s = max(self.seconds(peer, 1) for peer in workers)
            for stride in self._strides(workers, growth):
                least_s = max(shared_s + update_s / stride, single_s / stride) * self._least_factor(members, stride)
                yield least_s * size_margin(len(workers)), workers, stride

    def _least_factor(self, members: float, stride: float) -> float:
        """The lowest product of margin and price that any method has with this `stride`."""
        if stride <= 1:
            return 1.0
        method = Deltas(1, stride, momentum=1.0)  # no period or momentum has a lower price
        return method.margin * self._steps_with(method, members, self.run_steps)

    def _subsets(self) -> list[tuple[Peer, ...]]:
        """The first k replicas of each order. The largest subsets come first."""
        orders = dict.fromkeys(map(tuple, self._orders()))
        sizes = range(max(map(len, orders)), 0, -1)
        return list(dict.fromkeys(tuple(sorted(order[:size])) for size in sizes for order in orders))

    def _candidates(self, shares: Shares, limit_s: float) -> Iterator[Candidate]:
        """One for each method that may rank below `limit_s`."""
        group = self.group(shares)
        members = effective_members(group.shares)
        scale = size_margin(len(group.shares)) / group.stride
        least_factor = scale * self._least_factor(members, group.stride)
        for method in self._methods(shares, group):
            if least_factor * method.busy_s(group) >= limit_s:
                continue
            steps = self._steps_with(method, members, self.run_steps)
            factor = scale * method.margin * steps
            if factor * group.compute_s >= limit_s:
                if group.stride > 1:  # only longer periods follow
                    return
            elif factor * (step_s := method.step_s(group)) < limit_s:
                yield Candidate(shares=shares, group=group, method=method, step_s=step_s, steps=steps)


def size_margin(workers: int) -> float:
    """The factor on a group's time that keeps out replicas which gain less than `MEMBER`."""
    return 1 + (MEMBER - 1) * workers


def _ascending(values: Mapping[Peer, float]) -> list[Peer]:
    """Among many replicas, those with about the usual value keep their order, or noise would multiply the trials."""
    usual = median(values.values()) if len(values) > MANY else 0.0
    return sorted(values, key=lambda peer: usual if usual / ALIKE < values[peer] < usual * ALIKE else values[peer])
