"""The CPU time that an all-reduce takes from a worker, for each byte that it sends or receives.

    python benchmarks/transfer_cpu.py            # half a minute; needs what a lab needs

Two processes sum 12 MB in the lab, in a few buckets and in many. The lab's switch is not counted.

Result, measured once at 500 Mbit/s: with TLS, 2.0 ns per byte in 3 buckets and 2.4 ns in 30; over plain TCP, 0.9 and
1.4. `plan.fuse = "auto"` charges CPU workers the plain cost: 1 ns per byte and 0.3 ms per message. The simulator omits
both.
"""

from __future__ import annotations

import subprocess
import sys
from time import process_time

import torch

from shoal import cluster as clusters
from shoal.core.world import Tag, World
from shoal.simulation import lab as labs
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator

CLUSTER = clusters.parse("""
defaults.within_island = { latency = "1 ms", bandwidth = "500 Mbps" }
device = [{ name = "h", count = 2, speed = "1 GFLOP/s", memory = "1 GiB" }]
""")
PORT = 5000
ELEMENTS = 3_000_000
BUCKETS = (3, 30)
ROUNDS = 20
DEADLINE_S = 120.0


async def sums(world: World) -> None:
    gradient = torch.zeros(ELEMENTS)
    await world.collective("sum", gradient, world.peers, Tag("warm"))
    for count in BUCKETS:
        began = process_time()
        for t in range(ROUNDS):
            tasks = [
                world.spawn(world.collective("sum", bucket, world.peers, Tag("sum", t, (count, k))), "sum")
                for k, bucket in enumerate(gradient.chunk(count))
            ]
            for task in tasks:
                await task
        byte_s = (process_time() - began) / (ROUNDS * 2 * gradient.nbytes)
        print(f"{world.me}, {count} buckets: {1e9 * byte_s:.2f} ns per byte", flush=True)


def main() -> None:
    if len(sys.argv) > 1:
        me, address = sys.argv[1:]
        coordinator = Coordinator(host=address, port=PORT, secret="only this lab can reach the store")
        run_process(sums, me=me, peers=CLUSTER.peers, coordinator=coordinator, threads=1)
        return
    with labs.up(CLUSTER, labs.Settings()) as lab:
        address = lab.addresses[lab.hosts[0]][0]
        workers = [subprocess.Popen(lab.command(host, [sys.executable, __file__, host, address])) for host in lab.hosts]
        if any(worker.wait(DEADLINE_S) for worker in workers):
            sys.exit("a worker has failed")


if __name__ == "__main__":
    main()
