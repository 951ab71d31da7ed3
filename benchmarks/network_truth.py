"""Message times over real TCP, compared with each simulated network model.

    python benchmarks/network_truth.py            # three links, a minute; needs what a lab needs, and a quiet machine

Messages of several sizes are sent over connections that have been idle for a second, as between two training steps.
They travel through the lab in packets of 1500 bytes, under the congestion control given by `--congestion` (cubic). A
message's time ends when its last byte arrives.
"""

from __future__ import annotations

import json
import math
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from shoal import cluster as clusters
from shoal.core.network import NETWORKS, Network
from shoal.simulation import lab as labs

PORT = 5000
SEGMENT = 1448  # bytes of payload in a packet of 1500
KB = 1000

CLUSTER = """
[defaults.within_island]
latency = "{latency}"
bandwidth = "{bandwidth}"
[[device]]
name = "h"
count = 3
speed = "1 GFLOP/s"
memory = "1 GiB"
"""
Start = tuple[float, int, int]
"""Second, target, bytes."""


@dataclass(frozen=True)
class Link:
    latency: str
    bandwidth: str
    starts: Sequence[Start]


ONE_BY_ONE = [(0.0, 1, 10 * KB), (1.5, 1, 100 * KB), (3.0, 1, 300 * KB), (4.5, 1, 1000 * KB), (7.0, 1, 10_000 * KB)]
LINKS = {
    "fast and near": Link("0.5 ms", "200 Mbps", ONE_BY_ONE),
    "slow and far": Link("50 ms", "50 Mbps", ONE_BY_ONE),
    "shared": Link(
        "10 ms", "100 Mbps", [(0.0, 1, 10_000 * KB), (0.5, 2, 3000 * KB), (4.0, 2, 300 * KB), (4.0, 1, 300 * KB)]
    ),
}


def receive() -> None:
    """Receive messages until the connection ends, and print their arrival times."""
    with socket.socket() as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT)
        server.bind(("", PORT))
        server.listen()
        print("ready", flush=True)
        connection, _ = server.accept()
        there: dict[int, float] = {}
        with connection, connection.makefile("rb") as stream:
            while head := stream.read(8):
                number, size = struct.unpack("II", head)
                while size:
                    size -= len(stream.read(min(size, 1 << 16)))
                there[number] = time.monotonic()
    print(json.dumps(there))


def send(addresses: Sequence[str], starts: Sequence[Start]) -> None:
    """Send each message at its time; print when each began."""
    connections: list[socket.socket] = []
    for address in addresses:
        connection = socket.socket()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.connect((address, PORT))
        connections.append(connection)
    began, first = {}, time.monotonic() + 1.0

    def one(to: int) -> None:
        for number, (at, target, size) in enumerate(starts):
            if target == to:
                body = struct.pack("II", number, size) + bytes(size)
                time.sleep(max(0.0, first + at - time.monotonic()))
                began[number] = time.monotonic()
                connections[to - 1].sendall(body)
        connections[to - 1].close()

    threads = [threading.Thread(target=one, args=(to,)) for to in range(1, len(addresses) + 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(json.dumps(began))


def measured(cluster: clusters.Cluster, starts: Sequence[Start], congestion: str) -> list[float]:
    """Seconds of each message in the lab."""
    me = [sys.executable, __file__]
    with labs.up(cluster, labs.Settings(congestion=congestion)) as lab:
        receivers: list[subprocess.Popen[str]] = []
        for target in lab.hosts[1:]:
            process = subprocess.Popen(lab.command(target, [*me, "receive"]), stdout=subprocess.PIPE, text=True)
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            receivers.append(process)
        addresses = [lab.addresses[target][0] for target in lab.hosts[1:]]
        argv = [*me, "send", json.dumps(addresses), json.dumps(starts)]
        began = json.loads(subprocess.run(lab.command(lab.hosts[0], argv), check=True, stdout=subprocess.PIPE).stdout)
        there: dict[str, float] = {}
        for process in receivers:
            there |= json.loads(process.communicate(timeout=60)[0])
    return [there[str(n)] - began[str(n)] for n in range(len(starts))]


def simulated(network: Network, starts: Sequence[Start]) -> list[float]:
    """Seconds of each message in a simulated network."""
    ended: dict[int, float] = {}
    for flow, (at, to, size) in enumerate(starts):
        while (end := network.next_completion(at)) <= at:
            ended.update(dict.fromkeys(network.advance(end), end))
        network.advance(at)
        network.start(flow, "h-0", f"h-{to}", size * (1500 / SEGMENT), at)
    while (end := network.next_completion()) < math.inf:
        ended.update(dict.fromkeys(network.advance(end), end))
    return [ended[n] - at + network.latency("h-0", f"h-{to}") for n, (at, to, _) in enumerate(starts)]


def main(arguments: Sequence[str]) -> None:
    """Print the table."""
    if arguments[:1] == ["receive"]:
        receive()
        return
    if arguments[:1] == ["send"]:
        send(json.loads(arguments[1]), json.loads(arguments[2]))
        return
    congestion = arguments[arguments.index("--congestion") + 1] if "--congestion" in arguments else "cubic"
    print(f"| link | message | TCP ({congestion}) | {' | '.join(NETWORKS)} |")
    print("|---|---|---|" + "---|" * len(NETWORKS))
    for name, link in LINKS.items():
        cluster = clusters.parse(CLUSTER.format(latency=link.latency, bandwidth=link.bandwidth), file="truth.toml")
        true = measured(cluster, link.starts, congestion)
        said = [simulated(make(cluster), link.starts) for make in NETWORKS.values()]
        for (at, to, size), seconds, *others in zip(link.starts, true, *said, strict=True):
            figures = " | ".join(f"{other * 1e3:.1f} ms ({other / seconds - 1:+.0%})" for other in others)
            print(f"| {name} | {size // KB} kB to {to} at {at} s | {seconds * 1e3:.1f} ms | {figures} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
