"""How processes that somebody else has started come together, before any of them knows what the run is."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import timedelta

from torch.distributed import DistError

from shoal.errors import PeerLost
from shoal.runtime.launch.ranks import RankInfo
from shoal.runtime.worlds.process_addresses import ask_again_soon
from shoal.runtime.worlds.rendezvous import Coordinator, from_environment, keep_store
from shoal.runtime.worlds.rounds import Round, join_round
from shoal.transport.engines import PrefixStore, Store, TCPStore

START_SECONDS = 300.0
"""How long the processes of one run wait for one another to be started."""
LEAVE_SECONDS, FIRST_LEAVES_SECONDS = 5.0, 30.0
"""How long the process that keeps the store waits at the end for the others, and they for the first one, which writes
the summary. Some may have died."""
LAST_WORD_SECONDS = 0.3
"""What the first one needs to say its last word, when it has left."""
_PAUSE = 0.02


@contextmanager
def gathered(here: RankInfo, mine: str = "") -> Iterator[tuple[Coordinator, Round]]:
    """Meet all processes of this start. While it is entered, one of them keeps the store if no launcher does.

    Args:
        mine: what the first process is to hear of this one.

    Raises:
        UserError: the environment does not say where to meet, or the store's port is taken.
        PeerLost: some have not come in time.
    """
    where = from_environment()
    keeps = here.keeps_store and not where.kept
    with keep_store(where.host, where.port) if keeps else nullcontext():
        joined = join(where, here.rank, here.size, mine=mine, deadline=START_SECONDS)
        try:
            yield replace(where, kept=True, attempt=joined.token), joined
        finally:
            with suppress(DistError):  # the store has gone
                _leave(joined.store, here, keeps=keeps)


def _leave(store: Store, here: RankInfo, *, keeps: bool) -> None:
    """Leave in an order in which nobody loses anything.

    The first process goes first: when one has failed, torchrun ends all others at once, and the first one's summary
    says what has happened. Who keeps the store goes last.
    """
    if here.leads:
        store.set("first left", "")
    else:
        _wait(lambda: store.check(["first left"]), FIRST_LEAVES_SECONDS)
    store.add("left", 1)
    if keeps:
        _wait(lambda: store.add("left", 0) >= here.size, LEAVE_SECONDS)
    if not here.leads:
        time.sleep(LAST_WORD_SECONDS)


def _wait(until: Callable[[], bool], seconds: float) -> None:
    end = time.monotonic() + seconds
    while not until() and time.monotonic() < end:
        time.sleep(_PAUSE)


def join(where: Coordinator, number: int, size: int, *, mine: str = "", deadline: float, corner: str = "") -> Round:
    """The round of the `size` processes that meet at `where` in this `corner`, of which this one has that `number`.

    Raises:
        PeerLost: the store does not answer, or some have not come within `deadline` seconds.
    """
    ask_again_soon()
    try:
        wait = timedelta(seconds=deadline)
        known = TCPStore(where.host, where.port, is_master=False, wait_for_workers=False, timeout=wait)
        store = PrefixStore(f"shoal-start/{where.attempt}/{corner}", known)
        return join_round(store, number, size, mine=mine, deadline=deadline)
    except DistError as error:
        raise PeerLost("rank 0", 0, f"no store answered at {where} within {deadline:g} s") from error
