"""HyGra and Wormhole: is the adaptive network as good as packets, and how much sooner is it done?

    nice python benchmarks/claims/hygra.py                # all rows: about four minutes on one core
    nice python benchmarks/claims/hygra.py gossip hybrid  # some

Three steps of whole jobs in timing mode: a GPT of 12 layers and width 768 on four machines, two in each of two islands.
Seconds of the job are virtual; those that rehearsing it takes are this machine's processor time.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.network import NETWORKS
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

CLUSTER = """
[defaults.within_island]
latency = "{near}"
bandwidth = "{fast}"
[defaults.between_islands]
latency = "{far}"
bandwidth = "{slow}"
[[island]]
name = "north"
[[island]]
name = "south"
""" + "".join(
    f"""
[[device]]
name = "{island}"
island = "{island}"
count = 2
speed = "20 TFLOP/s"
memory = "{{memory}}"
memory_bandwidth = "500 GB/s"
"""
    for island in ("north", "south")
)
LINKS = {
    "one site": {"near": "0.1 ms", "fast": "10 Gbps", "far": "0.5 ms", "slow": "1 Gbps"},
    "two homes": {"near": "0.5 ms", "fast": "1 Gbps", "far": "15 ms", "slow": "100 Mbps"},
    "all far": {"near": "20 ms", "fast": "100 Mbps", "far": "50 ms", "slow": "100 Mbps"},
}
JOB = """
name = "job"
[model]
args = { layers = 12, width = 768, heads = 12 }
[data]
sequence = 1024
[batch]
size = 32
micro = 2
[schedule]
warmup = 1
[run]
steps = 3
eval_every = 0
checkpoint_every = 0
sample = 0
wait_deadline = "10 h"
"""
KINDS = {
    "all-reduce": ('mixing={name="all-reduce"}', "24 GiB"),
    "gossip": ('mixing={name="gossip", topology="ring"}', "24 GiB"),
    "1F1B": ('plan={name="even", schedule="1f1b"}', "24 GiB"),
    "hybrid": ('plan={name="op-fence"}', "2.5 GiB"),  # too little for one device, enough for two
}


def main() -> None:
    """Print the table; kinds of jobs as arguments choose rows."""
    print("| job | links | fluid | packets | adaptive | off | packets take | adaptive takes | sooner |")
    print("|---|---|---|---|---|---|---|---|---|")
    for kind in sys.argv[1:] or KINDS:
        line, memory = KINDS[kind]
        for name, links in LINKS.items():
            cluster = clusters.parse(CLUSTER.format(memory=memory, **links), file="cluster.toml")
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder) / "job.toml"
                path.write_text(JOB)
                job = {network: jobs.load(path, [line, f'simulate.network="{network}"']) for network in NETWORKS}
            plan = planning.plan(job["fluid"], cluster)
            lasts, costs = {}, {}
            for network in NETWORKS:
                began = time.process_time()
                lasts[network] = rehearse(job[network], cluster, plan, timing=True).or_raise().seconds
                costs[network] = time.process_time() - began
            seconds = " | ".join(f"{lasts[network]:.2f} s" for network in lasts)
            off = f"{lasts['adaptive'] / lasts['packets'] - 1.0:+.1%}"
            sooner = f"{costs['packets'] / costs['adaptive']:.0f} x"
            taken = f"{costs['packets']:.1f} s | {costs['adaptive']:.2f} s"
            print(f"| {kind} | {name} | {seconds} | {off} | {taken} | {sooner} |", flush=True)


if __name__ == "__main__":
    main()
