"""DLPlacer's integer program, which assigns the units of one model replica to devices.

    x[u, d]        device d computes unit u, a set of layers
    z[e][c, d]     edge e, from a unit to one of its consumers, goes from device c to device d
    sent[v, c, d]  tensor v is sent from c to d, once for all consumers there
    start[u]       start time for a single micro-batch, in the forward and in the backward pass

The objective is the latency of one micro-batch plus, for each further one, the busy time of the busiest device or link.
Independent units on one device may run in either order.
"""

from __future__ import annotations

import math
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import combinations, permutations
from typing import Any

import numpy as np

from shoal.errors import UserError
from shoal.planners._protocol import Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.memory.stage_memory import ALL_AT_A_TIME
from shoal.systems.shared.layer_units import Unit
from shoal.utils.installation import install_command

Pair = tuple[int, int]
Terms = list[tuple[int, float]]
"""(variable, coefficient) pairs."""

NODES = 5_000
"""The branch-and-bound node limit. A time limit would make plans differ between hosts."""
GAP = 1e-4
"""The accepted relative optimality gap."""


@dataclass(frozen=True, slots=True)
class Placed:
    """A placement: `stages` in topological order, and a lower bound on its step time and that of all later ones."""

    stages: tuple[Stage, ...]
    least_s: float


@dataclass(frozen=True, slots=True)
class _Value:
    """An activation that passes between units. `saved_by` is the unit for which autograd saves it."""

    maker: int
    readers: tuple[int, ...]
    nbytes: float
    gradient: bool
    saved_by: int | None


