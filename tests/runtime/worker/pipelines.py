"""Pipelines for tests: jobs, clusters, plans, and plain single-process training to compare them with."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import torch
from torch import Tensor

from shoal import cluster as clusters
from shoal import optim
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.data import step_samples
from shoal.job import Job, load
from shoal.planners import Draft, Estimator, Stage, planning
from shoal.planners._problem import pose
from shoal.planners._write_out import write_out
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation

GPT = "model.args={layers=2, width=16, heads=2}"
BASE = (
    GPT,
    "data.sequence=8",
    "batch.size=7",
    "batch.micro=2",
    'optimizer={name="adamw", lr=1e-2, weight_decay=0.1, betas=[0.9, 0.95], clip=0.5}',
    'run.precision="float64"',
    "run.steps=3",
    "run.threads=1",
    'mixing={name="all-reduce", bucket="2 KiB"}',
)


@dataclass(frozen=True, slots=True)
class Steps:
    """``await Steps(...)(world)`` trains `steps` steps and returns this peer's own parameters and buffers."""

    job: Path
    overrides: tuple[str, ...]
    workers: int
    steps: int = 2
    made: Plan | None = None

    def loaded(self) -> Job:
        return load(self.job, self.overrides)

    def cluster(self) -> Cluster:
        return clusters.local(self.workers, islands=2 if self.workers > 1 else 1)

    def plan(self) -> Plan:
        return self.made or planning.plan(self.loaded(), self.cluster())

    def with_plan(self) -> Self:
        """Planned once, so that no worker captures the model in order to plan."""
        return replace(self, made=self.plan())

    async def __call__(self, world: World) -> dict[str, Tensor]:
        parts = assemble(world, self.loaded(), self.plan())
        for t in range(self.steps):
            await parts.trainer.step(t)
        await parts.mixing.settle()
        assert parts.loaded is not None
        model = parts.loaded.model
        return {name: t.detach().clone() for name, t in (*model.named_parameters(), *model.named_buffers())}


def virtual(steps: Steps, **settings: object) -> dict[str, dict[str, Tensor]]:
    steps = steps.with_plan()
    simulation = Simulation(steps.cluster(), seed=steps.loaded().run.seed, threads=1, **settings)  # type: ignore[arg-type]
    return simulation.run(steps, peers=steps.plan().peers)


def planned(job: Job, workers: int, make: Callable[[int], Draft]) -> Plan:
    """The plan of the draft that `make` makes for so many layers."""
    cluster = clusters.local(workers, islands=2 if workers > 1 else 1)
    loaded = loading.load(job)
    problem = pose(job, cluster, loading.capture(job, loaded))
    draft = make(len(problem.graph.layers))
    return write_out(job, problem, draft, Estimator(problem)(draft), model=loaded.model)


def trained(job: Job, plan: Plan, workers: int, steps: int = 2, **settings: object) -> dict[str, dict[str, Tensor]]:
    async def program(world: World) -> dict[str, Tensor]:
        parts = assemble(world, job, plan)
        for t in range(steps):
            await parts.trainer.step(t)
        await parts.mixing.settle()
        assert parts.loaded is not None
        model = parts.loaded.model
        return {name: t.detach().clone() for name, t in (*model.named_parameters(), *model.named_buffers())}

    cluster = clusters.local(workers, islands=2 if workers > 1 else 1)
    return Simulation(cluster, seed=job.run.seed, threads=1, **settings).run(program, peers=plan.peers)  # type: ignore[arg-type]


def route(share: int, devices: list[int], cuts: list[int], count: int) -> tuple[int, tuple[Stage, ...]]:
    bounds = itertools.pairwise([0, *cuts, count])
    return share, tuple(Stage(f"worker-{d}", tuple(range(a, z))) for d, (a, z) in zip(devices, bounds, strict=True))


_references: dict[str, dict[str, Tensor]] = {}


def single_process(job: Job, steps: int = 2, *, micro: Mapping[int, int] | None = None) -> dict[str, Tensor]:
    """What plain PyTorch makes of `job` in one process, with the micro-batches of the routes one after another.

    Args:
        micro: route → its share of a step's samples; None: one route.
    """
    if job.model.pretrained is not None:  # its files and kernels are not in the key
        return _single_process(job, steps, micro)
    tables = job.model_dump(include={"folder", "model", "data", "batch", "optimizer", "schedule", "run"})
    key = repr((tables, steps, micro or {0: job.batch.size}))
    if key not in _references:
        _references[key] = _single_process(job, steps, micro)
    return dict(_references[key])


def _single_process(job: Job, steps: int, micro: Mapping[int, int] | None) -> dict[str, Tensor]:
    loaded = loading.load(job)
    model = loaded.model
    groups = [
        {"params": [p for p in model.parameters() if p.requires_grad and p.ndim >= 2]},
        {"params": [p for p in model.parameters() if p.requires_grad and p.ndim < 2], "weight_decay": 0.0},
    ]
    adam = torch.optim.AdamW(groups, weight_decay=job.optimizer.weight_decay, betas=(0.9, 0.95))
    rate = optim.learning_rate(
        job.schedule.name,
        base=job.optimizer.lr,
        steps=job.run.steps,
        warmup=job.schedule.warmup,
        floor=job.schedule.floor,
    )
    for t in range(steps):
        ids = step_samples(job.run.seed, t, samples=len(loaded.corpus.train), size=job.batch.size)
        targets = 0.0
        at = 0
        adam.zero_grad()
        for share in (micro or {0: len(ids)}).values():
            share_ids = ids[at : at + share]
            at = at + share
            for k in range(0, len(share_ids), job.batch.micro):
                batch = tuple(
                    x.double() if x.is_floating_point() else x
                    for x in loaded.corpus.train.batch(share_ids[k : k + job.batch.micro])
                )
                loss, weight = loaded.loss(model, batch)
                loss.backward()
                targets += float(weight)
        for p in model.parameters():
            if p.grad is not None:
                p.grad /= targets
        if job.optimizer.clip is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), job.optimizer.clip)
        for group in adam.param_groups:
            group["lr"] = rate(t)
        adam.step()
    return {name: t.detach() for name, t in (*model.named_parameters(), *model.named_buffers())}


def largest_difference(result: Mapping[str, Mapping[str, Tensor]], expected: Mapping[str, Tensor]) -> float:
    """Over all peers' parameters; every one of `expected` must be with somebody."""
    assert set().union(*(set(own) for own in result.values())) == set(expected)
    return max(
        float((value.double() - expected[name].double()).abs().max())
        for own in result.values()
        for name, value in own.items()
    )
