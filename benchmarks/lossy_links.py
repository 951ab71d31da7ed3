"""A transfer over a lossy link, with one QUIC connection and with as many as Shoal chooses.

    python benchmarks/lossy_links.py   # in a lab of 50 Mbit/s and 20 ms: as root, about two minutes

The receiver is behind a home router. Each case has a new connection, and counts from its first byte. The round trip is
the transfer's own, so it shows the queue that other traffic would share in a router without fair queueing.

Results for 100 MB, measured once. Without loss they arrive at 46.7 Mbit/s, and the round trip is 40 ms when idle. Runs
differ widely, because a transfer whose loss rate seems to grow uses one connection for a minute.

    loss     one connection   Shoal's choice   its round trip
    0.1 %    14.1 Mbit/s      36.7 Mbit/s      115 ms
    1 %      3.1 Mbit/s       24.0 Mbit/s      49 ms
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from pathlib import Path

import torch

from shoal import cluster as clusters
from shoal.simulation import lab as labs
from shoal.transport.peering import widening

sys.path.append(str(Path(__file__).parents[1] / "tests"))

from transport.peering.ends import begin  # pyright: ignore[reportMissingImports]

CLUSTER = """
defaults.within_island = { latency = "20 ms", bandwidth = "50 Mbps" }
device = [{ name = "h", count = 2, speed = "1 GFLOP/s", memory = "1 GiB" }]
"""
PIECE_BYTES = 250_000
MOST = widening.MOST_CONNECTIONS
CASES = [(0.0, MOST, 50), (0.001, 1, 25), (0.001, MOST, 100), (0.01, 1, 8), (0.01, MOST, 100)]
"""Packet loss, the limit on connections, and megabytes."""


async def send() -> None:
    for _, most, megabytes in CASES:
        widening.MOST_CONNECTIONS = most
        end = await begin("a", "b", listen="0.0.0.0:0")
        print(end.links.address, flush=True)
        await end.told.get()
        began = time.monotonic()
        ways = []
        for _ in range(megabytes * 10**6 // PIECE_BYTES):
            await end.send("b", torch.zeros(PIECE_BYTES, dtype=torch.uint8))
            ways.append(end.links.way("b"))
        await end.frames.get()
        rate = 8 * megabytes / (time.monotonic() - began)
        round_trip_ms = 1000 * statistics.median(way.round_trip_s or 0.0 for way in ways)
        print(f"{rate:.1f} Mbit/s, round trip {round_trip_ms:.0f} ms, shown loss {ways[-1].loss:.2%}", flush=True)
        await end.links.close(1.0)


async def receive() -> None:
    for *_, megabytes in CASES:
        end = await begin("b", "a", listen="0.0.0.0:0")
        end.links.seek("a", await asyncio.to_thread(input))
        for _ in range(megabytes * 10**6 // PIECE_BYTES):
            await end.frames.get()
        await end.send("a")
        await end.links.close(5.0)


def main() -> None:
    with labs.up(clusters.parse(CLUSTER), labs.Settings(routers=(("h-1", "home"),))) as lab:
        program = [sys.executable, __file__]
        sender = subprocess.Popen(lab.command("h-0", [*program, "send"]), stdout=subprocess.PIPE, text=True)
        receiver = subprocess.Popen(lab.command("h-1", [*program, "receive"]), stdin=subprocess.PIPE, text=True)
        assert sender.stdout is not None
        for loss, most, megabytes in CASES:
            lab.change(labs.Change(do="set", from_="h-0", to="h-1", loss=loss))
            print(sender.stdout.readline().strip(), file=receiver.stdin, flush=True)
            result = sender.stdout.readline().strip()
            print(f"{loss:.1%} loss, {megabytes} MB, at most {most} connections: {result}", flush=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(send() if sys.argv[1] == "send" else receive())
    else:
        main()
