"""The cost of encrypted connections compared with plain TCP, and the throughput of QUIC behind NAT.

    python benchmarks/connections.py            # on loopback, interleaved: about two minutes
    python benchmarks/connections.py homes      # in a lab of 100 Mbit/s and 20 ms: as root, about a minute

On loopback all are CPU-bound, so the ratios are the worst case.

Results on an EPYC: TLS, which `shoal train` uses, costs each end 1.1 CPU seconds per GB. That is 5.4 times as much as
plain TCP, and a seventh of a core at 1 Gbit/s. QUIC, which elastic runs use, costs each end 3.6, or 18 times as much.
Ordinary NATs connect directly, and a symmetric one through a third member.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import torch
from message_times import NAMES, measure, one_way, round_trip

from shoal import cluster as clusters
from shoal.core.world import Tag, World, dense
from shoal.simulation import lab as labs
from shoal.simulation.lab import Lab

TESTS = str(Path(__file__).parents[1] / "tests")  # the peers that are measured are those of the tests
REPEATS = 3
KINDS = {"plain TCP": "tcp", "TLS": "streams", "QUIC": "iroh"}
FAR = """
[defaults.within_island]
latency = "20 ms"
bandwidth = "100 Mbps"
[[device]]
name = "h"
count = 4
speed = "1 GFLOP/s"
memory = "1 GiB"
"""
ELEMENTS = 10_000_000  # 40 MB


async def processor(world: World, rounds: int = 60) -> tuple[float, float]:
    """CPU seconds of the sender and of the receiver per GB from a to b."""
    other, x = NAMES[world.me == "a"], torch.zeros(1_000_000)
    began = time.process_time()
    for t in range(rounds):
        if world.me == "a":
            await world.send(other, Tag("big", t), dense(x))
        else:
            await world.recv(Tag("big", t), source=other)
    if world.me == "b":
        await world.send("a", Tag("took"), dense(torch.tensor(time.process_time() - began, dtype=torch.float64)))
        return 0.0, 0.0
    theirs = await world.recv(Tag("took"), source="b")
    gigabytes = rounds * 4e-3
    return (time.process_time() - began) / gigabytes, float(theirs.body.tensors[0]) / gigabytes


async def everything(world: World) -> tuple[float, ...]:
    return 1e3 * await round_trip(world), 1e3 * await one_way(world), *await processor(world)


def loopback() -> None:
    """Measure each kind of connection, interleaved."""
    os.environ["SHOAL_INTERFACE"] = "127.0.0.2"  # callers come from 127.0.0.1, as from another machine
    rounds = [[measure(everything, transport=kind) for kind in KINDS.values()] for _ in range(REPEATS)]
    print(f"medians of {REPEATS}: {', '.join(KINDS)}, each with the median of its ratios to the first")
    names = ["round trip of 64 B, ms", "4 MB one way, ms", "sender's CPU s per GB", "receiver's CPU s per GB"]
    for figure, name in enumerate(names):
        cells = []
        for kind in range(len(KINDS)):
            value = statistics.median(results[kind][figure] for results in rounds)
            ratio = statistics.median(results[kind][figure] / results[0][figure] for results in rounds)
            cells.append(f"{value:8.3f} ({ratio:5.2f})")
        print(f"  {name:24} {' '.join(cells)}", flush=True)


class _Peer:
    """`peering.at_home` on a host of the lab."""

    def __init__(self, lab: Lab, host: str, name: str) -> None:
        program = [sys.executable, "-c", f"import sys; sys.path.append({TESTS!r}); {_BE}", name, "a", "b", "c", "d"]
        self._process = subprocess.Popen(
            lab.command(host, program), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        )
        self.address = self.read()

    def read(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def tell(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n")

    def end(self) -> None:
        self._process.communicate()


_BE = "import asyncio; from transport.peering.at_home import main; asyncio.run(main(*sys.argv[1:]))"


def homes() -> None:
    """Host a is public, b and c are behind home routers, and d is behind a NAT that changes ports."""
    settings = labs.Settings(routers=(("h-1", "home"), ("h-2", "home"), ("h-3", "symmetric")))
    with labs.up(clusters.parse(FAR), settings) as lab:
        peers = {name: _Peer(lab, f"h-{n}", name) for n, name in enumerate("abcd")}
        for name in "bcd":
            peers[name].tell(f"seek a {peers['a'].address}")
            peers[name].read()
            peers["a"].read()
        for name, way in (("b", "directly"), ("d", "through a")):
            peers[name].tell("address")
            peers["c"].tell("address")
            peers[name].read()
            began = time.monotonic()
            peers[name].tell(f"seek c {peers['c'].read()}")
            peers[name].read()
            peers["c"].read()
            met = time.monotonic() - began
            time.sleep(2.0)  # for the direct way to be found
            rates = []
            for _ in range(3):
                began = time.monotonic()
                peers[name].tell(f"send c {ELEMENTS}")
                peers["c"].read()
                rates.append(ELEMENTS * 32 / (time.monotonic() - began) / 1e6)
            peers[name].tell("way c")
            print(f"  {way}: met after {met:.1f} s, {statistics.median(rates):.0f} Mbit/s ({peers[name].read()})")
        for peer in peers.values():
            peer.end()


if __name__ == "__main__":
    homes() if "homes" in sys.argv[1:] else loopback()