class Placing:
    """Enumerates placements of one model replica lazily, best first.

    Args:
        units: layers that stay together, in topological order.
        share: the replica's samples per step.
    """

    def __init__(
        self, estimator: Estimator, devices: Sequence[str], units: Sequence[Unit], share: int, micro: int
    ) -> None:
        self.estimator = estimator
        self.devices = devices
        self.units = units
        self.micro = min(share, micro)
        self.problem = estimator.problem
        self.count = share / self.micro
        self.values = self._values()
        self.edges = sorted({(value.maker, reader) for value in self.values for reader in value.readers})
        self.after = _after(len(units), self.edges)
        self.program = _Program()
        self._build()

    def best(self) -> Iterator[Placed]:
        """Yield placements until none is feasible."""
        while (solved := self.program.solve()) is not None:
            solution, least_s = solved
            where = [max(self.places, key=lambda d, u=u: solution[self.x[u, d]]) for u in self.numbers]
            order = self._order([float(solution[at]) for at in self.starts])
            yield Placed(self._stages(where, order), least_s)
            self.program.row([(self.x[u, d], 1.0) for u, d in enumerate(where)], 0.0, len(where) - 1.0)

    def below(self, step_s: float) -> None:
        """Restrict the search to placements that may be faster than `step_s`."""
        self.program.row(list(enumerate(self.program.cost)), 0.0, step_s * (1.0 - GAP))

    def _values(self) -> list[_Value]:
        unit_of = {layer: u for u, unit in enumerate(self.units) for layer in unit}
        values = []
        for value in self.estimator.chain.travellers:
            maker = unit_of[value.maker]
            readers = tuple(sorted({unit_of[reader] for reader in value.readers} - {maker}))
            if readers and not value.per_step:
                saved_by = None if value.saved_at is None else unit_of[value.saved_at]
                values.append(_Value(maker, readers, value.nbytes(self.micro), value.gradient, saved_by))
        return values

    def _order(self, starts: Sequence[float]) -> list[int]:
        """Units by start time, each after its producers."""
        order: list[int] = []
        left = sorted(self.numbers, key=lambda u: (starts[u], u))
        while left:
            ready = next(u for u in left if not any(u in self.after[other] for other in left))
            left.remove(ready)
            order.append(ready)
        return order

    def _stages(self, where: Sequence[int], order: Sequence[int]) -> tuple[Stage, ...]:
        """Merge a device's units into one stage unless that would delay another device."""
        stages: list[tuple[int, list[int]]] = []
        of: dict[int, int] = {}
        for u in order:
            last = max((at for at, (d, _) in enumerate(stages) if d == where[u]), default=None)
            makers = [of[a] for a, b in self.edges if b == u]
            if last is not None and max(makers, default=0) <= last:
                outside = {b for a, b in self.edges if of.get(a) == last and where[b] != where[u]}
                if outside <= self.after[u]:
                    stages[last][1].append(u)
                    of[u] = last
                    continue
            of[u] = len(stages)
            stages.append((where[u], [u]))
        layers = [tuple(sorted(layer for u in units for layer in self.units[u])) for _, units in stages]
        return tuple(Stage(self.devices[d], own) for (d, _), own in zip(stages, layers, strict=True))

    def _build(self) -> None:
        self.numbers = range(len(self.units))
        self.places = range(len(self.devices))
        self.pairs = list(permutations(self.places, 2))
        self.x = {(u, d): self.program.variable(most=1.0, whole=True) for u in self.numbers for d in self.places}
        self.parts = {(u, d): self.estimator.part(Stage(self.devices[d], self.units[u]), self.micro) for u, d in self.x}
        for u in self.numbers:
            self.program.row([(self.x[u, d], 1.0) for d in self.places], 1.0, 1.0)
        for c, d in combinations(self.places, 2):
            if self._alike(c, d):  # break the symmetry
                more = [(self.x[u, c], 1.0) for u in self.numbers] + [(self.x[u, d], -1.0) for u in self.numbers]
                self.program.row(more, 0.0)
        self._build_edges()
        self._build_loads()
        self._build_ways()
        if self.problem.memory == "resident":
            self._build_memory()

    def _alike(self, c: int, d: int) -> bool:
        """Whether two devices have equal speed, memory and links to all others."""
        first, second = (self.problem.cluster.device(self.devices[k]) for k in (c, d))
        parts = all(self.parts[u, c] == self.parts[u, d] for u in self.numbers)
        others = [k for k in self.places if k not in (c, d)]
        ways = [[self._way((k, other), back) for other in others for back in (0, 1)] for k in (c, d)]
        far = [[(way.latency_s, way.rate) for way in own] for own in ways]
        return parts and first.memory_bytes == second.memory_bytes and far[0] == far[1]

    def _build_edges(self) -> None:
        make = self.program.variable
        row = self.program.row
        self.z: dict[Pair, dict[Pair, int]] = {}
        for a, b in self.edges:
            both = self.z[a, b] = {(c, d): make(most=1.0) for c in self.places for d in self.places}
            for d in self.places:
                row([*((both[d, e], 1.0) for e in self.places), (self.x[a, d], -1.0)], 0.0, 0.0)
                row([*((both[c, d], 1.0) for c in self.places), (self.x[b, d], -1.0)], 0.0, 0.0)
        self.sent = {(n, *pair): make(most=1.0) for n in range(len(self.values)) for pair in self.pairs}
        for n, value in enumerate(self.values):
            for reader in value.readers:
                for pair in self.pairs:
                    row([(self.sent[n, *pair], 1.0), (self.z[value.maker, reader][pair], -1.0)], 0.0)

    def _build_loads(self) -> None:
        """Constrain the time that each further micro-batch adds."""
        passes = [self.program.variable(self.count - 1.0)]
        if self.problem.schedule in ALL_AT_A_TIME:  # the busiest in one pass may not be that in the other
            passes.append(self.program.variable(self.count - 1.0))
        loads: dict[Any, tuple[Terms, Terms]] = defaultdict(lambda: ([], []))
        for (u, d), at in self.x.items():
            for load, seconds in zip(loads[d], self._seconds(u, d), strict=True):
                load.append((at, -seconds))
        for (n, *pair), at in self.sent.items():
            for back in range(1 + self.values[n].gradient):
                for name, capacity in self._way(pair, back).crosses:
                    loads[name][back].append((at, -self.values[n].nbytes / capacity))
        for there, here in loads.values():
            for each, load in zip(passes, (there, here) if len(passes) == 2 else ([*there, *here],), strict=True):
                self.program.row([(each, 1.0), *load], 0.0)

    def _seconds(self, u: int, d: int) -> tuple[float, float]:
        part = self.parts[u, d]
        return self.micro * part.forward_s, self.micro * part.backward_s

    def _way(self, pair: Sequence[int], back: int) -> Any:
        here, there = (self.devices[d] for d in pair)
        return self.estimator.wires.way(there, here) if back else self.estimator.wires.way(here, there)

    def _build_ways(self) -> None:
        """Constrain the units' start times for a single micro-batch, forward and backward."""
        make = self.program.variable
        row = self.program.row
        # For two independent units: whether the second runs first. The backward pass reverses that order.
        turns = {(a, b): make(most=1.0, whole=True) for a, b in combinations(self.numbers, 2) if b not in self.after[a]}
        if not turns and self.problem.schedule != "interleaved":
            self._visit_once()
        ways = sum(max([0.0, *(self._way(p, 0).seconds(v.nbytes) for p in self.pairs)]) for v in self.values)
        for back in range(2):
            starts = [make() for _ in self.numbers]
            end = make(1.0)
            done = [[(self.x[u, d], -self._seconds(u, d)[back]) for d in self.places] for u in self.numbers]
            for u in self.numbers:
                row([(end, 1.0), (starts[u], -1.0), *done[u]], 0.0)
            for a, b in self.edges:
                first, then = (b, a) if back else (a, b)
                self._wait([(starts[then], 1.0), (starts[first], -1.0), *done[first]], (a, b), back)
            long = ways + sum(max(self._seconds(u, d)[back] for d in self.places) for u in self.numbers)
            for (a, b), turned in turns.items():
                first, then = (b, a) if back else (a, b)
                for d in self.places:
                    both = [(self.x[a, d], -long), (self.x[b, d], -long)]
                    row([(starts[then], 1.0), (starts[first], -1.0), *done[first], *both, (turned, long)], -2 * long)
                    row([(starts[first], 1.0), (starts[then], -1.0), *done[then], *both, (turned, -long)], -3 * long)
            if not back:
                self.starts = starts

    def _visit_once(self) -> None:
        """Give each device one contiguous range: in a chain, revisiting a device would stall the others."""
        for d in self.places:
            begins = [self.program.variable(most=1.0) for _ in self.numbers]
            for u in self.numbers:
                before = [(self.x[u - 1, d], 1.0)] if u else []
                self.program.row([(begins[u], 1.0), (self.x[u, d], -1.0), *before], 0.0)
            self.program.row([(at, 1.0) for at in begins], 0.0, 1.0)

    def _wait(self, free: Terms, edge: Pair, back: int) -> None:
        """Require the gap `free` between two units to cover the transfer of their edge and all sent along with it."""
        carried = [v for v in self.values if v.maker == edge[0] and edge[1] in v.readers and (v.gradient or not back)]
        alone = []
        pairs = self.pairs if carried else []
        for pair in pairs:
            way = self._way(pair, back)
            alone.append((self.z[edge][pair], -way.seconds(sum(value.nbytes for value in carried))))
            sizes = [
                (self.sent[n, *pair], v.nbytes / way.rate) for n, v in enumerate(self.values) if v.gradient or not back
            ]
            most = sum(seconds for _, seconds in sizes)
            together = [(at, -seconds) for at, seconds in sizes]
            self.program.row([*free, *together, (self.z[edge][pair], -way.latency_s - most)], -most)
        self.program.row([*free, *alone], 0.0)

    def _build_memory(self) -> None:
        """Constrain state, the largest gradient and the activations of micro-batches in flight: under 1F1B, one more
        for each downstream device."""
        make = self.program.variable
        row = self.program.row
        count = math.ceil(self.count)
        flying = count if self.problem.schedule in ALL_AT_A_TIME else 1
        more = min(1.0, (count - 1.0) / max(1, len(self.places) - 1)) if flying == 1 else 0.0
        later = {pair: make(most=1.0, whole=True) for pair in self.pairs if more}
        for edge in self.z.values():
            for pair, at in later.items():
                row([(at, 1.0), (edge[pair], -1.0)], 0.0)
        if more:
            for a, b, c in permutations(self.places, 3):
                row([(later[a, c], 1.0), (later[a, b], -1.0), (later[b, c], -1.0)], -1.0)
        for d in self.places:
            largest = make()
            held = list[tuple[int, float]]()
            room = self.estimator.memory.capacity(self.devices[d])
            for u in self.numbers:
                kept = self.parts[u, d].kept
                row([(largest, 1.0), (self.x[u, d], -kept.largest / room)], 0.0)
                saved = 0.0 if self.problem.recompute else self.micro * kept.saved + kept.fixed
                held.append((self.x[u, d], (kept.state + flying * saved) / room))
                for (c, _), at in later.items():
                    if c == d and saved:
                        both = make(most=1.0)
                        row([(both, 1.0), (self.x[u, d], -1.0), (at, -1.0)], -1.0)
                        held.append((both, more * saved / room))
            for n, value in enumerate(self.values):
                kept = 0.0 if self.problem.recompute else flying * value.nbytes / room
                arriving = value.nbytes / room
                if value.saved_by in (None, value.maker):
                    arriving += kept
                held += [(self.sent[n, c, d], arriving) for c in self.places if c != d]
                if value.saved_by is None:
                    handed = make(most=1.0)
                    held.append((handed, kept))
                    for other in self.places:
                        if other != d:
                            row([(handed, 1.0), (self.sent[n, d, other], -1.0)], 0.0)
            row([(largest, 1.0), *held], 0.0, 1.0)


