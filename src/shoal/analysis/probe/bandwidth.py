"""One-way bandwidth: the sender streams chunks, and the receiver times them, sets their size and stops the stream.

Chunks start small enough for a link of a few kB/s and grow with the rate until one takes a sixtieth of the window. That
gives enough points for a slope at negligible overhead. Several chunks are always in flight, so the sender never idles.

The result is the *payload* rate, which is what training gets. Packet headers put it 3 to 6 % below the wire rate.
"""

from __future__ import annotations

from collections import deque
from dataclasses import asdict
from typing import Any

import torch

from shoal.analysis.probe.figures import Settings
from shoal.analysis.probe.messages import hear, tell
from shoal.analysis.probe.rate import Arrivals, Rate
from shoal.core.world import Payload, Peer, Tag, Task, World, only_bytes

CHUNK, STEER, END = "probe-chunk", "probe-steer", "probe-end"
FIRST_BYTES, LARGEST_BYTES = 4 * 1024, 8 * 1024**2
IN_FLIGHT = 4
CHUNKS_PER_WINDOW, JUDGEMENTS_PER_WINDOW = 60, 20
ROUND_TRIPS_PER_WINDOW, ROUND_TRIPS = 10.0, 25.0
"""Round trips for which a rate must be steady, and the maximum to spend on measuring it."""
RECENT_SECONDS, RECENT_POINTS = 0.05, 100
"""The current rate is taken over the shorter of these spans. Over less, a draining buffer would distort it."""
GRACE = 60.0


async def send_chunks(world: World, to: Peer, number: int, round_trip: float, settings: Settings) -> dict[str, Any]:
    """Send chunks to `to`, which runs `receive_chunks` with the same number, until it says stop."""
    size, stopped = FIRST_BYTES, False
    within = _bound(round_trip, settings) + GRACE
    # Filled once: on a busy machine, torch's threads take longer to fill a chunk than a fast link takes to carry it.
    zeros = torch.zeros(LARGEST_BYTES, dtype=torch.uint8, device=world.device) if world.numeric else None

    async def listen() -> None:
        nonlocal size, stopped
        while not stopped:
            told = await hear(world, to, STEER, number, within=within)
            size, stopped = min(told["size"], LARGEST_BYTES), told["stop"]

    listening = world.spawn(listen(), "probe steering")
    in_flight: deque[Task[None]] = deque()
    chunks = 0
    while not stopped:
        while len(in_flight) < IN_FLIGHT:
            body = only_bytes(size) if zeros is None else Payload((zeros[:size],), size)
            in_flight.append(world.spawn(world.send(to, Tag(CHUNK, number), body), "probe chunk"))
            chunks += 1
        await in_flight.popleft()
    for send in in_flight:
        await send
    await listening
    await tell(world, to, END, number, {"chunks": chunks})
    return {}


async def receive_chunks(
    world: World, source: Peer, number: int, round_trip: float, settings: Settings
) -> dict[str, Any]:
    """Receive chunks until the rate converges or a limit is reached, then drain the link for the next measurement."""
    window = max(settings.window, ROUND_TRIPS_PER_WINDOW * round_trip)
    until = _bound(round_trip, settings)
    arrivals, chunks, asked, judged = Arrivals(), 0, FIRST_BYTES, 0.0
    rate: Rate | None = None
    within = until + GRACE
    while True:
        body = (await world.recv(Tag(CHUNK, number), source=source, within=within)).body
        chunks += 1
        if not arrivals.add(world.now(), body.nbytes):
            continue
        seconds = arrivals.times[-1] - arrivals.times[0]
        spent = seconds > until or arrivals.totals[-1] > settings.nbytes
        if spent or seconds > max(window, judged + window / JUDGEMENTS_PER_WINDOW):
            judged = seconds
            rate = arrivals.rate(window, settings.tolerance)
            if rate is not None and (rate.settled or spent):
                break
        wanted = _wanted(arrivals, window)
        if wanted is not None and body.nbytes == asked and not asked // 2 < wanted < 2 * asked:
            asked = min(wanted, 8 * asked)
            await tell(world, source, STEER, number, {"size": asked, "stop": False})
    await tell(world, source, STEER, number, {"size": asked, "stop": True})
    end = await hear(world, source, END, number, within=within)
    for _ in range(end["chunks"] - chunks):
        arrivals.add(world.now(), (await world.recv(Tag(CHUNK, number), source=source, within=within)).body.nbytes)
    seconds = arrivals.times[-1] - arrivals.times[0]
    bandwidth = {"bandwidth": asdict(rate.figure), "settled": rate.settled}
    return {**bandwidth, "nbytes": arrivals.totals[-1], "seconds": seconds}


def _bound(round_trip: float, settings: Settings) -> float:
    return max(settings.seconds, ROUND_TRIPS * round_trip)


def _wanted(arrivals: Arrivals, window: float) -> int | None:
    """The chunk size for the current rate, a power of two."""
    rate = arrivals.recent(RECENT_SECONDS, RECENT_POINTS)
    if rate is None:
        return None
    share = int(rate * window / CHUNKS_PER_WINDOW)
    return min(max(FIRST_BYTES, 1 << max(0, share.bit_length() - 1)), LARGEST_BYTES)
