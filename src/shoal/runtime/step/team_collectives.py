"""Finds the messages of a tensor-parallel group that amount to a broadcast or a reduction.

The group's leader broadcasts the input of each region, and the others' partial outputs are reduced to it. In the
backward pass the output's gradient is broadcast, and the input's gradients are reduced. With two members, each of these
is a single transfer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from shoal.core.graph import OpGraph
from shoal.core.plan import Edge, Route
from shoal.core.world import Collective, Payload, Peer


class TeamCollectives:
    """The collectives of a route's tensor-parallel groups, none of whose links may be compressed.

    Args:
        graph: the split graph; None finds none.
    """

    def __init__(self, route: Route, graph: OpGraph | None) -> None:
        self._segments = route.segments
        self._values: dict[tuple[str, Peer], Collective] = {}  # by activation and receiver
        self._gradients: dict[tuple[str, int], Collective] = {}  # by activation and the stage that read it
        if graph is None or not graph.splits:
            return
        edges = {edge.value: edge for edge in route.edges if not edge.per_step}
        for edge in edges.values():
            self._note_input(edge)
        for op in graph.ops:
            if op.target == "sum":
                self._note_outputs(op.name, [edges[part] for part in op.inputs if part in edges])

    def value(self, body: Payload, edge: Edge, m: int, to: Peer) -> Payload:
        """`body`, the activation `edge` of micro-batch `m` for `to`, with its collective if it has one."""
        return _marked(body, self._values.get((edge.value, to)), m)

    def gradient(self, body: Payload, edge: Edge, m: int, reader: int) -> Payload:
        """Like `value`, for the gradient that the stage `reader` returns."""
        return _marked(body, self._gradients.get((edge.value, reader)), m)

    def _note_input(self, edge: Edge) -> None:
        readers = [k for k in edge.targets if self._are_partners(edge.source, k)]
        if peers := self._distinct_devices(readers):
            broadcast, reduction = (Collective(how, (edge.value,), peers) for how in ("broadcast", "reduce"))
            self._values |= {(edge.value, peer): broadcast for peer in peers}
            self._gradients |= {(edge.value, k): reduction for k in readers}

    def _note_outputs(self, join: str, parts: Sequence[Edge]) -> None:
        parts = [edge for edge in parts if len(edge.targets) == 1 and self._are_partners(edge.source, edge.targets[0])]
        if peers := self._distinct_devices([edge.source for edge in parts]):
            broadcast, reduction = (Collective(how, (join,), peers) for how in ("broadcast", "reduce"))
            (reader,) = parts[0].targets
            self._values |= {(edge.value, self._segments[reader].device): reduction for edge in parts}
            if all(edge.gradient for edge in parts):
                self._gradients |= {(edge.value, reader): broadcast for edge in parts}

    def _are_partners(self, one: int, other: int) -> bool:
        """Whether two stages are on different devices of one group."""
        a, b = self._segments[one], self._segments[other]
        return a.team is not None and a.team == b.team and a.device != b.device

    def _distinct_devices(self, stages: Sequence[int]) -> tuple[Peer, ...]:
        """The sorted devices of `stages` if there are several and each has exactly one; otherwise none."""
        devices = tuple(sorted({self._segments[k].device for k in stages}))
        return devices if len(devices) == len(stages) > 1 else ()


def _marked(body: Payload, collective: Collective | None, m: int) -> Payload:
    return body if collective is None else replace(body, collective=replace(collective, key=(m, *collective.key)))
