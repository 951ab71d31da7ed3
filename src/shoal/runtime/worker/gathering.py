"""The mean model put together at the leader where others hold parts of it, for it to write a text with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.decisions import collect
from shoal.core.graph.capture import Captured
from shoal.core.graph.fake_tensors import LARGE_BYTES
from shoal.core.plan import BlockSpec, Plan
from shoal.core.world import Peer, Tag, Work, World, dense
from shoal.errors import BadMessage
from shoal.job import Job
from shoal.utils import slices
from shoal.utils.tensors import is_given

LARGEST = 1 << 30
"""Bytes of parameters up to which a model is put together."""


def parts_of(plan: Plan, leader: Peer) -> tuple[Peer, ...]:
    """Who holds parts of the model that the leader writes with, itself included."""
    return plan.peers if plan.experts else plan.route_of(leader).devices


def small(job: Job, plan: Plan, devices: Sequence[Peer], captured: Captured | None) -> bool:
    """May the leader hold the whole model beside its own part? A pretrained one only if that takes next to nothing."""
    if captured is not None:
        limit = LARGEST if job.model.pretrained is None else LARGE_BYTES
        return sum(op.parameter_bytes for op in captured.graph.ops) <= limit
    pieces = [piece for spec in _held(plan, devices) for piece in spec.slices]
    return sum(piece.numel * getattr(torch, piece.dtype).itemsize for piece in pieces) <= LARGEST


async def gather(
    world: World, job: Job, plan: Plan, devices: Sequence[Peer], mean: nn.Module, step: int
) -> nn.Module | None:
    """Called by all `devices`; returns the whole model at the first of them.

    Args:
        mean: my part of the mean model.

    Raises:
        BadMessage: a device sends something else than its part of this model.
    """
    mine = _state(mean)
    if plan.experts and world.me != devices[0]:  # it has all else
        mine = {name: mine[name] for name in _names(plan, world.me)}
    told = await collect(world, devices, Tag("whole", step), {"names": sorted(mine)})
    if told is None:
        for name in sorted(mine):
            await world.send(devices[0], Tag("whole", step, (name,)), dense(mine[name].contiguous()))
        return None
    # In the host's memory: the device may have none to spare. And beside the loop, which others wait to hear of.
    work = Work("load", lane="to_device", slow=True)
    whole = await world.run(lambda: loading.load(job).model, work)
    state = _state(whole)
    for name, tensor in mine.items():
        place = _place(state, name)
        assert place is not None, f"my own model has {name}"
        place.copy_(tensor)
    for device, said in zip(devices[1:], told[1:], strict=True):
        names = said.get("names")
        places = {n: _place(state, n) for n in names if isinstance(n, str)} if isinstance(names, list) else {}
        known = {name: place for name, place in places.items() if place is not None}
        if not isinstance(names, list) or len(known) != len(names) or not _names(plan, device) <= known.keys():
            raise BadMessage(device, step, "whole: not the names of its part of the model")
        for name, place in known.items():
            message = await world.recv(Tag("whole", step, (name,)), source=device)
            place.copy_(message.one(place))
    return whole


def _place(state: Mapping[str, Tensor], name: str) -> Tensor | None:
    """Where the parameter, buffer or slice of this name lies in a whole model."""
    piece = slices.parse(name)
    if piece is None:
        return state.get(name)
    whole = state.get(piece.whole)
    if whole is None or piece.dim >= whole.ndim or not piece.start < piece.stop <= whole.shape[piece.dim]:
        return None
    return whole.narrow(piece.dim, piece.start, piece.stop - piece.start)


def _names(plan: Plan, device: Peer) -> set[str]:
    """The parameters that `device` trains and not everybody."""
    return {piece.name for spec in _held(plan, [device]) if spec.owners for piece in spec.slices}


def _held(plan: Plan, devices: Sequence[Peer]) -> list[BlockSpec]:
    """The blocks that any of them holds."""
    return [spec for spec in plan.blocks if spec.owners is None or not {*devices}.isdisjoint(spec.owners)]


def _state(model: nn.Module) -> Mapping[str, Tensor]:
    """Parameters and buffers by name, without history. A tied parameter has one name, and given ones, which are in
    everybody's files, are left out."""
    named = [*model.named_parameters(), *model.named_buffers()]
    with torch.no_grad():
        return {name: t.detach() for name, t in named if not is_given(t)}
