"""Start-up: check that all processes have the same model, find their machines, and broadcast the initial weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor, nn

from shoal.core.decisions import decide_at_leader
from shoal.core.world import Peer, Tag, Work, World, dense
from shoal.devices.gpu import is_graphed
from shoal.devices.torch_private import ignored_by_ddp
from shoal.errors import UserError
from shoal.runtime.step.handshake import Hello, agree, engine
from shoal.tensors.storage import held, pieces, to_bytes, write_bytes
from shoal.wrapper.background import Background
from shoal.wrapper.digests import differing


def refuse_graphs(model: nn.Module) -> None:
    """Raise `UserError` if a module has captured CUDA graphs, which would keep using parameters that wrapping moves."""
    for name, module in model.named_modules():
        if is_graphed(module):
            hint = "wrap the model first, and then call make_graphed_callables"
            raise UserError(f"captured graphs are in {name or 'the model'}", hint=hint)


def refuse_own_tensors(background: Background, model: nn.Module) -> None:
    """Raise `UserError` if the model tells DDP to ignore a tensor that is trained or that differs between processes.
    Collective."""
    names = set(ignored_by_ddp(model))
    ignored = {name: t for name, t in [*model.named_parameters(), *model.named_buffers()] if name in names}
    if not ignored or len(background.world.peers) == 1:
        return
    if own := differing(background, ignored) | {name for name, t in ignored.items() if t.requires_grad}:
        problem = f"the model tells DDP to keep {min(own)!r} per process, but the wrapper synchronises every tensor"
        raise UserError(problem, hint="move it into a module that is not wrapped, with an optimizer of its own")


async def compare(world: World, model: nn.Module, about: Sequence[tuple[str, str]]) -> None:
    """Compare `about` and the names, shapes and dtypes of all parameters and buffers with all peers.

    Raises:
        UserError: names the first peer that differs, and the difference.
    """
    described = [(name, _described(name, t)) for name, t in [*model.named_parameters(), *model.named_buffers()]]
    hello = Hello(plan="", corpus="", engine=engine(), checkpoints=(), model=(*described, *about))
    try:
        await agree(world, hello)
    except UserError as error:
        hint = "build the same model, optimizers and wrapper in every process, with the same versions"
        raise UserError(error.problem, hint=hint) from None


async def islands(world: World, machine: str) -> Mapping[Peer, int]:
    """Peer → index of its machine, numbered in peer order.

    Args:
        machine: an identifier shared by all peers on this machine.
    """
    peers = world.members.peers

    def count(said: list[dict[str, str]]) -> dict[str, int]:
        machines = [each["machine"] for each in said]
        order = list(dict.fromkeys(machines))
        return {peer: order.index(name) for peer, name in zip(peers, machines, strict=True)}

    return await decide_at_leader(world, peers, Tag("where"), {"machine": machine}, count)


def spread(background: Background, tensors: Mapping[str, Tensor]) -> None:
    """Give all peers the first peer's values of `tensors`. Those that are already identical everywhere are not sent.

    For sharded parameters, all peers hold the same shard.
    """
    unequal = differing(background, tensors)
    background.call(broadcast(background.world, {name: t for name, t in tensors.items() if name in unequal}))


async def broadcast(world: World, tensors: Mapping[str, Tensor]) -> None:
    """Broadcast the first peer's `tensors`, of any dtype, along a binary tree."""
    mine, last = world.peers.index(world.me), len(world.peers)
    children = [world.peers[k] for k in (2 * mine + 1, 2 * mine + 2) if k < last]
    for number, piece in enumerate(piece for name, tensor in tensors.items() for piece in pieces(tensor, repr(name))):
        if not piece.numel():
            continue
        tag, work = Tag("values", 0, (number,)), Work("values", lane="serve")
        raw = await world.run(partial(to_bytes, piece), work)
        if mine:
            raw = (await world.recv(tag, source=world.peers[(mine - 1) // 2])).one(raw, finite=False)
            await world.run(partial(write_bytes, piece, raw), work)
        for child in children:
            await world.send(child, tag, dense(raw))


def _described(name: str, tensor: Tensor) -> str:
    sizes = [tuple(piece.shape) for piece in pieces(tensor, repr(name))]
    inside = f" of {sizes}" if len(sizes) > 1 else ""
    return f"{tuple(held(tensor).shape)} {tensor.dtype}{inside}{'' if tensor.requires_grad else ' fixed'}"
