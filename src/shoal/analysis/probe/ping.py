"""Latency and clock offset of a pair of hosts, from round trips of tiny messages."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from statistics import median, quantiles
from typing import Any

import torch

from shoal.analysis.probe.figures import Settings
from shoal.analysis.probe.messages import EMPTY, hear, tell
from shoal.core.world import Payload, Peer, World, dense

PING, PONG = "probe-ping", "probe-pong"
LEAST = 8
"""Minimum number of round trips, regardless of the time limit."""
WITHIN = 60.0
_IQR = 1.349  # interquartile range of a standard normal distribution

Clock = Callable[[], float]


def wall_clock() -> float:
    """The `Clock` of a real process."""
    return datetime.now(UTC).timestamp()


async def ping(world: World, to: Peer, number: int, settings: Settings, wall: Clock | None) -> dict[str, Any]:
    """Send round trips to `to`, which runs `pong` with the same number. The first one warms up and does not count."""
    trips: list[tuple[float, float | None]] = []
    began, body = world.now(), _smallest_body(world)
    while len(trips) <= settings.pings:
        if len(trips) > LEAST and world.now() - began > settings.ping_seconds:
            break
        sent_wall, sent = wall() if wall else 0.0, world.now()
        await tell(world, to, PING, number, {"last": False}, body)
        told = await hear(world, to, PONG, number, within=WITHIN)
        trip = world.now() - sent - told["held"]
        there, offset = told["clock"], None
        if wall and there is not None:  # from the stamps of a round trip (RFC 5905, section 8)
            offset = ((there - sent_wall) + (there - wall())) / 2
        trips.append((trip, offset))
    await tell(world, to, PING, number, {"last": True})
    return _summary(trips[1:])


async def pong(world: World, to: Peer, number: int, wall: Clock | None) -> dict[str, Any]:
    """Answer the pings of `to` with the processing time and the wall clock."""
    body = _smallest_body(world)
    while True:
        told = await hear(world, to, PING, number, within=WITHIN)
        if told["last"]:
            return {}
        came, clock = world.now(), wall() if wall else None
        await tell(world, to, PONG, number, {"held": world.now() - came, "clock": clock}, body)


def _smallest_body(world: World) -> Payload:
    """On a GPU one byte, so that it takes the path of an activation: through NCCL, or through host memory."""
    if not world.numeric or world.device.type == "cpu":
        return EMPTY
    return dense(torch.zeros(1, dtype=torch.uint8, device=world.device))


def _summary(trips: Sequence[tuple[float, float | None]]) -> dict[str, Any]:
    """Summarise (round trip, clock offset) pairs, in seconds.

    The offset, remote minus local, comes from the fastest round trip. That has the least queueing, and the error is at
    most half its duration (RFC 5905, section 10).
    """
    seconds = [trip for trip, _ in trips]
    least, offset = min(trips, key=lambda trip: trip[0])
    low, _, high = quantiles(seconds, n=4) if len(seconds) > 1 else (0.0, 0.0, 0.0)
    return {
        "latency_s": median(seconds) / 2,
        "least_latency_s": least / 2,
        "jitter_s": (high - low) / _IQR / math.sqrt(2.0),
        "pings": len(seconds),
        "offset_s": offset,
        "offset_error_s": None if offset is None else least / 2,
    }
