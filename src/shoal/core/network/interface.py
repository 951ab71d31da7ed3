"""The interface of all network models, and the number of latencies in a ring all-reduce."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Protocol

from shoal.cluster import Cluster

Watcher = Callable[[int, float], None]
"""Called with a flow's number and its rate in bytes/s whenever the rate is recomputed."""

Most = Callable[[str, str], float]
"""(source device, destination device) → the most bytes/s that their path may carry."""


class Network(Protocol):
    """Transfers on a cluster's links, on the caller's clock; the times passed in must not decrease.

    The caller numbers flows in ascending order. A flow ends when its last byte has left; the caller adds the latency.
    """

    cluster: Cluster

    def __len__(self) -> int:
        """The number of active flows."""
        ...

    def latency(self, src: str, dst: str) -> float:
        """Seconds from the moment the last byte leaves device `src` until it is at device `dst`."""
        ...

    def jitter(self, src: str, dst: str) -> float:
        """Standard deviation of that latency, from message to message."""
        ...

    def bandwidth(self, src: str, dst: str) -> float:
        """Bytes/s of a transfer from `src` to `dst` without competing flows or a `limit`."""
        ...

    def start(self, flow: int, src: str, dst: str, nbytes: float, now: float, watcher: Watcher | None = None) -> None:
        """Flow number `flow` of `nbytes` starts at time `now`."""
        ...

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """Abort these flows; finished ones are ignored."""
        ...

    def limit(self, most: Most | None, now: float) -> None:
        """From `now` on, cap each path at `most` of its endpoints; at 0 its flows stall."""
        ...

    def next_completion(self, until: float = math.inf) -> float:
        """When the next flow will end, or infinity. The caller changes nothing before that moment or `until`, whichever
        comes first; an end beyond `until` may be given as any later time than `until`."""
        ...

    def advance(self, now: float) -> list[int]:
        """Let time pass until `now`; returns the flows that have ended by then, in ascending order."""
        ...


def ring_rounds(n: int) -> int:
    """The sequential messages per peer in a ring of `n`: a reduce-scatter, then an all-gather.

    Two peers swap the whole vector at once, which is as many bytes and the same sum.
    """
    return 1 if n == 2 else 2 * (n - 1)
