"""When the members of a club are present, and how they leave."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from random import Random

from shoal.core.world import Peer

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
ATTENDANCE = 0.8
"""The share of the days on which a member comes."""
ARRIVAL_HOURS = (17.0, 21.0)
"""Of the local day."""
STAY_HOURS = (3.0, 8.0)


class Parting(Enum):
    """How a member leaves. After a sleep, the same process goes on with its next visit."""

    CTRL_C = "Ctrl-C"
    CRASH = "crash"
    SLEEP = "sleep"


PARTINGS = {Parting.CTRL_C: 0.6, Parting.CRASH: 0.15, Parting.SLEEP: 0.25}


@dataclass(frozen=True, slots=True)
class Visit:
    """`peer` is present from `start` to `stop`, in seconds since the run began."""

    peer: Peer
    start: float
    stop: float
    parting: Parting


def evenings(zones: Mapping[Peer, int], days: int, seed: int) -> list[Visit]:
    """The visits of members whose clocks are `zones` hours ahead of UTC. The first is the host, and begins the run.

    A member's visits depend neither on the other members nor on `days`.
    """
    visits = list[Visit]()
    for peer, zone in zones.items():
        random = Random(f"{seed} {peer}")
        for day in range(days):
            comes = random.random() < ATTENDANCE or not visits
            start = day * DAY_S + (random.uniform(*ARRIVAL_HOURS) - zone) * HOUR_S
            stop = start + random.uniform(*STAY_HOURS) * HOUR_S
            (parting,) = random.choices([*PARTINGS], [*PARTINGS.values()])
            if comes:
                visits.append(Visit(peer, start, stop, parting))
    began = visits[0].start
    later = [replace(each, start=each.start - began, stop=each.stop - began) for each in visits if each.start >= began]
    return sorted(later, key=lambda visit: visit.start)


def attended_s(visits: Iterable[Visit], until: float) -> float:
    """The time before `until` in which somebody is present. `visits` are in the order of their starts."""
    seconds = reached = 0.0
    for visit in visits:
        stop = min(visit.stop, until)
        seconds += max(0.0, stop - max(visit.start, reached))
        reached = max(reached, stop)
    return seconds
