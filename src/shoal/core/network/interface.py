"""What every model of a network can do, whatever it takes transfers for."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Protocol

from shoal.cluster import Cluster

Watcher = Callable[[int, float], None]
"""Told a flow's number and its rate in bytes/s whenever the rate was computed anew."""

Most = Callable[[str, str], float]
"""What the way from one device to another carries at most, in bytes/s."""


class Network(Protocol):
    """Transfers on a cluster's links, on the caller's clock: times handed in must not go back.

    Flows are numbered by the caller; larger means later. A flow ends when its last byte has left; the latency comes on
    top, once, and is the caller's to add.
    """

    cluster: Cluster

    def __len__(self) -> int:
        """Transfers under way."""
        ...

    def latency(self, src: str, dst: str) -> float:
        """Seconds from the moment the last byte leaves device `src` until it is at device `dst`."""
        ...

    def jitter(self, src: str, dst: str) -> float:
        """Standard deviation of that latency, from message to message."""
        ...

    def bandwidth(self, src: str, dst: str) -> float:
        """Bytes/s of a transfer from `src` to `dst` that shares with nobody, and that no `limit` holds up."""
        ...

    def start(self, flow: int, src: str, dst: str, nbytes: float, now: float, watcher: Watcher | None = None) -> None:
        """Flow number `flow` of `nbytes` starts at time `now`."""
        ...

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """These flows are broken off; ones that have ended are ignored."""
        ...

    def limit(self, most: Most | None, now: float) -> None:
        """From `now` on no way carries more than `most` says for its ends; where that is 0, its flows wait."""
        ...

    def next_completion(self, until: float = math.inf) -> float:
        """When the next flow will end, or infinity. The caller changes nothing before that moment or `until`, whichever
        comes first; an end beyond `until` may be given as any later time than `until`."""
        ...

    def advance(self, now: float) -> list[int]:
        """Let time pass until `now`; returns the flows that have ended by then, in ascending order."""
        ...
