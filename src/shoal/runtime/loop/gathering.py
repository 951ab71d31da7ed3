"""Gathers a partitioned mean model at the leader, to generate a text sample."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.decisions import collect
from shoal.core.graph.fake_tensors import LARGE_BYTES
from shoal.core.graph.operators.capture import Captured
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state.packing import Packed, pack
from shoal.core.state.transfer import State
from shoal.core.world import Peer, Tag, Work, World
from shoal.errors import BadMessage
from shoal.job import Job
from shoal.runtime.step.state_transfer import Move, no_install, no_source, only_tensor, transfer
from shoal.tensors import slices
from shoal.tensors.storage import is_base_weight

LARGEST = 1 << 30
"""The largest model that is gathered, in bytes of parameters."""


def small(job: Job, plan: Plan, devices: Sequence[Peer], captured: Captured | None) -> bool:
    """Whether the leader can hold the whole model as well as its own part. Pretrained models have a lower limit."""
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
        mean: the local part of the mean model.

    Raises:
        BadMessage: a device sends anything but its part of this model.
    """
    local = _state(mean)
    if not plan.pipelined and world.me != devices[0]:  # the leader has the replicated parameters of an uncut model
        local = {name: local[name] for name in _names(plan, world.me)}
    leader = devices[0]
    tag = Tag("whole", step)
    reports = await collect(world, devices, tag, {"names": sorted(local)})

    def source(move: Move) -> Packed:
        return pack({name: local[name] for name in move.names})

    if reports is None:
        await transfer(world, _moves(leader, world.me, sorted(local)), source, no_install, tag=tag)
        return None
    # In host memory, since the device may be full, and off the event loop, which must keep sending heartbeats.
    work = Work("load", lane="to_device", slow=True)
    whole = await world.run(lambda: loading.load(job).model, work)
    state = _state(whole)
    for name, tensor in local.items():
        place = _place(state, name)
        assert place is not None, f"the local model has {name}"
        place.copy_(tensor)
    moves: list[Move] = []
    for device, report in zip(devices[1:], reports[1:], strict=True):
        names = report.get("names")
        listed = names if isinstance(names, list) else []
        known = [name for name in listed if isinstance(name, str) and _place(state, name) is not None]
        if known != names or len({*known}) != len(known) or not _names(plan, device) <= {*known}:
            raise BadMessage(device, step, "whole: not the names of its part of the model")
        moves += _moves(leader, device, known)

    def install(move: Move, states: Mapping[Peer, State]) -> None:
        (name,) = move.names
        place = _place(state, name)
        assert place is not None
        place.copy_(only_tensor(states, name, like=place))

    await transfer(world, moves, no_source, install, tag=tag)
    return whole


def _moves(leader: Peer, device: Peer, names: Sequence[str]) -> list[Move]:
    return [Move(to=leader, senders={device: 1.0}, names=(name,)) for name in names]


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
    """The non-replicated parameters that `device` trains."""
    return {piece.name for spec in _held(plan, [device]) if spec.owners for piece in spec.slices}


def _held(plan: Plan, devices: Sequence[Peer]) -> list[BlockSpec]:
    """The buckets that any of `devices` holds."""
    return [spec for spec in plan.blocks if spec.owners is None or not {*devices}.isdisjoint(spec.owners)]


def _state(model: nn.Module) -> Mapping[str, Tensor]:
    """Detached parameters and buffers by name. Tied parameters appear once; frozen base weights are omitted."""
    named = [*model.named_parameters(), *model.named_buffers()]
    with torch.no_grad():
        return {name: t.detach() for name, t in named if not is_base_weight(t)}
