"""One member's record of who has exceeded the bounds of streamed deltas, and for how long."""

from __future__ import annotations

from shoal.core.world import Peer

PATIENCE = 4
FEWEST_ROUNDS = 16
"""A fault persists after `PATIENCE` periods, but at least these rounds. Work that was held up is sent in less."""
FORGIVEN = 0.5
"""The rounds beyond the bound that one round within it makes up for."""
SUSPECT_SHARE = 0.75
"""By the time that one member finds a fault persistent, the others have counted at least this share of its rounds."""
DOUBT_SHARE = 0.125
"""A member is doubted after this share of those rounds."""
LOSS = "loss"


class Suspicion:
    """The record of one membership epoch, which may `inherit` that of the epoch before.

    An inherited count alone makes nobody a suspect, because an absent member may have been repaired.

    Args:
        period: the rounds in which every parameter is sent once.
    """

    def __init__(self, period: int) -> None:
        self._period = period
        self._patience = max(FEWEST_ROUNDS, PATIENCE * period)
        self._judged_at: dict[tuple[Peer, str], int] = {}
        self._excesses: dict[tuple[Peer, str], float] = {}
        """Member and kind of message → its rounds beyond the bound, less those that are `FORGIVEN`."""
        self._offenders: set[Peer] = set()
        """The members that have exceeded a bound in this epoch."""

    @property
    def doubted(self) -> tuple[Peer, ...]:
        """The members that have lately exceeded a bound more than once."""
        return self._beyond(DOUBT_SHARE)

    @property
    def suspects(self) -> tuple[Peer, ...]:
        """The members whose faults persist, or nearly do."""
        return tuple(peer for peer in self._beyond(SUSPECT_SHARE) if peer in self._offenders)

    @property
    def faulty(self) -> tuple[Peer, ...]:
        """The members whose faults persist."""
        return tuple(peer for peer in self._beyond(1.0) if peer in self._offenders)

    def count(self, t: int, peer: Peer, kind: str, *, is_excessive: bool) -> None:
        """Record the verdict on a message of round `t`. Owners may take turns, so it stands for the rounds since the
        last one, up to a period."""
        rounds = min(self._period, t - self._judged_at.get((peer, kind), t - 1))
        self._judged_at[peer, kind] = t
        change = rounds if is_excessive else -FORGIVEN * rounds
        self._excesses[peer, kind] = max(0.0, self._excesses.get((peer, kind), 0.0) + change)
        if is_excessive:
            self._offenders.add(peer)

    def count_loss(self, peer: Peer, *, is_wrong: bool) -> None:
        """Record whether `peer` has computed another loss than most, from the same weights and sample. No sound member
        does, so once is enough."""
        self._excesses[peer, LOSS] = self._patience if is_wrong else 0.0
        if is_wrong:
            self._offenders.add(peer)

    def inherit(self, earlier: Suspicion) -> None:
        self._excesses = {key: min(count, self._patience) for key, count in earlier._excesses.items() if count}

    def pardon(self, peer: Peer) -> None:
        self._excesses = {key: count for key, count in self._excesses.items() if key[0] != peer}

    def _beyond(self, share: float) -> tuple[Peer, ...]:
        excesses = self._excesses.copy()  # a computation may be counting in another thread
        return tuple(sorted({peer for (peer, _), count in excesses.items() if count >= share * self._patience}))
