"""A newcomer's first visit: it is given what it needs to train with the others, and lays out the run's folder here.

It is a visit of the launcher. The workers that it starts then come back by themselves, as members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path

from shoal.launch.fitting import fitted
from shoal.launch.guest import Brought, Guest, relays_of
from shoal.launch.hosting import names_here
from shoal.launch.luggage import Progress, keep
from shoal.launch.network import Network
from shoal.launch.prepare import Prepared, here, texts, with_threads, write
from shoal.launch.reach import Reach
from shoal.launch.seats import numbered, on_this_machine
from shoal.peering.invitation import Invitation
from shoal.worker import RunFolder


def bring(
    invitation: Invitation,
    *,
    label: str,
    home: Path,
    allowed: Collection[str],
    progress: Progress,
    workers: int | None = None,
) -> Brought:
    """Be a guest, and take over what there is. Arguments and errors as of `Guest` and its `take`."""

    async def go() -> Brought:
        async with Guest(invitation, label) as guest:
            fit = partial(fitted, cluster=here(names_here(guest.charter, label, workers)))
            return await guest.take(home, allowed, progress, fit=fit)

    return asyncio.run(go())


def move_in(brought: Brought, *, label: str, workers: int | None, runs: Path, reach: Reach) -> Prepared:
    """Lay out the run's folder on this machine, for workers that join the others."""
    taken = brought.taken
    names = names_here(brought.charter, label, workers)
    seats, cluster = on_this_machine(len(names)), here(names)
    prepared = Prepared(
        job=with_threads(taken.job, seats),
        cluster=cluster,
        plan=taken.plan,
        folder=RunFolder.fresh(runs, f"{taken.job.name}-open"),
        numbers=tuple(seat.local for seat in numbered(seats, [device.kind for device in cluster.devices])),
    )
    write(prepared.folder, texts(prepared))
    network = Network(prepared.folder.root).make(brought.charter)
    keep(network.root, taken.luggage, taken.held, taken.downloaded_bytes)
    network.know(brought.contacts)
    network.note_invitation(brought.came_with)
    replace(reach, relays=relays_of(brought.contacts)).note(network.reach)
    return prepared
