"""Chooses how the replicas of an elastic run synchronise, and each member's share of the batch.

A pure function of measured speeds and links, so all members reach the same choice. It minimises the predicted time to
a given loss: the time of a step, times the steps that an inexact method needs for one exact step.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, product
from typing import Any

from shoal.compress import parse
from shoal.core.plan import Plan
from shoal.core.state.layout import DTYPES, gradient_dtype
from shoal.core.world import Peer
from shoal.job import Job
from shoal.mixing._lookups import lookup_bytes, sends_head_early
from shoal.planners._collectives import DirectAllReduce, MeasuredLinks, all_to_all_byte_s
from shoal.runtime.hooks.omnilearn import DEAD_BAND
from shoal.utils.text import plural
from shoal.utils.units import show_seconds

ADAPTIVE = "adaptive"
LOCAL = "decoupled-diloco"
CODECS = {"none": 1.0, "int8": 1.05, "int4": 1.15}
"""Steps per exact step. int4 was measured at 1.08; the rest is a margin in favour of exact gradients."""
LATE = 1.15
"""The same for gradients that are applied one step late."""
LOCAL_MARGIN = 1.2
"""Four members with local steps were measured to reach a loss 1.4 times sooner than one: the fourth root of their
speed. At the job's number of steps their model is worse, hence this margin."""
MEMBER = 1.002
"""The minimum speed-up that a member must bring to be given samples."""
SIZES = 16
"""The maximum number of group sizes that are tried."""


