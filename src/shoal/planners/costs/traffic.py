"""Traffic between the stages of a pipeline, per micro-batch and per step."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from shoal.planners._protocol import Coded, Link, Stage
from shoal.planners.costs.chain import Chain, CrossingTensor
from shoal.planners.costs.links import LinkCost, LinkCosts
from shoal.planners.memory.overhead import Overhead
from shoal.schedule._stages import After

Sizes = dict[tuple[int, int], float]
LOSSY_SHARE = 0.99
"""Exact codecs keep more than this share of the bytes, whatever the rounding of sizes."""


@dataclass(frozen=True, slots=True)
class Hop:
    """All tensors that one stage sends to another in one pass, back to back."""

    source: int
    target: int
    nbytes: float
    way: LinkCost
    seconds: float


@dataclass(frozen=True)
class Traffic:
    """The transfers of one pipeline replica.

    Args:
        forward, backward: activations and their gradients, per micro-batch.
        once, back_once: borrowed trainable parameters and their gradients, per step.
        after: stage → (consumer stage, activation transfer time, gradient transfer time). Both times are 0 within a
            device; minus infinity means that no gradient returns.
        inputs: stage → input bytes per micro-batch, from any device.
        borders: stage → input and output bytes per micro-batch that it holds in addition to what autograd saves.
        copies: stage → bytes of borrowed parameters, with their gradients and message buffers.
        local: the model has local losses, so a stage waits only for consumers that return a gradient.
        compressed: a codec makes some activations smaller.
    """

    forward: tuple[Hop, ...]
    backward: tuple[Hop, ...]
    once: tuple[Hop, ...]
    back_once: tuple[Hop, ...]
    after: tuple[tuple[tuple[int, float, float], ...], ...]
    inputs: tuple[float, ...]
    borders: tuple[float, ...]
    copies: tuple[float, ...]
    local: bool = False
    compressed: bool = False

    @cached_property
    def readers(self) -> After:
        """Stage → the later stages that read its outputs."""
        return tuple(tuple(sorted(later for later, *_ in reads)) for reads in self.after)

    @cached_property
    def returning(self) -> After:
        """Stage → the readers whose gradients it waits for."""
        return tuple(
            tuple(sorted(later for later, _, back in reads if not self.local or back >= 0.0)) for reads in self.after
        )

    @cached_property
    def parts(self) -> tuple[tuple[int, ...], ...]:
        """Sets of stages connected by gradients, ordered by their first stage."""
        part = list(range(len(self.after)))
        for at, readers in enumerate(self.returning):
            for reader in readers:
                low, high = sorted((part[at], part[reader]))
                part = [low if each == high else each for each in part]
        return tuple(tuple(at for at, each in enumerate(part) if each == first) for first in sorted({*part}))

    def within(self, part: Sequence[int]) -> Traffic:
        """The traffic among the stages of `part`."""
        place = {at: k for k, at in enumerate(part)}

        def inner(hops: Sequence[Hop]) -> tuple[Hop, ...]:
            both = (hop for hop in hops if hop.source in place and hop.target in place)
            return tuple(replace(hop, source=place[hop.source], target=place[hop.target]) for hop in both)

        return replace(
            self,
            forward=inner(self.forward),
            backward=inner(self.backward),
            once=inner(self.once),
            back_once=inner(self.back_once),
            after=tuple(tuple((place[k], *ways) for k, *ways in self.after[at] if k in place) for at in part),  # type: ignore[misc]
        )


def traffic_of(
    chain: Chain,
    wires: LinkCosts,
    stages: Sequence[Stage],
    micro: int,
    codecs: Callable[[Mapping[Link, float]], Coded] | None,
) -> Traffic:
    """The traffic of `stages`. A tensor is sent to each device once; its gradient returns from each stage."""
    dense = _Sorter(wires, stages, micro, None)
    traffic = dense.sort(chain)
    if codecs is None:
        return traffic
    coded = _Sorter(wires, stages, micro, codecs(dense.coded))
    traffic = coded.sort(chain)
    return replace(traffic, compressed=sum(coded.forward.values()) < LOSSY_SHARE * sum(dense.forward.values()))


class _Sorter:
    def __init__(self, wires: LinkCosts, stages: Sequence[Stage], micro: int, codec: Coded | None) -> None:
        self.wires, self.stages, self.micro, self.codec = wires, stages, micro, codec
        self.forward: Sizes = defaultdict(float)
        self.backward: Sizes = defaultdict(float)
        self.once: Sizes = defaultdict(float)
        self.back_once: Sizes = defaultdict(float)
        self.coded: dict[Link, float] = defaultdict(float)  # uncompressed bytes of compressible tensors
        self.depends: dict[tuple[int, int], bool] = {}  # whether a gradient returns
        self.place: list[int] = []  # the stage of each layer
        self.inputs, self.borders, self.copies = ([0.0] * len(stages) for _ in range(3))

    def sort(self, chain: Chain) -> Traffic:
        place = self.place = [0] * chain.count
        for at, stage in enumerate(self.stages):
            for layer in stage.layers:
                place[layer] = at
        for value in chain.travellers:
            source, readers = place[value.maker], value.readers
            targets = {place[reader] for reader in readers} - {source}
            if targets:
                self._send(value, source, sorted(targets), chain.problem.overhead)
        there = self._hops(self.forward)
        back = self._hops(self.backward)
        return Traffic(
            forward=there,
            backward=back,
            once=self._hops(self.once),
            back_once=self._hops(self.back_once),
            after=self._after(there, back),
            inputs=tuple(self.inputs),
            borders=tuple(self.borders),
            copies=tuple(self.copies),
            local=bool(chain.graph.ends),
        )

    def _send(self, value: CrossingTensor, source: int, targets: Sequence[int], overhead: Overhead) -> None:
        here, nbytes = self.stages[source].device, value.nbytes(self.micro)
        sending, returning = (self.once, self.back_once) if value.per_step else (self.forward, self.backward)
        reached = {here}
        if not value.per_step:
            keepers = () if value.saved_at is None else (self.place[value.saved_at],)
            first = {
                self.stages[at].device: at for at in (*reversed(targets), source, *keepers)
            }  # a device has it once
            for at in set(first.values()).difference(keepers):
                self.borders[at] += nbytes
        for target in targets:
            there = self.stages[target].device
            if not value.per_step:
                self.inputs[target] += nbytes
                self.depends[source, target] = value.gradient or self.depends.get((source, target), False)
            if there not in reached:
                reached.add(there)
                if value.gradient or not value.per_step:  # every reader has its own copy of a frozen parameter
                    sending[source, target] += self._coded(value, here, there, nbytes, back=False)
                if value.per_step:
                    self.copies[target] += nbytes * (overhead.borrowed_copies if value.gradient else 1)
                    self.copies[source] += nbytes * overhead.message_copies * value.gradient
            if value.gradient and there != here:
                returning[target, source] += self._coded(value, there, here, nbytes, back=True)

    def _coded(self, value: CrossingTensor, src: str, dst: str, nbytes: float, *, back: bool) -> float:
        if not value.coded:
            return nbytes
        self.coded[src, dst] += nbytes
        return nbytes if self.codec is None else self.codec((src, dst), nbytes, back)

    def _hops(self, sizes: Sizes) -> tuple[Hop, ...]:
        hops = []
        for (a, b), nbytes in sizes.items():
            way = self.wires.way(self.stages[a].device, self.stages[b].device)
            hops.append(Hop(a, b, nbytes, way, way.seconds(nbytes)))
        return tuple(hops)

    def _after(self, there: Sequence[Hop], back: Sequence[Hop]) -> tuple[tuple[tuple[int, float, float], ...], ...]:
        seconds = {(hop.source, hop.target): hop.seconds for hop in (*there, *back)}
        after: list[list[tuple[int, float, float]]] = [[] for _ in self.stages]
        for (a, b), gradient in self.depends.items():
            returning = seconds.get((b, a), 0.0) if gradient else -math.inf
            after[a].append((b, seconds.get((a, b), 0.0), returning))
        return tuple(tuple(targets) for targets in after)
