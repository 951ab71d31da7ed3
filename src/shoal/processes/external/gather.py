"""The rendezvous of externally launched processes, before the run is prepared."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from torch.distributed import DistError

from shoal.errors import PeerLost
from shoal.processes.external.ranks import RankInfo
from shoal.transport.engines import PrefixStore, TCPStore
from shoal.worlds.launch_secret import usual_folders
from shoal.worlds.process_addresses import ask_again_soon
from shoal.worlds.rendezvous import Coordinator, from_environment, keep_store
from shoal.worlds.rounds import Round, join_round
from shoal.worlds.sealed_store import KeyValues

START_SECONDS = 300.0
"""How long the processes of one run wait for one another to be started."""
LEAVE_SECONDS = 5.0
"""How long, on exit, the store's host waits for the other ranks. Some may have died."""
FIRST_LEAVES_SECONDS = 30.0
"""How long, on exit, the other ranks wait for rank 0, which writes the summary."""
LAST_OUTPUT_SECONDS = 0.3
"""Time for rank 0 to print its last message after leaving."""
_PAUSE = 0.02


@contextmanager
def gathered(here: RankInfo, message: str = "", *, shared: Sequence[Path] = ()) -> Iterator[tuple[Coordinator, Round]]:
    """Meet all processes of this launch. While entered, one of them hosts the store if the launcher does not.

    Args:
        message: this process's message to rank 0.
        shared: as for `join`.

    Raises:
        UserError: the environment names no rendezvous address, the store's port is in use, or a process lacks the
            launch's secret.
        PeerLost: a process did not arrive in time.
    """
    where = from_environment()
    keeps = here.keeps_store and not where.kept
    with keep_store(where.host, where.port) if keeps else nullcontext():
        joined = join(where, here.rank, here.size, message=message, deadline=START_SECONDS, shared=shared)
        try:
            yield coordinator_of(joined, where), joined
        finally:
            with suppress(DistError):  # the store has gone
                _leave(joined.store, here, keeps=keeps)


def _leave(store: KeyValues, here: RankInfo, *, keeps: bool) -> None:
    """Leave in an order that loses no output.

    Rank 0 goes first: torchrun kills all processes as soon as one fails, and rank 0's summary explains the failure.
    The store's host goes last.
    """
    if here.leads:
        store.set("first left", "")
    else:
        _wait(lambda: store.check(["first left"]), FIRST_LEAVES_SECONDS)
    store.add("left", 1)
    if keeps:
        _wait(lambda: store.add("left", 0) >= here.size, LEAVE_SECONDS)
    if not here.leads:
        time.sleep(LAST_OUTPUT_SECONDS)


def _wait(until: Callable[[], bool], seconds: float) -> None:
    end = time.monotonic() + seconds
    while not until() and time.monotonic() < end:
        time.sleep(_PAUSE)


def join(
    where: Coordinator,
    number: int,
    size: int,
    *,
    message: str = "",
    deadline: float,
    corner: str = "",
    shared: Sequence[Path] = (),
) -> Round:
    """Join, as rank `number`, the rendezvous of `size` processes at `where` under the key prefix `corner`.

    Args:
        shared: further folders that the processes may share, in which they can agree on a secret.

    Raises:
        UserError: a process lacks the launch's secret.
        PeerLost: the store does not answer, or a process did not arrive within `deadline` seconds.
    """
    ask_again_soon()
    try:
        wait = timedelta(seconds=deadline)
        known = TCPStore(where.host, where.port, is_master=False, wait_for_workers=False, timeout=wait)
        store = PrefixStore(f"shoal-start/{where.attempt}/{corner}", known)
        folders = usual_folders(*shared)
        return join_round(store, number, size, value=message, deadline=deadline, secret=where.secret, folders=folders)
    except DistError as error:
        hint = "check MASTER_ADDR, and open that port in the first machine's firewall"
        why = f"no store answered rank {number} at {where} within {deadline:g} s; {hint}"
        raise PeerLost("rank 0", 0, why) from error


def coordinator_of(joined: Round, where: Coordinator) -> Coordinator:
    """The rendezvous of the processes that have `joined` at `where`."""
    return replace(where, kept=True, attempt=joined.token, secret=joined.secret)
