"""Finds this process's rank and the rendezvous store, from an initialised process group or the environment."""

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
from shoal.devices.torch_private import default_store
from shoal.errors import PeerLost, UserError
from shoal.processes.external.gather import coordinator_of, join
from shoal.processes.external.ranks import place
from shoal.worlds import process_addresses as addresses
from shoal.worlds.launch_secret import typed_secret
from shoal.worlds.rendezvous import Coordinator, from_environment, keep_store

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh


_kept = ExitStack()  # keeps a store hosted by this process open until exit
_keeping: set[tuple[str, int]] = set()


def find(
    group: ProcessGroup | DeviceMesh | None = None, deadline: float = 300.0
) -> tuple[Peer, tuple[Peer, ...], Coordinator | None]:
    """This process's peer name, all peer names, and the rendezvous (None for a single process).

    Args:
        group: the processes to train with; None for all. Of a 2-D mesh, the first dimension is used.
        deadline: seconds to wait for the first peer to publish the rendezvous.

    Raises:
        UserError: the environment is invalid, this process is not a member of `group`, or it lacks the secret.
        PeerLost: the first peer did not start.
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
        common = replace(common, secret=typed_secret(os.environ))
        # All processes create their wrappers in the same order, so a group's members join the same rendezvous.
        start = join(common, mine, len(ranks), deadline=deadline, corner=f"dropin/{'-'.join(map(str, ranks))}")
        coordinator = coordinator_of(start, common)
    return f"rank-{rank:0{width}d}", tuple(sorted(peers)), coordinator


def is_rank_zero() -> bool:
    """Whether this is the first of all processes, whichever group it trains with."""
    return _here()[0] == 0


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
                hint='pass the dimension to synchronise along, mesh["replicate"], or a 2-D mesh (islands, inside)',
            )
        group = group.get_group(0)
    return tuple(sorted(distributed.get_process_group_ranks(group)))


def _of_environment() -> Coordinator:
    """The store of torchrun's agent; without one, a process hosts a store until it exits."""
    where, here = from_environment(os.environ), place()
    at = (where.host, where.port)
    if here is not None and here.keeps_store and not where.kept and at not in _keeping:
        _kept.enter_context(keep_store(*at))
        _keeping.add(at)
    return where


def _of_group(peers: Sequence[Peer], mine: int, deadline: float) -> Coordinator:
    """The default process group's store, however it was initialised.

    If that store has no address (``file://``), the first peer hosts a TCP store until it exits and publishes its
    address there. Peers learn their own addresses by connecting to it.
    """
    store: Any = default_store()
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
        raise PeerLost(peers[0], 0, f"did not publish its rendezvous address within {deadline:g} s") from None
    host, port, name = json.loads(store.get(key))
    return Coordinator(host=host, port=port, kept=True, attempt=name)
