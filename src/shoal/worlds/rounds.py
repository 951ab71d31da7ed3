"""Authenticates one start of a set of processes (a round), and distinguishes it from earlier ones on the same store.

Anybody who reaches the store can read and write it. It also keeps its contents when torchrun restarts its processes,
and none of torchrun's variables identifies the round: ``TORCHELASTIC_RESTART_COUNT`` counts the restarts of one agent,
so it differs between machines and does not change with the membership.

Rank 0 therefore draws a token and a secret for the round. Each other rank publishes a nonce, and rank 0 answers with
the round's secret, sealed for that nonce with the `launch_secret`. The rank then reports in the round's sealed store.
Both steps are fresh, so a recording of an earlier round is of no use.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from shoal.errors import PeerLost, ShoalError, UserError
from shoal.utils.terminal import echo
from shoal.worlds import launch_secret
from shoal.worlds.sealed_store import Forged, KeyValues, Seal, SealedStore

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.25
_READ_SECONDS = 2.0
_NONCE = re.compile(r"[0-9a-f]{32}")
_ANSWER = re.compile(r"(file|variable) ([0-9a-f]{16}) ((?:[0-9a-f]{2})+)")
"""Where rank 0 has the launch's secret, the round's token, and the round's sealed secret."""
_TROUBLES = {
    "unshared": "not set for rank 0, and rank {rank} shares no private folder with it",
    "unset": "set for rank 0, but not for rank {rank}",
    "wrong": "wrong secret: that of rank {rank} differs from that of rank 0",
}
"""Why a rank cannot open its answer. It reports only the name, which anybody could have written."""


@dataclass(frozen=True, slots=True)
class Round:
    """One start of a set of processes.

    Args:
        token: shared by the processes of this round, and unique to it.
        secret: known only to them.
        store: readable and writable only by them.
        values: rank → the value that it passed to `join_round`; filled on rank 0 only.
    """

    token: str
    secret: str = field(repr=False)
    store: KeyValues
    values: Mapping[int, str]


def wait_for_key(store: KeyValues, key: str, seconds: float) -> str | None:
    """Wait for the value of `key`; None on a time-out. Unlike torch's own wait, this can be interrupted by Ctrl-C."""
    until = time.monotonic() + seconds
    pause = _FIRST_PAUSE
    while not store.check([key]):
        if time.monotonic() > until:
            return None
        time.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)
    return store.get(key).decode()


def join_round(
    store: KeyValues,
    number: int,
    size: int,
    *,
    value: str = "",
    deadline: float,
    secret: str = "",
    folders: Sequence[Path] = (),
) -> Round:
    """Join as rank `number` of `size`, and wait for all others.

    Args:
        store: with the same prefix in all rounds.
        value: a value to send to rank 0.
        deadline: seconds to wait for the others.
        secret: the one that the user has set, if any.
        folders: where rank 0 otherwise leaves a secret, and the others look for it.

    Raises:
        PeerLost: some ranks did not join; names them.
        UserError: this rank, or one that did not join, lacks the launch's secret.
    """
    if number:
        return _follow(store, number, size, value, deadline, secret, folders)
    token = secrets.token_hex(8)
    typed = nullcontext(launch_secret.stretched(secret, token)) if secret else None
    with typed or launch_secret.shared_secret(token, folders) as key:
        return _Leader(store, token, Seal(key, token), "variable" if secret else "file").lead(size, value, deadline)


def _follow(
    store: KeyValues, number: int, size: int, value: str, deadline: float, secret: str, folders: Sequence[Path]
) -> Round:
    nonce = secrets.token_hex(16)
    source, token, sealed = _ask(store, number, nonce, deadline)
    if source == "file":
        key = launch_secret.find_secret(token, folders)
        trouble = "wrong" if key else "unshared"
    else:
        key = secret and launch_secret.stretched(secret, token)
        trouble = "wrong" if key else "unset"
    try:
        if not key:  # anybody could seal with an empty one
            raise Forged
        round_secret = Seal(key, token).open(f"{number}/{nonce}", bytes.fromhex(sealed)).decode()
    except Forged:
        store.set(f"trouble/{token}/{number}", trouble)
        raise _refusal(trouble, number) from None
    round_store = SealedStore(store, round_secret, "round")
    round_store.set(f"here/{number}", value)
    if missing := json.loads(wait_for_key(round_store, "missing", 2 * deadline) or "[0]"):
        round_store.add("read", 1)
        raise _lost(missing, size, deadline)
    return Round(token, round_secret, round_store, {})


