"""Coflow scheduling: FIFO, smallest bottleneck first, critical path and the learned policy. All times are simulated.

    python benchmarks/claims/coflow.py           # about 15 s of CPU
    python benchmarks/claims/coflow.py --learn   # trains the policy and writes its weights; about 40 s of CPU

First on random DAGs that the policy has not seen, of the size that it was trained on and four times larger: the time
until the whole DAG is done, relative to FIFO. Then the recipe in the simulator, on a small GPT whose workers have slow
uplinks: the step time relative to sending everything at once.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from pathlib import Path
from random import Random

import torch
from rows import Row, job_of
from safetensors.torch import save_file

from shoal import cluster as clusters
from shoal.core.coflows import POLICIES, Graph, Node, timeline
from shoal.core.coflows.learned import WEIGHTS, Policy
from shoal.job import recipes
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

UPDATES, ORDERS, COFLOWS = 1200, 12, 16
TEST_SEEDS = 10**6
"""Training uses lower seeds."""
CLUSTER = """
defaults.within_island = { latency = "5 ms", bandwidth = "1 Gbps" }
host = [HOSTS]
device = [DEVICES]
"""
PLANS = {
    "4 replicas": ('plan.name="data-parallel"',),
    "2 replicas of 2 stages": ('plan.name="megatron"', "plan.pipeline=2", "plan.tensor=1"),
    "4 stages": ('plan.name="even"',),
}


def random_graph(seed: int, coflows: int) -> Graph:
    """Shuffles between random groups of 3 to 6 machines, with heavy-tailed sizes; some are followed by computations."""
    rng, nodes, ends = Random(seed), list[Node](), list[int]()
    machines, compute = range(rng.randint(3, 6)), rng.uniform(0.0, 4.0)
    for _ in range(coflows):
        after = rng.sample(ends, min(len(ends), rng.choice([0, 1, 1, 2])))
        size, loads = rng.lognormvariate(0.0, 0.8), []
        for way in ("up", "down"):
            group = rng.sample(machines, rng.randint(1, 3))
            loads += [((machine, way), size / len(group)) for machine in group]
        nodes.append(Node(tuple(after), tuple(loads), rng.uniform(0.0, 0.1)))
        if rng.random() < 0.5:
            nodes.append(Node((len(nodes) - 1,), (), compute * rng.random()))
        ends.append(len(nodes) - 1)
    return Graph(tuple(nodes))


def learn() -> None:
    """REINFORCE on the makespan. The baseline is the mean over the orders that were drawn for the same graph."""
    torch.manual_seed(0)
    policy, generator = Policy(), torch.Generator().manual_seed(0)
    optimizer = torch.optim.Adam(policy.parameters(), lr=5e-3)
    schedule, ratios = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.05, UPDATES), []
    for update in range(UPDATES):
        graph = random_graph(update, COFLOWS)
        orders, log_probability = policy(graph, ORDERS, generator)
        cost = torch.tensor([timeline(graph, order).makespan_s for order in orders]) / graph.lower_bound_s
        optimizer.zero_grad()
        ((cost - cost.mean()) * log_probability).mean().backward()
        optimizer.step()
        schedule.step()
        ratios.append(float(cost.mean()))
        if (update + 1) % 200 == 0:
            print(f"update {update + 1}: {statistics.mean(ratios[-200:]):.3f} × the lower bound", flush=True)
    save_file(policy.state_dict(), WEIGHTS)


def step_seconds(settings: tuple[str, ...]) -> float:
    sizes = ("model.args={layers=4, width=128, heads=4}", "batch={size=64, micro=4}", 'mixing.bucket="128 KiB"')
    job = job_of(Row(mixing='name="all-reduce"', steps=2, settings=(*settings, *sizes)))
    hosts = (f'{{ name = "h{k}", up = "20 Mbps", down = "100 Mbps" }}' for k in range(4))
    devices = (f'{{ name = "d{k}", host = "h{k}", speed = "5 GFLOP/s", memory = "2 GiB" }}' for k in range(4))
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch) / "cluster.toml"
        file.write_text(CLUSTER.replace("HOSTS", ", ".join(hosts)).replace("DEVICES", ", ".join(devices)))
        cluster = clusters.load(file)
    done = rehearse(job, cluster, planning.plan(job, cluster), timing=True).or_raise()
    return max(event.at for trace in done.traces.values() for event in trace.events if event.kind == "step") / 2


def show(label: str, ratios: list[float]) -> None:
    print(f"{label:34}" + "".join(f"{ratio:21.3f}" for ratio in ratios), flush=True)


def main() -> None:
    torch.set_num_threads(1)
    if "--learn" in sys.argv[1:]:
        learn()
        return
    print(f"{'':34}" + "".join(f"{name:>21}" for name in POLICIES))
    for coflows, count in ((COFLOWS, 300), (4 * COFLOWS, 60)):
        graphs = [random_graph(TEST_SEEDS + k, coflows) for k in range(count)]
        times = [
            [timeline(g, policy(g)).makespan_s / timeline(g).makespan_s for g in graphs] for policy in POLICIES.values()
        ]
        show(f"{count} DAGs of {coflows} coflows ÷ FIFO", [statistics.mean(each) for each in times])
    recipe = recipes.load("coflow").overrides
    for label, plan in PLANS.items():
        base = step_seconds((*plan, 'mixing.name="direct-all-reduce"'))
        times = [step_seconds((*plan, *recipe, f'plan.transfer_order="{name}"')) for name in POLICIES]
        show(f"{label} ÷ unordered", [seconds / base for seconds in times])


if __name__ == "__main__":
    main()
