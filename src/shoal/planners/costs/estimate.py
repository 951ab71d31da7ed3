"""The analytic cost model that planners search with.

Replicas run in parallel (`_makespan`), and a step lasts at least as long as its busiest shared link. Replicated
parameters are then synchronised by ring all-reduce (`_exchange`), without the overlap that a real run may achieve.
With e the measured efficiency of a device (1 if unmeasured):

    pass       max(flops / device's flops, bytes / memory bandwidth) / e; a backward pass touches twice the bytes
               `Device.pass_cost` adds the fixed costs of each micro-batch
    message    latency + bytes / min(link, sender's uplink, receiver's downlink)

A tensor-parallel group counts as one device (`_tensor_parallel`). Replicas that share devices are replayed pass by
pass (`_shared_devices`). Optimizer updates and link jitter are ignored. The estimate is monotonic: a slower device or
link never shortens it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial

from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners.costs.chain import Chain
from shoal.planners.costs.equivalence import Alike
from shoal.planners.costs.exchange import exchange
from shoal.planners.costs.links import LinkCosts
from shoal.planners.costs.makespan import Loads, Timing, cross, makespan
from shoal.planners.costs.parts import Part, Parts
from shoal.planners.costs.shared_devices import replayed
from shoal.planners.costs.split import over
from shoal.planners.costs.tensor_parallel import Teams
from shoal.planners.costs.traffic import Traffic
from shoal.planners.memory.memory_limits import Memory
from shoal.planners.memory.offloading import OffloadChoice
from shoal.planners.memory.stage_memory import in_flight, most, most_by_order, occupancy, spared_share
from shoal.schedule import Stages


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteScore(Score):
    """The score of one replica on its own.

    Args:
        each_s: seconds that one more micro-batch adds to `step_s`.
        arriving: device → bytes of receive buffers, needed only if there are other replicas.
        crossed: pipe, uplink or downlink → busy seconds per step.
    """

    each_s: float
    arriving: Mapping[str, float]
    crossed: Mapping[str, float]


def estimate(problem: Problem, draft: Draft) -> Score:
    """Estimate one candidate. Use an `Estimator` for many candidates of one problem."""
    return Estimator(problem)(draft)


class Estimator:
    """Scores candidates of one problem and caches what they have in common. Candidates must pass `check`."""

    def __init__(self, problem: Problem) -> None:
        self.problem = problem
        self.chain = Chain(problem)
        self.wires = LinkCosts(problem.cluster)
        self.alike = Alike(problem, self.wires)
        self.memory, self.teams = Memory(problem.cluster, problem.overhead), Teams(self.chain, self.wires)
        self.parts = Parts(self.teams, self.alike, self.memory)
        self._exchange = lru_cache(32)(partial(exchange, self.teams))
        self._over = cache(lambda splits, schedule: Estimator(over(problem, splits, schedule)))

    def __call__(self, draft: Draft) -> Score:
        if not draft.splits and draft.shared:
            return self._agreed(draft, replayed(self.parts, draft))
        if draft.splits or draft.schedule not in (None, self.problem.schedule):
            return self._over(draft.splits, draft.schedule)(replace(draft, splits=(), schedule=None))
        return self.together(draft, [self.route(share, stages, draft.micro) for share, stages in draft.routes])

    def together(self, draft: Draft, routes: Sequence[RouteScore]) -> Score:
        """Combine the scores of replicas, which run in parallel and share links."""
        crossed: Loads = defaultdict(float)
        for route in routes:
            for name, seconds in route.crossed.items():
                crossed[name] += seconds
        passes = Score(
            step_s=max([*(route.step_s for route in routes), *crossed.values()]),
            compute_s=_sum(route.compute_s for route in routes),
            send_s=_sum(route.send_s for route in routes),
            sent_bytes=_sum(route.sent_bytes for route in routes),
            memory=self._held(draft, routes),
            stays={device: stay for route in routes for device, stay in route.stays.items()},
        )
        return self._agreed(draft, passes)

    def _agreed(self, draft: Draft, passes: Score) -> Score:
        """Add gradient synchronisation and runtime memory to the score of the passes."""
        alike = tuple((0, stages) for _, stages in draft.routes)  # shares do not matter, which helps the cache
        more = self._exchange(Draft(routes=alike, micro=1, factors=draft.factors))
        below = {device for device, stay in passes.stays.items() if stay.blocks_below}
        memory = {d: n if d in below else n + more.memory.get(d, 0.0) for d, n in passes.memory.items()}
        memory = {device: nbytes + self.memory.runtime[device] for device, nbytes in memory.items()}
        shortages = self.memory.shortages(memory, passes.stays)
        return replace(
            passes,
            step_s=passes.step_s + more.step_s,
            send_s={d: s + more.send_s.get(d, 0.0) for d, s in passes.send_s.items()},
            sent_bytes={d: n + more.sent_bytes.get(d, 0.0) for d, n in passes.sent_bytes.items()},
            memory=memory,
            overfull=tuple(sorted({name for each in shortages for name in each.devices})),
        )

    def _held(self, draft: Draft, routes: Sequence[RouteScore]) -> Loads:
        """Peak bytes of each device. A device in several replicas holds its parameters once."""
        several, seen = len(routes) > 1, set[str]()
        held: Loads = defaultdict(float)
        for route, (_, stages) in zip(routes, draft.routes, strict=True):
            for device, nbytes in route.memory.items():
                if device in seen:
                    held[device] -= sum(self.part(stage).kept.state for stage in stages if stage.device == device)
                    held[device] += nbytes
                else:
                    held[device] += nbytes + several * route.arriving[device]
            seen.update(route.memory)
        return held

    def route(self, share: int, stages: Sequence[Stage], micro: int) -> RouteScore:
        """Score one replica that takes `share` samples per step in micro-batches of `micro`."""
        micro = max(1, min(micro, share))  # servers have no samples
        count = share / micro  # the last micro-batch may be a smaller one
        filled = count / math.ceil(count) if share else 1.0
        parts = [self.parts.part(stage, micro, filled=filled) for stage in stages]
        traffic = self.parts.traffic(tuple(stages), micro)
        memory = self._memory(stages, parts, traffic, micro, share, recompute=self.problem.recompute)
        for device, nbytes in self._helping(parts, traffic, micro, share).items():
            memory[device] = memory.get(device, 0.0) + nbytes
        arriving, stays, once_s = self._arriving(stages, parts), dict[str, OffloadChoice](), 0.0
        if self.problem.memory != "resident":
            stays = self._stays(stages, parts, traffic, micro, share, memory, arriving)
            parts = _slowed(stages, parts, stays, micro)
            memory |= {device: stay.held for device, stay in stays.items()}
            arriving |= {device: 0.0 for device, stay in stays.items() if stay.blocks_below}
            once_s = max([0.0, *(stay.update_s for stay in stays.values())])
            once_s += sum(stay.first_s for stay in stays.values())  # these delays accumulate along the pipeline
        elif self.problem.selective and self.problem.recompute:
            parts = self._spared(stages, parts, traffic, micro, count, memory)
        lasts = makespan(self.problem.schedule, self._timing(stages, parts, traffic, micro, count))
        compute: Loads = defaultdict(float)
        send, sent, crossed = _sending(stages, traffic, count)
        for stage, part in zip(stages, parts, strict=True):
            for member in part.members:
                compute[member.device] += count * (member.forward_s + member.backward_s)
            for handed in (*part.inside[0], *part.inside[1]):
                send[handed.source] = send.get(handed.source, 0.0) + count * handed.seconds
                sent[handed.source] = sent.get(handed.source, 0.0) + count * handed.nbytes
            cross(crossed, (*part.inside[0], *part.inside[1]), count)
            if not part.members:
                compute[stage.device] += share * (part.forward_s + part.backward_s)
        return RouteScore(
            step_s=lasts.step_s + once_s,
            each_s=lasts.each_s,
            compute_s=compute,
            send_s=send,
            sent_bytes=sent,
            memory=memory,
            stays=stays,
            arriving=arriving,
            crossed=crossed,
        )

    def _spared(
        self, stages: Sequence[Stage], parts: Sequence[Part], traffic: Traffic, micro: int, count: float, memory: Loads
    ) -> list[Part]:
        """`parts` without the recomputation that the memory left over by `memory` makes unnecessary."""
        problem = self.problem
        rounded = traffic.compressed
        found = []
        for at, (stage, part) in enumerate(zip(stages, parts, strict=True)):
            unused_bytes = self.memory.room(stage.device) - memory[stage.device]
            samples = micro * in_flight(problem.schedule, at, traffic.returning, math.ceil(count))
            spared = spared_share(part.kept, unused_bytes, samples=samples, fill=problem.fill, rounded=rounded)
            found.append(replace(part, backward_s=part.backward_s - spared * part.again_s))
        return found

    def _timing(
        self, stages: Sequence[Stage], parts: Sequence[Part], traffic: Traffic, micro: int, count: float
    ) -> Timing:
        schedule = self.problem.schedule
        split = schedule == "zero-bubble"
        more = {}
        if any(part.members for part in parts):
            more["busy"] = [
                (max(m.forward_s for m in part.members), max(m.backward_s for m in part.members))
                if part.members
                else (micro * part.forward_s, micro * part.backward_s)
                for part in parts
            ]
            more["inside"] = tuple([each for part in parts for each in part.inside[back]] for back in (0, 1))
        return Timing(
            devices=[stage.device for stage in stages],
            forward=[micro * part.forward_s for part in parts],
            backward=[micro * part.backward_s for part in parts],
            weight=[split * micro * part.weight_s for part in parts],
            traffic=traffic,
            count=count,
            queue=self.problem.queue,
            windows=[
                in_flight(schedule, at, traffic.returning, math.ceil(count)) + bool(stage.others)
                for at, stage in enumerate(stages)
            ],
            **more,
        )

    def part(self, stage: Stage, micro: int = 1) -> Part:
        """See `Parts.part`."""
        return self.parts.part(stage, micro)

    def _memory(
        self,
        stages: Sequence[Stage],
        parts: Sequence[Part],
        traffic: Traffic,
        micro: int,
        share: int,
        *,
        recompute: bool,
    ) -> Loads:
        """Peak bytes of each device without offloading."""
        schedule = self.problem.schedule
        held: Loads = defaultdict(float)
        for at, stage in enumerate(stages):
            held[stage.device] += traffic.copies[at]
        for first, *_ in traffic.parts if traffic.local else ():
            held[stages[first].device] += (self.problem.queue - 1) * traffic.inputs[first]  # one more is counted anyway
        if len(held) == len(stages):
            count = math.ceil(share / micro)
            for at, (stage, part) in enumerate(zip(stages, parts, strict=True)):
                keeps = occupancy(schedule, at, traffic.returning, count, team=bool(stage.others))
                handed = traffic.inputs[at], traffic.borders[at]
                most_held = most(part.kept, *handed, keeps, recompute=recompute, micro=micro, share=share)
                forgotten = recompute * self.chain.padded(self.problem.forgotten_bytes)
                held[stage.device] += max(float(most_held) - forgotten, part.kept.state + part.kept.loading)
            return held
        teams = tuple(stage.team for stage in stages)
        devices = Stages((stage.device for stage in stages), traffic.readers, traffic.returning, teams)
        orders = self.parts.orders(schedule, devices, math.ceil(share / micro))
        handed = traffic.inputs, traffic.borders
        for device, order in orders.items():
            kept = {at: part.kept for at, part in enumerate(parts) if stages[at].device == device}
            held[device] += most_by_order(order, kept, *handed, recompute=recompute, micro=micro)
        return held

    def _helping(self, parts: Sequence[Part], traffic: Traffic, micro: int, share: int) -> Loads:
        """Peak bytes of the members of tensor-parallel groups other than their leaders."""
        held: Loads = defaultdict(float)
        for at, part in enumerate(parts):
            for member in part.members[1:]:
                keeps = occupancy(self.problem.schedule, at, traffic.returning, math.ceil(share / micro), team=True)
                most_held = most(member.kept, 0, 0, keeps, recompute=self.problem.recompute, micro=micro, share=share)
                held[member.device] += float(most_held)
        return held

    def _stays(
        self,
        stages: Sequence[Stage],
        parts: Sequence[Part],
        traffic: Traffic,
        micro: int,
        share: int,
        memory: Loads,
        arriving: Loads,
    ) -> dict[str, OffloadChoice]:
        """The offloading choice of each device outside a tensor-parallel group."""
        problem, count = self.problem, math.ceil(share / micro)
        together = {name for stage in stages if stage.others for name in stage.devices}
        held = {problem.recompute: memory}
        for recompute in self.parts.recomputing[1:]:
            held[recompute] = self._memory(stages, parts, traffic, micro, share, recompute=recompute)
        found = {}
        for name in dict.fromkeys(stage.device for stage in stages if stage.device not in together):
            own = [at for at, stage in enumerate(stages) if stage.device == name]
            found[name] = self.parts.stay(
                [stages[at] for at in own],
                {recompute: loads[name] for recompute, loads in held.items()},
                micro=micro,
                count=share / micro,
                flying=max(in_flight(problem.schedule, at, traffic.readers, count) for at in own),
                arriving=arriving[name],
                copies=sum(traffic.copies[at] for at in own),
            )
        return found

    def _arriving(self, stages: Sequence[Stage], parts: Sequence[Part]) -> Loads:
        arriving: Loads = defaultdict(float)
        for stage, part in zip(stages, parts, strict=True):
            nbytes = self.parts.elements(stage) * self.problem.arriving_bytes_per_element
            held = {member.device: member.kept.state for member in part.members} or {stage.device: 1.0}
            total = sum(held.values()) or 1.0
            for device, state in held.items():
                arriving[device] += nbytes * state / total
        return arriving


def _slowed(
    stages: Sequence[Stage], parts: Sequence[Part], stays: Mapping[str, OffloadChoice], micro: int
) -> list[Part]:
    """`parts` with the time that their passes wait for offloaded tensors."""
    seconds = {device: zip(stay.forward, stay.backward, strict=True) for device, stay in stays.items()}
    found = []
    for stage, part in zip(stages, parts, strict=True):
        if stage.device not in seconds:
            found.append(part)
            continue
        forward, backward = next(seconds[stage.device])
        found.append(replace(part, forward_s=forward / micro, backward_s=backward / micro))
    return found


def _sum(loads: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Sum per device over replicas."""
    total: Loads = defaultdict(float)
    for load in loads:
        for device, amount in load.items():
            total[device] += amount
    return total


def _sending(stages: Sequence[Stage], traffic: Traffic, count: float) -> tuple[Loads, Loads, Loads]:
    """Per step: each device's sending time and bytes sent, and each link resource's busy time."""
    send: Loads = {stage.device: 0.0 for stage in stages}
    sent, crossed = dict(send), defaultdict(float)
    for hops, times in (((*traffic.forward, *traffic.backward), count), ((*traffic.once, *traffic.back_once), 1.0)):
        cross(crossed, hops, times)
        for hop in hops:
            send[stages[hop.source].device] += times * hop.seconds
            sent[stages[hop.source].device] += times * hop.nbytes
    return send, sent, crossed
