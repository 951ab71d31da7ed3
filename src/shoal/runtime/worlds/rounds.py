"""Distinguishes one start of a set of processes (a round) from earlier ones on the same store.

torchrun restarts its processes when one fails, while the store keeps its contents. None of its variables identifies the
round: ``TORCHELASTIC_RESTART_COUNT`` counts the restarts of one agent, so it differs between machines and does not
change with the membership. Rank 0 therefore draws a token, and sends it to each process under that process's nonce.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.errors import PeerLost
from shoal.transport.engines import PrefixStore, Store

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.25
_READ_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Round:
    """One start of a set of processes.

    Args:
        token: shared by the processes of this round, and unique to it.
        store: prefixed for this round.
        values: rank → the value that it passed to `join_round`; filled on rank 0 only.
    """

    token: str
    store: Store
    values: Mapping[int, str]


def wait_for_key(store: Store, key: str, seconds: float) -> str | None:
    """Wait for the value of `key`; None on a time-out. Unlike torch's own wait, this can be interrupted by Ctrl-C."""
    until = time.monotonic() + seconds
    pause = _FIRST_PAUSE
    while not store.check([key]):
        if time.monotonic() > until:
            return None
        time.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)
    return store.get(key).decode()


def join_round(store: Store, number: int, size: int, *, value: str = "", deadline: float) -> Round:
    """Join as rank `number` of `size`, and wait for all others.

    Args:
        store: with the same prefix in all rounds.
        value: a value to send to rank 0.
        deadline: seconds to wait for the others.

    Raises:
        PeerLost: some ranks did not join; names them.
    """
    if number:
        nonce = secrets.token_hex(8)
        store.set(f"ask/{number}", nonce)
        token = wait_for_key(store, f"answer/{nonce}", deadline)
        if token is None:
            raise PeerLost("rank 0", 0, f"did not come within {deadline:g} s")
        round_store = PrefixStore(token, store)
        round_store.set(f"here/{number}", value)
        if missing := json.loads(wait_for_key(round_store, "missing", 2 * deadline) or "[0]"):
            round_store.add("read", 1)
            raise _lost(missing, size, deadline)
        return Round(token, round_store, {})
    token = secrets.token_hex(8)
    round_store = PrefixStore(token, store)
    values = {0: value}
    answered = dict[int, bytes]()
    until = time.monotonic() + deadline
    pause = _FIRST_PAUSE
    while missing := [other for other in range(size) if other not in values]:
        for other in missing:
            if other in answered and round_store.check([f"here/{other}"]):
                values[other] = round_store.get(f"here/{other}").decode()
            elif store.check([f"ask/{other}"]) and (nonce := store.get(f"ask/{other}")) != answered.get(other):
                store.set(f"answer/{nonce.decode()}", token)  # the nonce may be from an earlier round
                answered[other] = nonce
        if time.monotonic() > until:
            round_store.set("missing", json.dumps(missing))
            while round_store.add("read", 0) < len(values) - 1 and time.monotonic() < until + _READ_SECONDS:
                time.sleep(_FIRST_PAUSE)  # the store may end with this process
            raise _lost(missing, size, deadline)
        time.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)
    round_store.set("missing", "[]")
    return Round(token, round_store, values)


def _lost(missing: Sequence[int], size: int, deadline: float) -> PeerLost:
    who = ", ".join(map(str, missing))
    return PeerLost(f"rank {missing[0]}", 0, f"did not come within {deadline:g} s; missing are {who} of {size}")