def steps_per_exact_step(codec: str, *, late: bool) -> float:
    """The steps that make the progress of one step with exact, undelayed gradients."""
    return CODECS.get(codec, 1.0) * (LATE if late else 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A synchronisation algorithm and batch shares, with their predicted times.

    Args:
        shares: samples of a step; 0 for a spare.
        options: of the algorithm `ADAPTIVE`; None: local steps, or the algorithm that the job names.
        compute_s, step_s: predicted for a step, without and with waiting for the network.
        cost_s: predicted seconds for the progress of one exact step.
    """

    shares: Mapping[Peer, int]
    options: Mapping[str, Any] | None
    compute_s: float
    step_s: float
    cost_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuner:
    """Makes a `Choice` from the members' measured speeds and links.

    Args:
        speeds: samples per second of each member, in the order of peers; 0.0: not known.
        fixed: the options that the job sets, which also rule out local steps; None: the job names another algorithm.
        leaving_s: what it costs, per remaining step, to change from local steps to gradients.
        everyone: each member has its own data, so it gets a sample even if the batch has to grow.
        byte_s: member → the computing time that it loses for each byte that it sends or receives.
        dead_band: members that are slower than the fastest by at most this fraction get equal shares.
    """

    plan: Plan
    micro: int
    speeds: Mapping[Peer, float]
    links: MeasuredLinks
    fixed: Mapping[str, Any] | None
    leaving_s: float = 0.0
    everyone: bool = False
    byte_s: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    dead_band: float = DEAD_BAND
    _sizes: dict[str, list[int]] = field(default_factory=dict[str, list[int]])

    def choose(self) -> Choice:
        everybody = self._unsynchronised(self._shares(list(self.speeds)))
        if self.fixed is None:
            return everybody
        choices = [choice for peers in self._subsets() for choice in self._with_gradients(self._shares(peers))]
        if not self.fixed and len(self.speeds) > 1:
            choices.append(everybody)
        return min(choices, key=lambda choice: choice.cost_s)

    def after_local_steps(self, steps: int) -> Tuner:
        """For members that would have to average their models and optimizers first, and have `steps` left."""
        peers = list(self.speeds)
        seconds = 3 * self.step_bytes("none") * all_to_all_byte_s(self.links, peers, peers)
        return replace(self, leaving_s=seconds / max(1, steps))

    def gain(self, current: Choice, peer: Peer, speed: float) -> float:
        """How many times faster a new choice would be than `current`, now that `peer` has this speed."""
        tuner = replace(self, speeds={**self.speeds, peer: speed})
        if current.options is None:
            kept = tuner._unsynchronised(current.shares)
            better = tuner.choose()
            return kept.compute_s / better.compute_s if better.options is None else kept.cost_s / better.cost_s
        (kept,) = replace(tuner, fixed=current.options)._with_gradients(current.shares)
        return kept.cost_s / tuner.choose().cost_s

    def describe(self, choice: Choice) -> str:
        """The choice and its reason, for the user; empty where there is nothing to say."""
        shares = {peer: share for peer, share in choice.shares.items() if share}
        parts = [] if self.fixed is None or len(self.speeds) == 1 else [self._method(choice)]
        if max(shares.values()) > min(shares.values()) + 1:
            parts.append("samples per step follow measured speed: " + ", ".join(f"{p} {n}" for p, n in shares.items()))
        if spares := [peer for peer in choice.shares if peer not in shares]:
            reason = self._spare_reason(choice, max(spares, key=self._speed))
            parts.append(f"no samples for {', '.join(spares)}, since that would not make the run faster: {reason}")
        return "; ".join(parts)

    def _spare_reason(self, choice: Choice, spare: Peer) -> str:
        workers = [peer for peer, share in choice.shares.items() if share]
        if len(workers) >= self._batch:
            return f"a step has only {plural(self._batch, 'sample')}"
        saved_s = choice.compute_s - self._compute_s(self._shares([*workers, spare]))
        if saved_s > (MEMBER - 1) * choice.compute_s:
            return f"{spare} would save {show_seconds(saved_s)} of a step, and exchanging gradients with it costs more"
        one_s = show_seconds(1 / self._speed(spare))
        return f"{spare} takes {one_s} for one sample, and the others {show_seconds(choice.compute_s)} for the step"

    def step_bytes(self, codec: str) -> int:
        """The size of one encoded gradient."""
        return sum(self._block_bytes(codec))

    def _method(self, choice: Choice) -> str:
        options = choice.options
        computing = f"a step computes for {show_seconds(choice.compute_s)}"
        tried = list(replace(self, fixed={})._with_gradients(choice.shares))
        if options is None:
            wait = show_seconds(min(each.step_s for each in tried) - choice.compute_s)
            return (
                f"synchronisation: local steps ({LOCAL}), which need more steps for the same loss: {computing}, and"
                f" even compressed gradients would add {wait}"
            )
        name = "exact gradients" if options["codec"] == "none" else f"gradients in {options['codec']}"
        if options["late"]:
            name += ", applied one step late"
        waiting = "does not wait"
        if choice.step_s > choice.compute_s:
            waiting = f"waits {show_seconds(choice.step_s - choice.compute_s)} for the network"
        text = f"synchronisation: {name}: {computing} and {waiting}"
        if options["codec"] == "none" and not options["late"]:
            return text
        exact = min(c.step_s for c in tried if c.options and c.options["codec"] == "none" and not c.options["late"])
        return f"{text}; with exact, undelayed gradients it would wait {show_seconds(exact - choice.compute_s)}"

    # ------------------------------------------------------------------------------------------------------- shares

    def _speed(self, peer: Peer) -> float:
        """A member that has not been measured is taken for an average one."""
        if self.speeds[peer] > 0:
            return self.speeds[peer]
        known = [speed for speed in self.speeds.values() if speed > 0]
        return sum(known) / len(known) if known else 1.0

    def estimated_speeds(self) -> dict[Peer, float]:
        """The speed of every member, measured or not."""
        return {peer: self._speed(peer) for peer in self.speeds}

    def _subsets(self) -> list[tuple[Peer, ...]]:
        """The k fastest members, and the k nearest to the fastest one; the largest sets first."""
        fastest = sorted(self.speeds, key=lambda peer: -self._speed(peer))
        first, *others = fastest
        nearest = [first, *sorted(others, key=lambda peer: self.links[first][peer][0])]
        count = min(len(fastest), self._batch)
        sizes = sorted({1, *range(count, 0, -math.ceil(count / SIZES))}, reverse=True)
        return list(dict.fromkeys(tuple(sorted(order[:k])) for k in sizes for order in (fastest, nearest)))

    @property
    def _batch(self) -> int:
        planned_size = sum(route.share for route in self.plan.routes)
        return max(planned_size, len(self.speeds)) if self.everyone else planned_size

    def _shares(self, peers: Sequence[Peer]) -> dict[Peer, int]:
        """At least one sample for each of `peers`, and the rest so that the last one finishes soonest."""
        speeds = {peer: self._speed(peer) for peer in peers[: self._batch]}
        if min(speeds.values()) >= (1 - self.dead_band) * max(speeds.values()):
            speeds = dict.fromkeys(speeds, 1.0)
        total = sum(speeds.values())
        rest = self._batch - len(speeds)
        shares = {peer: max(1, int(rest * speed / total)) for peer, speed in speeds.items()}
        queue = sorted(((share + 1) / speeds[peer], peer) for peer, share in shares.items())
        for _ in range(self._batch - sum(shares.values())):
            peer = queue[0][1]
            shares[peer] += 1
            heapq.heapreplace(queue, ((shares[peer] + 1) / speeds[peer], peer))
        return {peer: shares.get(peer, 0) for peer in self.speeds}

    # ------------------------------------------------------------------------------------------------- the time model

    def _compute_s(self, shares: Mapping[Peer, int]) -> float:
        return max(share / self._speed(peer) for peer, share in shares.items())

    def _unsynchronised(self, shares: Mapping[Peer, int]) -> Choice:
        """The choice in which steps do not wait for the network."""
        compute_s = self._compute_s(shares)
        alone_s = self._batch / max(map(self._speed, shares))
        cost_s = LOCAL_MARGIN * alone_s / math.sqrt(math.sqrt(alone_s / compute_s))  # sqrt has the same bits everywhere
        return Choice(shares=shares, options=None, compute_s=compute_s, step_s=compute_s, cost_s=cost_s)

    def _with_gradients(self, shares: Mapping[Peer, int]) -> Iterator[Choice]:
        """Each way to sum gradients that the job allows."""
        assert self.fixed is not None
        peers = [peer for peer in shares if shares[peer]]
        spares = [peer for peer in shares if not shares[peer]]
        compute_s = self._compute_s(shares)
        direct = DirectAllReduce.measured(self.links, peers)
        to_spares_s = all_to_all_byte_s(self.links, peers, spares)
        last_pass_s = min(((shares[peer] - 1) % self.micro + 1) / self._speed(peer) for peer in peers)
        allowed: dict[str, Iterable[Any]] = {"codec": CODECS, "hops": (1, 2), "late": (False, True)}
        allowed |= {key: [value] for key, value in self.fixed.items()}
        for codec, hops, late in product(allowed["codec"], allowed["hops"], allowed["late"]):
            all_reduce = replace(direct, hops=hops)
            byte_s = all_reduce.sending_s(1.0)
            sizes = self._block_bytes(codec)
            transfers = sorted(self._transfers(sizes, len(peers), late=late), key=lambda each: each[0])[::-1]
            queued = accumulate(nbytes for _, nbytes in transfers)  # a bucket, and all that become ready after it
            hidden = ((1 - ready) * last_pass_s for ready, _ in transfers)
            exposed_s = max(0.0, *(nbytes * byte_s - early for nbytes, early in zip(queued, hidden, strict=True)))
            sum_s = all_reduce.latency_s + exposed_s
            busy_s = sum(sizes) * (byte_s + to_spares_s / all_reduce.chunks)
            slowed_s = compute_s + self._handling_s(peers, sum(sizes), hops)
            step_s = max(slowed_s, sum_s, busy_s) if late else max(slowed_s + sum_s, busy_s)
            steps = steps_per_exact_step(codec, late=late) * (1 + (MEMBER - 1) * len(peers))
            options = {"codec": codec, "hops": hops, "late": late}
            cost_s = step_s * steps + self.leaving_s
            yield Choice(shares=shares, options=options, compute_s=compute_s, step_s=step_s, cost_s=cost_s)

    def _transfers(self, sizes: Sequence[int], contributors: int, *, late: bool) -> Iterator[tuple[float, int]]:
        """When in the last pass each part of the gradient is ready, and its bytes."""
        for spec, nbytes in zip(self.plan.blocks, sizes, strict=True):
            if spec.head is None or late or not sends_head_early(spec, nbytes, contributors):
                yield spec.ready, nbytes
            else:
                yield spec.head.ready, nbytes
                yield spec.ready, lookup_bytes(spec)

    def _handling_s(self, peers: Sequence[Peer], nbytes: int, hops: int) -> float:
        """The computing time that a sum of `nbytes` takes from its members."""
        others = len(peers) - 1
        each_way = nbytes * others * (1 if hops == 1 else 2 / len(peers))
        return 2 * each_way * max(self.byte_s.get(peer, 0.0) for peer in peers)

    def _block_bytes(self, codec: str) -> list[int]:
        if codec not in self._sizes:
            encoded = parse(codec).nbytes
            self._sizes[codec] = [
                encoded(sum(piece.numel for piece in spec.slices), gradient_dtype(DTYPES[spec.dtype]).itemsize)
                for spec in self.plan.blocks
            ]
        return self._sizes[codec]


def is_adaptive(job: Job) -> bool:
    """Whether an elastic run of `job` chooses its own synchronisation."""
    return job.mixing.name == ADAPTIVE and not job.mixing.group


def planned(plan: Plan, choice: Choice, *, adaptive: bool) -> Plan:
    """`plan`, which is of the present members, with the shares and, if `adaptive`, the mixing of `choice`."""
    routes = tuple(replace(route, share=choice.shares[route.name]) for route in plan.routes)
    mixing = LOCAL if choice.options is None else {"name": ADAPTIVE, **choice.options}
    sync = tuple(replace(each, mixing=mixing) for each in plan.sync) if adaptive else plan.sync
    return replace(plan, routes=routes, sync=sync, prediction=None)