def _ask(store: KeyValues, number: int, nonce: str, deadline: float) -> tuple[str, ...]:
    """The parts of rank 0's answer to `nonce`."""
    until = time.monotonic() + deadline
    pause = _FIRST_PAUSE
    while not store.check([f"answer/{nonce}"]):
        if time.monotonic() > until:
            raise PeerLost("rank 0", 0, f"did not come within {deadline:g} s")
        store.set(f"ask/{number}", nonce)  # again and again, since another process may claim this rank
        time.sleep(pause)
        pause = min(1.5 * pause, _LONGEST_PAUSE)
    answer = _ANSWER.fullmatch(_unsealed(store, f"answer/{nonce}"))
    if answer is None:
        raise UserError("rank 0 gave an answer that this rank cannot read", hint="install one version of Shoal")
    return answer.groups()


class _Leader:
    """Rank 0's part in a round. It outlasts any process that lacks the secret, since the true rank may still come."""

    def __init__(self, store: KeyValues, token: str, seal: Seal, source: str) -> None:
        self._store = store
        self._token = token
        self._seal = seal
        self._source = source
        self._secret = launch_secret.new_secret()
        self._answered = dict[int, str]()
        self._refusals = dict[int, UserError]()

    def lead(self, size: int, value: str, deadline: float) -> Round:
        round_store = SealedStore(self._store, self._secret, "round")
        values = {0: value}
        until = time.monotonic() + deadline
        pause = _FIRST_PAUSE
        while missing := [other for other in range(size) if other not in values]:
            if time.monotonic() > until:
                round_store.set("missing", json.dumps(missing))
                while round_store.add("read", 0) < len(values) - 1 and time.monotonic() < until + _READ_SECONDS:
                    time.sleep(_FIRST_PAUSE)  # the store may end with this process
                raise self._failure(missing, size, deadline)
            time.sleep(pause)
            pause = min(1.5 * pause, _LONGEST_PAUSE)
            for other in missing:
                if other in self._answered and round_store.check([f"here/{other}"]):
                    values[other] = round_store.get(f"here/{other}").decode()
                else:
                    self._serve(other)
        round_store.set("missing", "[]")
        return Round(self._token, self._secret, round_store, values)

    def _serve(self, rank: int) -> None:
        """Answer a new nonce of `rank`, which may be from an earlier round, and show its trouble with an answer."""
        nonce = _unsealed(self._store, f"ask/{rank}")
        if nonce and nonce != self._answered.get(rank):
            self._answered[rank] = nonce
            if _NONCE.fullmatch(nonce):
                sealed = self._seal.close(f"{rank}/{nonce}", self._secret)
                self._store.set(f"answer/{nonce}", f"{self._source} {self._token} {sealed.hex()}")
            else:
                self._refuse(rank, UserError(f"cannot read what rank {rank} asks", hint="install one version of Shoal"))
        if rank in self._answered and (name := _unsealed(self._store, f"trouble/{self._token}/{rank}")) in _TROUBLES:
            self._refuse(rank, _refusal(name, rank))

    def _refuse(self, rank: int, refusal: UserError) -> None:
        if rank not in self._refusals:
            echo(f"shoal: still waiting for rank {rank}: {refusal}", err=True)
        self._refusals[rank] = refusal

    def _failure(self, missing: Sequence[int], size: int, deadline: float) -> ShoalError:
        refusals = [self._refusals[rank] for rank in missing if rank in self._refusals]
        return refusals[0] if refusals else _lost(missing, size, deadline)


def _unsealed(store: KeyValues, key: str) -> str:
    """A value that anybody may have written, one character for each byte; empty if there is none."""
    return store.get(key).decode("latin-1") if store.check([key]) else ""


def _refusal(trouble: str, rank: int) -> UserError:
    return UserError(_TROUBLES[trouble].format(rank=rank), key=launch_secret.VARIABLE, hint=launch_secret.HINT)


def _lost(missing: Sequence[int], size: int, deadline: float) -> PeerLost:
    who = ", ".join(map(str, missing))
    return PeerLost(f"rank {missing[0]}", 0, f"did not come within {deadline:g} s; missing are {who} of {size}")
