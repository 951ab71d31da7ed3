"""What routes come to that share devices. No formula says who waits for whom there, so a step is followed pass by pass.

A device does its passes in the schedule's order, each when all has come that it reads. Messages queue at whatever they
cross, in the order in which they were sent. It takes as long as there are passes in a step.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import accumulate

from shoal.planners._fit import Stay
from shoal.planners._makespan import Loads
from shoal.planners._parts import Parts
from shoal.planners._protocol import Draft, Score, Stage
from shoal.planners._stage_memory import most_by_order
from shoal.planners._traffic import Hop, traffic_of
from shoal.schedule import Action, Stages, in_turns, shared_orders
from shoal.utils import registry

Pass = tuple[bool, int, int]
"""Forward or not, stage, micro-batch."""


def played(parts: Parts, draft: Draft) -> Score:
    """Of the passes of a step, without the exchange that follows."""
    return _Step(parts, draft).score()


class _Step:
    def __init__(self, parts: Parts, draft: Draft) -> None:
        self.parts, self.problem = parts, parts.problem
        self.micro = micro = min(draft.micro, max(share for share, _ in draft.routes))
        self.traffic = [
            traffic_of(parts.chain, parts.teams.wires, stages, micro, self.problem.codecs) for _, stages in draft.routes
        ]
        self.routes = [Stages((s.device for s in stages), self.traffic[0].readers) for _, stages in draft.routes]
        self.turns = in_turns([-(-share // micro) for share, _ in draft.routes])
        self.samples = [min(micro, draft.routes[n][0] - k * micro) for n, k in self.turns]
        self.orders = shared_orders(registry.strategy("schedule", self.problem.schedule), self.routes, self.turns)
        self.own: dict[str, dict[int, Stage]] = defaultdict(dict)
        for at, pool in enumerate(zip(*(stages for _, stages in draft.routes), strict=True)):
            for stage in pool:
                self.own[stage.device][at] = stage
        self.compute, self.send, self.sent = (dict.fromkeys(self.orders, 0.0) for _ in range(3))
        self.free: Loads = defaultdict(float)  # when pipes, uplinks and downlinks are

    def score(self) -> Score:
        held = {device: self._held(device) for device in self.orders}
        memory = {device: nbytes[self.problem.recompute] for device, nbytes in held.items()}
        stays = {} if self.problem.memory == "resident" else {name: self._stay(name, held[name]) for name in held}
        memory |= {device: stay.held for device, stay in stays.items()}
        step_s = self._follow({device: self._seconds(device, stays.get(device)) for device in self.orders})
        step_s += max([0.0, *(stay.first_s + stay.update_s for stay in stays.values())])
        return Score(
            step_s=step_s, compute_s=self.compute, send_s=self.send, sent_bytes=self.sent, memory=memory, stays=stays
        )

    def _held(self, device: str) -> dict[bool, float]:
        """As `Parts.stay` asks for it."""
        kept = {at: self.parts.part(stage).kept for at, stage in self.own[device].items()}
        mine = [(route, each) for route, each in zip(self.routes, self.traffic, strict=True) if device in route]
        inputs, borders, copies = self.traffic[0].inputs, [0.0] * len(self.routes[0]), self._copies(device)
        for at in kept:
            borders[at] = max(each.borders[at] for route, each in mine if route[at] == device)
        order = self.orders[device]
        return {
            again: copies + most_by_order(order, kept, inputs, borders, recompute=again, micro=self.micro)
            for again in self.parts.recomputing
        }

    def _copies(self, device: str) -> float:
        """Bytes of other devices' parameters that it holds, and of their gradients that wait to be summed."""
        routes, own = list(zip(self.routes, self.traffic, strict=True)), self.own[device]
        pooled = [stage for at, stage in own.items() if any(route[at] != device for route in self.routes)]
        summing = self.problem.overhead.summing_bytes * sum(map(self.parts.elements, pooled))
        return summing + sum(max(each.copies[at] for route, each in routes if route[at] == device) for at in own)

    def _stay(self, device: str, held: Mapping[bool, float]) -> Stay:
        own, order = self.own[device], self.orders[device]
        count = sum(action.kind == "F" for action in order) / len(own)
        change = {"F": 1, "B": -1, "I": -1, "W": 0}
        flying = min(max(accumulate(change[a.kind] for a in order if a.stage == at)) for at in own)
        return self.parts.stay(
            [*own.values()],
            held,
            micro=self.micro,
            count=count,
            flying=flying,
            arriving=0.0,
            copies=self._copies(device),
        )

    def _seconds(self, device: str, stay: Stay | None) -> dict[tuple[str, int], float]:
        """(Kind of action, stage) → seconds for a sample."""
        found = {}
        for k, (at, stage) in enumerate(self.own[device].items()):
            part = self.parts.part(stage)
            forward = part.forward_s if stay is None else stay.forward[k] / self.micro
            backward = part.backward_s if stay is None else stay.backward[k] / self.micro
            each = (forward, backward, backward - part.weight_s, part.weight_s)
            found |= {(kind, at): seconds for kind, seconds in zip("FBIW", each, strict=True)}
        return found

    def _follow(self, seconds: Mapping[str, Mapping[tuple[str, int], float]]) -> float:
        """When the last pass has ended, and all gradients are where their parameters are."""
        onward = self._onward()
        awaited = Counter((ahead, to) for (ahead, _), ways in onward[0].items() for to, _ in ways)
        came: dict[Pass, list[float]] = defaultdict(list)
        clock, done, working = dict.fromkeys(self.orders, 0.0), dict.fromkeys(self.orders, 0), set[str]()
        ends: list[tuple[float, str, Action]] = []
        for source, target, hop in self._lent(back=False):
            clock[target] = max(clock[target], self._arrives(source, hop, 0.0, 1.0))

        def begin(device: str) -> None:
            if device in working or done[device] == len(self.orders[device]):
                return
            action = self.orders[device][done[device]]
            ahead, at, m = action.kind == "F", action.stage, action.microbatch
            if len(came[ahead, at, m]) == awaited[ahead, at]:
                lasts = self.samples[m] * seconds[device][action.kind, at]
                self.compute[device] += lasts
                working.add(device)
                heappush(ends, (max([clock[device], *came[ahead, at, m]]) + lasts, device, action))

        for device in self.orders:
            begin(device)
        while ends:
            now, device, action = heappop(ends)
            clock[device], done[device] = now, done[device] + 1
            working.remove(device)
            ahead, m = action.kind == "F", action.microbatch
            n, part = self.turns[m][0], self.samples[m] / self.micro
            for to, hop in () if action.kind == "W" else onward[n][ahead, action.stage]:
                came[ahead, to, m].append(now if hop is None else self._arrives(device, hop, now, part))
                begin(self.routes[n][to])
            begin(device)
        assert all(done[device] == len(order) for device, order in self.orders.items()), "a schedule ends"
        returned = [self._arrives(source, hop, clock[source], 1.0) for source, _, hop in self._lent(back=True)]
        return max([*clock.values(), *returned])

    def _onward(self) -> Sequence[Mapping[tuple[bool, int], Sequence[tuple[int, Hop | None]]]]:
        """Of each route: (forward or not, stage) → the stages that wait for that pass, and what travels to them."""
        found = []
        for traffic in self.traffic:
            hops = {(hop.source, hop.target): hop for hop in (*traffic.forward, *traffic.backward)}
            ways: dict[tuple[bool, int], list[tuple[int, Hop | None]]] = defaultdict(list)
            for at, reads in enumerate(traffic.after):
                for later, _, back in reads:
                    ways[True, at].append((later, hops.get((at, later))))
                    if back >= 0.0:
                        ways[False, later].append((at, hops.get((later, at))))
            found.append(ways)
        return found

    def _lent(self, *, back: bool) -> Iterator[tuple[str, str, Hop]]:
        """(From, to, what) of the parameters that devices borrow for a step, or of their gradients."""
        seen = set[tuple[str, int, int]]()
        for route, traffic in zip(self.routes, self.traffic, strict=True):
            for hop in traffic.back_once if back else traffic.once:
                home, used = sorted((hop.source, hop.target))
                if home not in self.own[route[used]] and (route[used], home, used) not in seen:
                    seen.add((route[used], home, used))
                    yield route[hop.source], route[hop.target], hop

    def _arrives(self, source: str, hop: Hop, now: float, part: float) -> float:
        """When this `part` of what goes by `hop` does, which is sent `now`."""
        nbytes, left = part * hop.nbytes, now
        self.send[source] += hop.way.seconds(nbytes)
        self.sent[source] += nbytes
        for name, capacity in hop.way.crosses:
            self.free[name] = max(self.free[name], now) + nbytes / capacity
            left = max(left, self.free[name])
        return left + hop.way.latency_s
