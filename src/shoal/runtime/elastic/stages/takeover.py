"""The layers that a member of a pool could take over if another fails. It downloads their weights in advance."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby, pairwise

from shoal.core.graph.spans import Span
from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.runtime.elastic.stages.placement import ANY, Placement, parameters_of


def could_take_over(placement: Placement, me: Peer, sizes: Mapping[str, int]) -> list[str]:
    """For a stage, the parameters of each neighbour's nearest layers that fit into its free memory. For a spare, those
    of the members that it could replace.

    A layer is assumed to take its parameters' share of its present holder's memory.

    Args:
        sizes: the elements of each parameter, in the model's order.
    """
    plan = placement.plan
    free_bytes = placement.free_bytes(me)
    if me not in plan.peers:
        replaceable = [peer for peer in plan.peers if plan.planned_bytes(peer) <= free_bytes]
        held = {name for peer in replaceable for name in parameters_of(plan, peer)}
        return [name for name in sizes if name in held or ANY in held]
    names: list[str] = []
    for neighbour, layers in _adjacent_layers(plan, me, sizes):
        elements = sum(sizes.get(name, 0) for name in parameters_of(plan, neighbour))
        free_elements = elements * free_bytes / max(1.0, plan.planned_bytes(neighbour))
        for layer in layers:
            free_elements -= sum(sizes[name] for name in layer)
            if free_elements >= 0:
                names += layer
    return names


def _adjacent_layers(plan: Plan, me: Peer, sizes: Mapping[str, int]) -> Iterator[tuple[Peer, list[list[str]]]]:
    """The holder of each stage next to one of `me`, and the parameters of its layers, the nearest first."""
    for route in plan.routes:
        for earlier, later in pairwise(route.segments):
            if earlier.device == me and later.span is not None:
                yield later.device, _layers(later.span, sizes)
            elif later.device == me and earlier.span is not None:
                yield earlier.device, _layers(earlier.span, sizes)[::-1]


def _layers(span: Span, sizes: Mapping[str, int]) -> list[list[str]]:
    def layer_of(name: str) -> str:
        return next((path for path in span.own if name.startswith(f"{path}.")), name)

    held = {*span.parameters}
    names = [name for name in sizes if name in held]
    names.sort(key=lambda name: name.startswith(tuple(f"{path}." for path in span.before)))  # a tied head comes last
    return [list(layer) for _, layer in groupby(names, layer_of)]