@dataclass(slots=True)
class _Program:
    """A mixed-integer linear program, solved by HiGHS.

    It minimises ``cost · x`` for 0 <= x <= `most`, integer where `whole`, with ``low <= row · x <= high`` per row.
    """

    cost: list[float] = field(default_factory=list)
    most: list[float] = field(default_factory=list)
    whole: list[bool] = field(default_factory=list)
    rows: list[dict[int, float]] = field(default_factory=list)
    bounds: list[tuple[float, float]] = field(default_factory=list)

    def variable(self, cost: float = 0.0, *, most: float = math.inf, whole: bool = False) -> int:
        """Add a variable and return its index."""
        self.cost.append(cost)
        self.most.append(most)
        self.whole.append(whole)
        return len(self.cost) - 1

    def row(self, terms: Sequence[tuple[int, float]], low: float, high: float = math.inf) -> None:
        """Add a constraint. Coefficients of a repeated variable are summed."""
        row: dict[int, float] = defaultdict(float)
        for at, factor in terms:
            row[at] += factor
        self.rows.append(row)
        self.bounds.append((low, high))

    def solve(self) -> tuple[np.ndarray, float] | None:
        """The best solution found and a lower bound on the cost; None if none was found.

        Raises:
            UserError: scipy is not installed.
        """
        try:
            from scipy import optimize, sparse
        except ImportError as error:
            hint = f"{install_command('exact')}, or take another planner"
            raise UserError("this planner needs scipy", key="plan.name", hint=hint) from error
        entries = [(n, at, factor) for n, row in enumerate(self.rows) for at, factor in row.items()]
        lines, columns, factors = zip(*entries, strict=True)
        matrix = sparse.csr_array((factors, (lines, columns)), shape=(len(self.rows), len(self.cost)))
        low, high = np.array(self.bounds).T
        with _without_standard_output():
            result = optimize.milp(
                self.cost,
                integrality=np.array(self.whole, dtype=int),
                bounds=optimize.Bounds(0.0, np.array(self.most)),  # type: ignore[arg-type]
                constraints=optimize.LinearConstraint(matrix, low, high),
                options={"node_limit": NODES, "mip_rel_gap": GAP},
            )
        return None if result.x is None else (result.x, float(result.mip_dual_bound))


@contextmanager
def _without_standard_output() -> Iterator[None]:
    """HiGHS prints debugging lines from C for some problems, which would corrupt the output of ``--json``."""
    original = os.dup(1)
    try:
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), 1)
        yield
    finally:
        os.dup2(original, 1)
        os.close(original)


def _after(count: int, edges: Sequence[Pair]) -> list[set[int]]:
    """Unit → the units that depend on it, transitively."""
    after: list[set[int]] = [set() for _ in range(count)]
    for a, b in sorted(edges, reverse=True):
        after[a] |= {b} | after[b]
    return after
