"""Which of the processes this one is, and where they meet: from an initialised process group or the environment."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from torch import distributed

from shoal.core.world import Peer
from shoal.errors import PeerLost, UserError
from shoal.runtime.launch.gather import join
from shoal.runtime.launch.ranks import place
from shoal.runtime.worlds import process_addresses as addresses
from shoal.runtime.worlds.rendezvous import Coordinator, from_environment, keep_store

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh


_kept = ExitStack()  # the store, if this process keeps it, until it ends
_keeping: set[tuple[str, int]] = set()


def find(
    group: ProcessGroup | DeviceMesh | None = None, deadline: float = 300.0
) -> tuple[Peer, tuple[Peer, ...], Coordinator | None]:
    """This process, all of them, and where they meet, if there are others.

    Args:
        group: train with its members only; None: with all processes. Of a mesh of two dimensions the first one counts.
        deadline: seconds to wait for the first peer, if it has to say where the others meet it.

    Raises:
        UserError: the environment cannot be used, or this process is not a member of `group`.
        PeerLost: the first peer did not come.
    """
    rank, size = _here()
    ranks = tuple(range(size)) if group is None else _ranks(group)
    if rank not in ranks:
        raise UserError(f"rank {rank} is not a member of the process group", value=list(ranks))
    width = len(str(size - 1))
    peers = tuple(f"rank-{r:0{width}d}" for r in ranks)
    coordinator = None
    if len(peers) > 1:
        mine = ranks.index(rank)
        common = _of_group(peers, mine, deadline) if _initialised() else _of_environment()
        # Wrappers are made in the same order everywhere: the members of a group are at the same one.
        start = join(common, mine, len(ranks), deadline=deadline, corner=f"dropin/{'-'.join(map(str, ranks))}")
        coordinator = replace(common, kept=True, attempt=start.token)
    return f"rank-{rank:0{width}d}", tuple(sorted(peers)), coordinator


def _initialised() -> bool:
    return distributed.is_available() and distributed.is_initialized()


def _here() -> tuple[int, int]:
    """Rank and number of processes."""
    if _initialised():
        return distributed.get_rank(), distributed.get_world_size()
    here = place()
    return (0, 1) if here is None else (here.rank, here.size)


def _ranks(group: Any) -> tuple[int, ...]:
    if hasattr(group, "get_group"):  # a device mesh
        if group.ndim > 2:
            raise UserError(
                f"a device mesh of {group.ndim} dimensions",
                key="process_group",
                hint='give the dimension along which models are mixed, mesh["replicate"], or it and the one inside',
            )
        group = group.get_group(0)
    return tuple(sorted(distributed.get_process_group_ranks(group)))


def _of_environment() -> Coordinator:
    """The store of torchrun; else one of the processes keeps one until it ends."""
    where, here = from_environment(os.environ), place()
    at = (where.host, where.port)
    if here is not None and here.keeps_store and not where.kept and at not in _keeping:
        _kept.enter_context(keep_store(*at))
        _keeping.add(at)
    return where


def _of_group(peers: Sequence[Peer], mine: int, deadline: float) -> Coordinator:
    """The default process group's store, however it was initialised.

    One without an address (``file://``) tells where the first peer keeps another, until it ends: on their way to that,
    peers learn which address they have themselves.
    """
    store: Any = distributed.distributed_c10d._get_default_store()
    while hasattr(store, "underlying_store"):  # a prefix
        store = store.underlying_store
    if hasattr(store, "port"):
        return Coordinator(host=store.host, port=store.port, kept=True)
    key = f"shoal/{'/'.join(peers)}"
    if mine == 0 and not store.check([key]):
        route = next(filter(None, map(addresses.route, addresses.FAR)), "127.0.0.1")
        where = _kept.enter_context(keep_store(addresses.offered_host(route, os.environ.get(addresses.INTERFACE))))
        store.set(key, json.dumps([where.host, where.port, where.attempt]))
    try:
        store.wait([key], timedelta(seconds=deadline))
    except distributed.DistError:
        raise PeerLost(peers[0], 0, f"did not say within {deadline:g} s where to meet") from None
    host, port, name = json.loads(store.get(key))
    return Coordinator(host=host, port=port, kept=True, attempt=name)
