"""Shoal's runtime model against the step times in figure 6 of From Promise to Practice.

    python benchmarks/claims/run.py promise-runtime-model

The paper times a Transformer (base) with 25,000 tokens per step on three clusters, each at three sizes.

* From the authors' code (WangZesen/Decentralized-Training-Exp and Decent-DP): the model's size, buckets of 25 MiB,
  float32 in every message, and a tied embedding, whose gradient is therefore the last.
* Assumed: the latencies, nominal rates of all links and memories, and buckets that are ready at equal intervals.
* Fitted: the compute time, which the model needs as an input and the figure lacks. For each cluster and size it is the
  step of the alternating exponential ring, as if that hid all of its traffic. Those nine timings are not predicted.

The mean error is 10 % for all-reduce, and 19 % at worst. For gossip it is 44 %. There are two causes, and a doubt:

* The worst timings are impossible on the stated network. The authors' code sends 253 MB. On 32 A40s, each host sends
  four copies in three of every five steps. At 25 Gbit/s that takes 194 ms per step, but the paper reports 110.8 ms.
  Twice the bandwidth removes most of gossip's error, but makes all-reduce on Ethernet far too fast. A second port or
  16-bit messages could explain that, but there is evidence of neither.
* Shoal sends later. It checks that a step's whole gradient is finite before any update, whereas the authors' code
  updates and sends each bucket during the backward pass.
* The model contradicts the fit's assumption: on 16 A40s it predicts 1.39 times the paper's step for that ring.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache

from rows import Row, job_of

from shoal import cluster as clusters
from shoal.analysis.predict.step import step_time
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Costs, ParamSlice, Plan, Route, Segment, split
from shoal.planners import planning

BATCH = 1024
"""Sentences of about 25 tokens."""
BUCKETS = (*[44_140_544 // 7] * 7, 37_120 * 512)
"""Parameters of `torch.nn.Transformer` and of the embedding, in the order of their gradients."""
MODEL_BITS = 32 * sum(BUCKETS)
FLOPS = 1e12
"""Of every GPU. Its real speed is in the fitted compute time."""
TESTBEDS = (
    # GPU, GPUs per host, network in Gbit/s, its latency, the bus of a host, a GPU's memory
    ("T4", 8, 100, "5 us", "128 GB/s", "320 GB/s"),
    ("A100", 4, 100, "5 us", "1200 GB/s", "1555 GB/s"),
    ("A40", 4, 25, "25 us", "128 GB/s", "696 GB/s"),
)
STEPS_MS = {
    # GPUs: all-reduce, one-peer exponential graph, alternating exponential ring
    "T4": {16: (372.5, 314.8, 312.3), 32: (225.5, 178.8, 178.8), 64: (167.3, 123.1, 122.2)},
    "A100": {8: (73.0, 63.4, 61.7), 16: (54.8, 46.8, 45.8), 32: (51.5, 44.7, 43.7)},
    "A40": {8: (166.1, 122.8, 122.0), 16: (195.5, 97.4, 78.9), 32: (188.5, 110.8, 67.9)},
}


@dataclass(frozen=True)
class Setup:
    """One of `TESTBEDS` at one size, with the paper's step times."""

    card: str
    per_host: int
    network_gbps: float
    latency: str
    bus: str
    memory: str
    gpus: int
    all_reduce_ms: float
    one_peer_ms: float
    alternating_ms: float

    @property
    def hosts(self) -> int:
        return self.gpus // self.per_host

    @property
    def least_one_peer_ms(self) -> float:
        """The time that the bytes of the one-peer exponential graph need on a host's uplink, whatever overlaps.

        In log2(hosts) of every log2(GPUs) steps, each GPU sends the whole model to another host.
        """
        models = self.per_host * math.log2(self.hosts) / math.log2(self.gpus)
        return models * MODEL_BITS / (self.network_gbps * 1e6)

    @property
    def proportional_ms(self) -> float:
        """The compute time if it shrank with a GPU's share, from that of the smallest size."""
        fewest = min(STEPS_MS[self.card])
        return STEPS_MS[self.card][fewest][-1] * fewest / self.gpus


SETUPS = tuple(Setup(*bed, gpus, *steps) for bed in TESTBEDS for gpus, steps in STEPS_MS[bed[0]].items())


def cluster_of(setup: Setup) -> Cluster:
    network = f"{setup.network_gbps} Gbps"
    links = f"""
        defaults.within_host = {{ latency = "5 us", bandwidth = "{setup.bus}" }}
        defaults.between_islands = {{ latency = "{setup.latency}", bandwidth = "{network}" }}
    """
    hosts = (
        f"""
        [[island]]
        name = "site-{number}"
        [[host]]
        name = "host-{number}"
        island = "site-{number}"
        up = "{network}"
        down = "{network}"
        [[device]]
        name = "gpu{number}"
        host = "host-{number}"
        count = {setup.per_host}
        kind = "cuda"
        speed = "{FLOPS / 1e12} TFLOP/s"
        memory = "16 GiB"
        memory_bandwidth = "{setup.memory}"
        """
        for number in range(setup.hosts)
    )
    return clusters.parse(links + "".join(hosts))


def plan_of(cluster: Cluster, pass_s: float) -> Plan:
    """`pass_s` is the duration of each GPU's forward and backward pass."""
    blocks = tuple(
        BlockSpec(
            name=f"block-{number}",
            slices=(ParamSlice(name=f"p{number}", shape=(size,), dtype="float32"),),
            decay=False,
            ready=1 / 3 + 2 / 3 * number / len(BUCKETS),
        )
        for number, size in enumerate(BUCKETS, 1)
    )
    sample_flops = pass_s * FLOPS * len(cluster.peers) / BATCH
    return Plan(
        routes=tuple(
            Route(name=peer, segments=(Segment(name="all", device=peer),), share=share)
            for peer, share in split(BATCH, cluster.peers).items()
        ),
        blocks=blocks,
        sync=(),
        island={peer: cluster.island_of(peer) for peer in cluster.peers},
        costs=Costs(forward_flops=sample_flops / 3, backward_flops=sample_flops * 2 / 3),
        model_digest="",
    )


@cache
def predicted_ms(row: Row, setup: Setup, compute_ms: float) -> float:
    """The step of `row`'s algorithm, as `shoal plan` predicts it. `compute_ms` includes the optimizer's update."""
    job = job_of(row.having(f"batch={{size={BATCH}, micro={BATCH}}}"))
    cluster = cluster_of(setup)
    update_bytes = sum(BUCKETS) * plan_of(cluster, 0.0).costs.update_bytes_per_element
    update_s = update_bytes / cluster.device(cluster.peers[0]).memory_bandwidth_bytes_per_s
    plan = planning.under(job, cluster, plan_of(cluster, compute_ms / 1e3 - update_s))
    return 1e3 * step_time(job, cluster, plan, "rehearsal").step_s
