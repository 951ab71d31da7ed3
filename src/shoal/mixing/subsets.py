"""The search for the replicas that train, their shares of the batch and their method of synchronisation.

The planner runs it on the devices of a cluster file, and an elastic run on the measurements of its members. Replicas
are ordered by their speeds and by their links, and the first k of each order are tried, for every k. This is a branch
and bound: the subsets that compute fastest come first, and the search ends when computation alone would take too long.
"""

from __future__ import annotations

import heapq
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median

from shoal.core.world import Peer
from shoal.mixing.group_links import ALIKE, Group
from shoal.mixing.group_rule import effective_members
from shoal.mixing.prices import Deltas, Method

MEMBER = 1.002
"""The minimum speed-up that a replica must bring to be given samples."""
MANY = 8
"""More replicas than these are ordered by their links only where those differ clearly."""

Shares = Mapping[Peer, int]
"""Replica → its samples in a step. They add up to the batch times the *stride*, which need not be whole."""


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
    def cost_s(self) -> float:
        """Its time for the progress of one exact step, with the margin in favour of exact methods."""
        return self.step_s / self.group.stride * self.steps * self.method.margin

    @property
    def rank(self) -> float:
        """The same with the margin in favour of few replicas."""
        return self.cost_s * size_margin(self.group)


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
        """The time in which a replica computes these samples of a step."""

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
    def _strides(self, workers: Sequence[Peer]) -> Sequence[float]:
        """The numbers of the job's steps that `workers` may take at once; none if they are not to be tried."""

    def _rank(self, candidate: Candidate) -> float:
        return candidate.rank

    def best(self) -> Candidate:
        """The candidate with the lowest rank; of equal ones, the first."""
        *_, candidates = self.search()
        return candidates[0]

    def search(self, *, below_s: float = math.inf, slack: float = 1.0) -> Iterator[list[Candidate]]:
        """The candidates of each division of the batch, in the order of their ranks.

        Args:
            below_s: subsets are not tried if their computation alone takes this long.
            slack: candidates are left out if they rank this many times as high as an earlier one.
        """
        limit_s = math.inf
        for least_s, shares in self._divisions():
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
        shares = dict.fromkeys(workers, 1)

        def with_one_more(peer: Peer) -> tuple[float, int, Peer]:
            share = shares[peer] + 1
            seconds = self.seconds(peer, share)
            return (0.0, share, peer) if seconds <= free_s else (seconds, 0, peer)

        queue = sorted(map(with_one_more, workers))
        for _ in range(batch - len(workers)):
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

    def _has_fixed_cost(self, peer: Peer) -> bool:
        return not math.isclose(self.seconds(peer, 1) * self.speed_of(peer), 1.0)

    def _divisions(self) -> Iterator[tuple[float, Shares]]:
        """The shares that are tried, each after a rank that neither they nor later ones can beat."""
        for least_s, workers, stride in sorted(self._trials(), key=lambda trial: trial[0]):
            yield least_s, self.balanced_shares(workers, stride)

    def _trials(self) -> Iterator[tuple[float, tuple[Peer, ...], float]]:
        """Workers and a stride, after a rank that no candidate with them can beat."""
        for workers in self._subsets():
            speeds = [self.speed_of(peer) for peer in workers]
            shared_s = self.batch / sum(speeds)
            members = round(effective_members(speeds))
            single_s = max(self.seconds(peer, 1) for peer in workers)
            for stride in self._strides(workers):
                least_s = max(shared_s, single_s / stride)
                if stride > 1:
                    method = Deltas(1, stride, momentum=1.0)  # no period or momentum has a lower price
                    least_s *= method.margin * self._steps_with(method, members, self.run_steps)
                yield least_s, workers, stride

    def _subsets(self) -> list[tuple[Peer, ...]]:
        """The first k replicas of each order. The largest subsets come first."""
        orders = dict.fromkeys(map(tuple, self._orders()))
        sizes = range(max(map(len, orders)), 0, -1)
        return list(dict.fromkeys(tuple(sorted(order[:size])) for size in sizes for order in orders))

    def _candidates(self, shares: Shares, limit_s: float) -> Iterator[Candidate]:
        """One for each method that may rank below `limit_s`."""
        group = self.group(shares)
        members = effective_members(group.shares)
        for method in self._methods(shares, group):
            steps = self._steps_with(method, members, self.run_steps)
            factor = method.margin * steps / group.stride
            if factor * group.compute_s >= limit_s:
                if group.stride > 1:  # only longer periods follow
                    return
            elif factor * (step_s := method.step_s(group)) < limit_s:
                yield Candidate(shares=shares, group=group, method=method, step_s=step_s, steps=steps)


def size_margin(group: Group) -> float:
    """The factor on a group's time that keeps out replicas which gain less than `MEMBER`."""
    return 1 + (MEMBER - 1) * len(group.shares)


def _ascending(values: Mapping[Peer, float]) -> list[Peer]:
    """Among many replicas, those with about the usual value keep their order, or noise would multiply the trials."""
    usual = median(values.values()) if len(values) > MANY else 0.0
    return sorted(values, key=lambda peer: usual if usual / ALIKE < values[peer] < usual * ALIKE else values[peer])
