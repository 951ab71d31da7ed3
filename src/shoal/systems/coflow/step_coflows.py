"""The DAG of a step's computations and transfers, built from the plan alone, so that all workers get the same.

Each activation, each activation gradient and each of the two phases of a bucket's sum is one coflow. Sizes are those of
the plan's link codecs and of uncompressed buckets. Speeds follow from the plan's prediction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import replace
from graphlib import TopologicalSorter

from shoal.core.graph.opgraph import ITEM_BYTES
from shoal.core.plan import BlockSpec, Plan, Route
from shoal.core.world import Key, Peer
from shoal.runtime.step.step import GRADIENT, VALUE
from shoal.schedule import Action, Stages
from shoal.systems.coflow.graph import Graph, Node
from shoal.utils import registry

REDUCE = "reduce"
ASSUMED_FLOPS = 1e11
ASSUMED_BYTES_PER_S = 2.5e6
"""A device's FLOP/s and bandwidth if the plan has no prediction."""


def step_graph(plan: Plan, micro: int) -> tuple[Graph, list[Key]]:
    """The graph, and the name of each node. Coflows are named ``(VALUE or GRADIENT, route, *tag.part)`` or
    ``(REDUCE, bucket, "up" or "down")``."""
    builder = _Builder(plan, micro)
    for route in plan.whole_routes:
        builder.add_route(route)
    for spec in plan.blocks:
        builder.add_sum(spec)
    names = list(TopologicalSorter(builder.after).static_order())
    index = {name: k for k, name in enumerate(names)}
    nodes = (replace(builder.nodes[name], after=tuple(index[k] for k in builder.after[name])) for name in names)
    return Graph(tuple(nodes)), names


class _Builder:
    def __init__(self, plan: Plan, micro: int) -> None:
        self._plan = plan
        self._micro = micro
        self._loads = {} if plan.prediction is None else plan.prediction.loads
        self.nodes: dict[Key, Node] = {}
        self.after: dict[Key, list[Key]] = {}
        self._last: dict[tuple[Peer, str], Key] = {}
        """(Device, bucket) → the computation that completes its gradient."""

    def add_route(self, route: Route) -> None:
        plan = self._plan
        size = min(self._micro, route.share)
        schedule = registry.strategy("schedule", plan.schedule or "1f1b")
        for device, actions in schedule(Stages.of_route(route), max(1, -(-route.share // self._micro))).items():
            flops = [plan.work(route.segments[a.stage]).cost(a.kind, size)[0] for a in actions]
            load = self._loads.get(device)
            seconds_per_flop = load.compute_s / sum(flops) if load and sum(flops) else 1 / ASSUMED_FLOPS
            before: list[Key] = []
            for action, work in zip(actions, flops, strict=True):
                name = _computation(route, action)
                segment = route.segments[action.stage]
                self._add(name, before, Node(delay_s=work * seconds_per_flop))
                before = [name]
                held = segment.blocks if segment.ops else [spec.name for spec in plan.blocks]
                self._last |= {(device, bucket): name for bucket in held}
        for m in range(-(-route.share // self._micro)):
            self._add_transfers(route, m, size)

    def _add_transfers(self, route: Route, m: int, samples: int) -> None:
        for edge in (edge for edge in route.edges if not edge.per_step):
            source = route.segments[edge.source].device
            readers = {k: route.segments[k].device for k in edge.targets}
            name = (VALUE, route.name, m, edge.value)
            flows = [(source, to, edge.nbytes(samples, self._plan.codec(source, to))) for to in {*readers.values()}]
            self._add(name, [(route.name, "F", edge.source, m)], self._coflow(sorted(flows)))
            for k, reader in readers.items():
                self.after[route.name, "F", k, m].append(name)
                if edge.gradient:
                    back = (GRADIENT, *name[1:], k)
                    nbytes = edge.nbytes(samples, self._plan.codec(reader, source))
                    self._add(back, [(route.name, "B", k, m)], self._coflow([(reader, source, nbytes)]))
                    self.after[route.name, "B", edge.source, m].append(back)

    def add_sum(self, spec: BlockSpec) -> None:
        """A reduce-scatter, which starts during the owners' last backward passes, and an all-gather."""
        owners = spec.owners or self._plan.peers
        passes = [self._last[key] for owner in owners if (key := (owner, spec.name)) in self._last]
        if len(owners) == 1:
            return
        for name in passes:
            partly = Node(delay_s=spec.ready * self.nodes[name].delay_s)
            self._add((*name, spec.name), self.after[name], partly)
        nbytes = sum(piece.numel for piece in spec.slices) * max(4, ITEM_BYTES[spec.dtype])
        seconds = {owner: nbytes * (1 - 1 / len(owners)) / self._rate(owner) for owner in owners}
        phase = Node(loads=tuple(((o, way), s) for o, s in seconds.items() for way in ("up", "down") if s))
        self._add((REDUCE, spec.name, "up"), [(*name, spec.name) for name in passes], phase)
        self._add((REDUCE, spec.name, "down"), [(REDUCE, spec.name, "up")], phase)

    def _add(self, name: Key, after: Iterable[Key], node: Node) -> None:
        self.nodes[name] = node
        self.after[name] = list(after)

    def _coflow(self, flows: Iterable[tuple[Peer, Peer, float]]) -> Node:
        """The node of these (source, target, bytes)."""
        nbytes = Counter[tuple[Peer, Hashable]]()
        for source, target, size in flows:
            if source != target and size:
                nbytes.update({(source, "up"): size, (target, "down"): size})
        return Node(loads=tuple((port, size / self._rate(port[0])) for port, size in nbytes.items()))

    def _rate(self, device: Peer) -> float:
        load = self._loads.get(device)
        return load.sent_bytes / load.send_s if load and load.send_s and load.sent_bytes else ASSUMED_BYTES_PER_S


def _computation(route: Route, action: Action) -> Key:
    """A backward pass for the inputs alone has the same transfers, and so the same name, as a full one."""
    return route.name, "B" if action.kind == "I" else action.kind, action.stage, action.microbatch
