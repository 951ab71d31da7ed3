"""Divides the whole of a worker's session among its steps and everything else."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.core.world import Peer
from shoal.processes.log_reader import Logs
from shoal.runtime.loop.interludes import INTERLUDE
from shoal.utils.trace import Event

START = "start-up"
STEPS = "steps"


@dataclass(frozen=True, slots=True)
class Account:
    """Activity → the seconds that `peer` spent on it, largest first."""

    peer: Peer
    seconds: Mapping[str, float]

    @property
    def total_s(self) -> float:
        return sum(self.seconds.values())


def account_of(logs: Logs) -> Account | None:
    """Of the first local worker; None if its log has no interludes."""
    peer = logs.peers[0]
    seconds = _seconds(logs.events[peer])
    return Account(peer, seconds) if seconds else None


def _seconds(events: Sequence[Event]) -> dict[str, float]:
    started = next((event.at for event in events if event.kind == "start"), None)
    interludes = [event for event in events if event.kind == INTERLUDE]
    if started is None or not interludes:
        return {}
    seconds = defaultdict[str, float](float)
    for event in interludes:
        if event.at > started:
            seconds[event.fields["activity"]] += event.fields["seconds"]
    ended = max(event.at for event in events if event.kind in ("start", "step", INTERLUDE))
    seconds[STEPS] = ended - started - sum(seconds.values())
    seconds[START] = started - events[0].at
    return dict(sorted(seconds.items(), key=lambda item: -item[1]))
