"""Score pipeline replicas that share devices. There is no closed form for this, so one step is replayed pass by pass.

Messages queue on every link resource that they cross, in the order of sending. The cost is linear in the passes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import accumulate

from shoal.planners._protocol import Draft, Score, Stage
from shoal.planners.costs.makespan import Loads
from shoal.planners.costs.parts import Parts
from shoal.planners.costs.traffic import Hop
from shoal.planners.memory.offloading import OffloadChoice
from shoal.planners.memory.stage_memory import most_by_order
from shoal.schedule import Action, Stages, in_turns, shared_orders
from shoal.schedule._replay import Execution


def replayed(parts: Parts, draft: Draft) -> Score:
    """The score of a step's passes, without gradient synchronisation."""
    return _Step(parts, draft).score()


class _Step:
    def __init__(self, parts: Parts, draft: Draft) -> None:
        self.parts, self.problem = parts, parts.problem
        self.micro = micro = min(draft.micro, max(share for share, _ in draft.routes))
        self.traffic = [parts.traffic(tuple(stages), micro) for _, stages in draft.routes]
        self.routes = [Stages((s.device for s in stages), self.traffic[0].readers) for _, stages in draft.routes]
        self.turns = in_turns([-(-share // micro) for share, _ in draft.routes])
        self.samples = [min(micro, draft.routes[n][0] - k * micro) for n, k in self.turns]
        schedule = partial(parts.orders, draft.schedule or self.problem.schedule)
        self.orders = shared_orders(schedule, self.routes, self.turns)
        self.own: dict[str, dict[int, Stage]] = defaultdict(dict)
        for at, pool in enumerate(zip(*(stages for _, stages in draft.routes), strict=True)):
            for stage in pool:
                self.own[stage.device][at] = stage
        self.send, self.sent = (dict.fromkeys(self.orders, 0.0) for _ in range(2))
        self.free: Loads = defaultdict(float)  # when each pipe, uplink and downlink is next free

    def score(self) -> Score:
        held = {device: self._held(device) for device in self.orders}
        memory = {device: nbytes[self.problem.recompute] for device, nbytes in held.items()}
        stays = {} if self.problem.memory == "resident" else {name: self._stay(name, held[name]) for name in held}
        memory |= {device: stay.held for device, stay in stays.items()}
        step_s, compute_s = self._replay({device: self._seconds(device, stays.get(device)) for device in self.orders})
        step_s += max([0.0, *(stay.first_s + stay.update_s for stay in stays.values())])
        return Score(
            step_s=step_s, compute_s=compute_s, send_s=self.send, sent_bytes=self.sent, memory=memory, stays=stays
        )

    def _held(self, device: str) -> dict[bool, float]:
        """Peak bytes for each checkpointing setting, as `Parts.stay` takes them."""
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
        """Bytes of borrowed parameters, and of other devices' gradients that wait to be summed."""
        routes, own = list(zip(self.routes, self.traffic, strict=True)), self.own[device]
        pooled = [stage for at, stage in own.items() if any(route[at] != device for route in self.routes)]
        summing = self.problem.overhead.summing_bytes * sum(map(self.parts.elements, pooled))
        return summing + sum(max(each.copies[at] for route, each in routes if route[at] == device) for at in own)

    def _stay(self, device: str, held: Mapping[bool, float]) -> OffloadChoice:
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

    def _seconds(self, device: str, stay: OffloadChoice | None) -> dict[tuple[str, int], float]:
        """(Kind of action, stage) → seconds per sample."""
        found = {}
        for k, (at, stage) in enumerate(self.own[device].items()):
            part = self.parts.part(stage, self.micro)
            forward = part.forward_s if stay is None else stay.forward[k] / self.micro
            backward = part.backward_s if stay is None else stay.backward[k] / self.micro
            each = (forward, backward, backward - part.weight_s, part.weight_s)
            found |= {(kind, at): seconds for kind, seconds in zip("FBIW", each, strict=True)}
        return found

    def _replay(self, seconds: Mapping[str, Mapping[tuple[str, int], float]]) -> tuple[float, Loads]:
        """The time until all gradients have reached their parameters, and each device's compute time."""
        hops = [{(hop.source, hop.target): hop for hop in (*each.forward, *each.backward)} for each in self.traffic]
        after = tuple(tuple(later for later, _, _ in reads) for reads in self.traffic[0].after)
        returning = tuple(tuple(later for later, _, back in reads if back >= 0.0) for reads in self.traffic[0].after)
        paths = [Stages(route, after, returning) for route in self.routes]

        def duration(device: str, action: Action) -> float:
            return self.samples[action.microbatch] * seconds[device][action.kind, action.stage]

        def arrival(source: int, target: int, m: int, now: float) -> float:
            n, _ = self.turns[m]
            hop = hops[n].get((source, target))
            return now if hop is None else self._arrives(paths[n][source], hop, now, self.samples[m] / self.micro)

        run = Execution(self.orders, [paths[n] for n, _ in self.turns], duration, arrival)
        for source, target, hop in self._lent(back=False):
            run.clock[target] = max(run.clock[target], self._arrives(source, hop, 0.0, 1.0))
        run.finish()
        returned = [self._arrives(source, hop, run.clock[source], 1.0) for source, _, hop in self._lent(back=True)]
        return max([*run.clock.values(), *returned]), run.busy

    def _lent(self, *, back: bool) -> Iterator[tuple[str, str, Hop]]:
        """(source, target, hop) for the parameters that devices borrow each step, or for their gradients."""
        seen = set[tuple[str, int, int]]()
        for route, traffic in zip(self.routes, self.traffic, strict=True):
            for hop in traffic.back_once if back else traffic.once:
                home, used = sorted((hop.source, hop.target))
                if home not in self.own[route[used]] and (route[used], home, used) not in seen:
                    seen.add((route[used], home, used))
                    yield route[hop.source], route[hop.target], hop

    def _arrives(self, source: str, hop: Hop, now: float, part: float) -> float:
        """Send the fraction `part` of the hop's bytes at `now`, and return the arrival time."""
        nbytes, left = part * hop.nbytes, now
        self.send[source] += hop.way.seconds(nbytes)
        self.sent[source] += nbytes
        for name, capacity in hop.way.crosses:
            self.free[name] = max(self.free[name], now) + nbytes / capacity
            left = max(left, self.free[name])
        return left + hop.way.latency_s
