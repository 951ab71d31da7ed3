"""Links as the members of an elastic run have measured them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

MeasuredLinks = Mapping[str, Mapping[str, tuple[float, float]]]
"""Sender → receiver → (latency in seconds, bytes per second)."""


def all_to_all_byte_s(links: MeasuredLinks, senders: Sequence[str], receivers: Sequence[str]) -> float:
    """Seconds in which each sender sends one byte to each receiver.

    A peer's uplink and downlink are shared by all its transfers, as they are behind a home router.
    """
    uplinks = [sum(1 / links[a][b][1] for b in receivers if a != b) for a in senders]
    downlinks = [sum(1 / links[a][b][1] for a in senders if a != b) for b in receivers]
    return max([*uplinks, *downlinks], default=0.0)
