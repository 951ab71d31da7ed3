"""Every sample counts alike, whoever computes it: the workers' mean moves by their steps, weighted by their samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import Tensor, nn

from runtime.worker.networks import bigram
from runtime.worker.pipelines import planned, route
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.data import step_samples
from shoal.job import Job
from shoal.mixing import Traits
from shoal.planners import Draft, planning
from shoal.runtime.step.trainer import step_length
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Jitter, Simulation
from shoal.utils import registry
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
Parameters = dict[str, Tensor]
LR, STEPS = 0.05, 5
SGD = f'{{name="sgd", lr={LR}}}'
ADAMW = f'{{name="adamw", lr={LR}, betas=[0.9, 0.95]}}'


def job_with(make_job: MakeJob, mixing: str, optimizer: str, *more: str) -> Job:
    plain = (bigram(), "data.sequence=8", 'schedule.name="constant"', "schedule.warmup=0", 'run.precision="float64"')
    return make_job(*plain, f"run.steps={STEPS}", f"mixing={mixing}", f"optimizer={optimizer}", *more)


def recorded(job: Job, cluster: Cluster, plan: Plan, jitter: Jitter) -> dict[str, list[tuple[list[int], Parameters]]]:
    """Of each device, before every step and in the end: all workers' shares, and its parameters."""

    async def program(world: World) -> list[tuple[list[int], Parameters]]:
        parts = assemble(world, job, plan)
        out = list[tuple[list[int], Parameters]]()
        assert parts.loaded is not None
        for t in range(STEPS + 1):
            shares = parts.trainer.shares
            out.append((list(shares.values()), _copy(parts.loaded.model)))
            if t < STEPS:
                await parts.trainer.step(t)
        await parts.mixing.leave()
        return out

    return Simulation(cluster, seed=job.run.seed, threads=1, jitter=jitter).run(program, peers=plan.peers)


def _copy(model: nn.Module) -> Parameters:
    return {name: p.detach().clone() for name, p in model.named_parameters()}


class Alone:
    """One worker in plain PyTorch: what its step is, from given parameters and samples, at the job's learning rate."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.loaded = loading.load(job)
        sgd = job.optimizer.name == "sgd"
        parameters = self.loaded.model.parameters()
        adamw = partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.0)
        self.optimizer = (torch.optim.SGD if sgd else adamw)(parameters, lr=LR)

    def step(self, x: Parameters, samples: Sequence[int]) -> Parameters:
        model = self.loaded.model
        model.load_state_dict(x, strict=False)
        self.optimizer.zero_grad()
        loss, weight = self.loaded.loss(model, self.loaded.corpus.train.batch(samples))
        (loss / weight).backward()
        self.optimizer.step()
        return {name: p.detach() - x[name] for name, p in model.named_parameters()}


def check(job: Job, workers: Sequence[Sequence[Parameters]], shares: Sequence[Sequence[int]]) -> None:
    """``mean(t + 1) = mean(t) + sum_i (b_i / B) d_i(x_i(t))``, to 1e-12; `shares` are b(0), b(1), …"""
    alone = [Alone(job) for _ in workers]
    seen = len(alone[0].loaded.corpus.train)
    size = job.batch.size
    for t in range(STEPS):
        ids = step_samples(job.run.seed, t, samples=seen, size=size)
        moved = dict[str, Tensor]()
        for i, b in enumerate(shares[t]):
            share_ids = ids[:b]
            ids = ids[b:]
            for name, d in alone[i].step(workers[i][t], share_ids).items():
                moved[name] = moved.get(name, torch.zeros_like(d)) + d * b / size
        for name, d in moved.items():
            now, then = (torch.stack([w[k][name] for w in workers]).mean(0) for k in (t, t + 1))
            torch.testing.assert_close(then, now + d, rtol=0, atol=1e-12, msg=lambda m, t=t, n=name: f"{t} {n}: {m}")


@pytest.mark.each_value_once
@pytest.mark.parametrize("optimizer", [SGD, ADAMW], ids=["sgd", "adamw"])
@pytest.mark.parametrize(
    "mixing",
    [
        '{name="gossip", topology="ring"}',
        '{name="gossip", topology="complete", order="adapt-then-combine"}',
        '{name="choco", topology="ring", codec="int8"}',
        '{name="local-sgd", period=2}',
        '{name="oldsgd", topology="ring", period=2}',
    ],
)
def test_the_mean_of_workers_weights_samples_equally(make_job: MakeJob, mixing: str, optimizer: str) -> None:
    """With shares that a plan makes unequal, and that are adapted on the way."""
    job = job_with(make_job, mixing, optimizer, "batch={size=24, micro=24, adapt_every=2}")
    cluster = flat(3, flops=1e7, bandwidth=1e12)
    plan = planning.plan(job, cluster)
    plan = replace(plan, routes=tuple(replace(r, share=b) for r, b in zip(plan.routes, (12, 7, 5), strict=True)))
    result = recorded(job, cluster, plan, Jitter(kind="none", straggler="p0002", slowdown=3))
    shares = [b for b, _ in result["p0000"]]
    assert shares[0] == [12, 7, 5] != shares[-1]
    check(job, [[x for _, x in result[peer]] for peer in sorted(result)], shares)


def test_the_mean_of_pipeline_replicas_weights_samples_equally(make_job: MakeJob) -> None:
    job = job_with(make_job, '{name="gossip", topology="ring"}', SGD, "batch={size=8, micro=2}")

    def routes(count: int) -> Draft:
        return Draft(routes=(route(6, [0, 2], [count // 2], count), route(2, [1, 3], [count // 2], count)), micro=2)

    plan = planned(job, 4, routes)
    result = recorded(job, clusters.local(4, islands=2), plan, Jitter(kind="none"))
    stages = [("worker-0", "worker-2"), ("worker-1", "worker-3")]
    whole = [[result[a][t][1] | result[b][t][1] for t in range(STEPS + 1)] for a, b in stages]
    check(job, whole, [[6, 2]] * STEPS)


def test_step_lengths_follow_the_shares_only_where_parameters_are_averaged() -> None:
    def traits(name: str) -> Traits:
        return registry.strategy("mixing", name).traits

    shares: Mapping[str, int] = {"a": 5, "b": 1, "c": 2, "server": 0}
    assert [step_length(traits("gossip"), shares, me) for me in "abc"] == [15 / 8, 3 / 8, 6 / 8]
    island = {"a": 0, "b": 1, "c": 1, "server": 0}
    assert [step_length(traits("hierarchical"), shares, me, island) for me in "abc"] == [10 / 8, 6 / 8, 6 / 8]
    for name in ("all-reduce", "power-sgd", "gradient-flow", "one-bit-adam", "zero-one-adam", "none"):
        assert step_length(traits(name), shares, "a") == 1.0
    for n in range(1, 100):  # equal shares change no bit
        assert step_length(traits("gossip"), {str(k): 7 for k in range(n)}, "0") == 1.0
