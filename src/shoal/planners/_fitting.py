"""The micro-batch size and activation checkpointing of a job that leaves them open: the cheapest that fit.

Smaller micro-batches are tried first, since they cost no additional computation; then checkpointing, again with the
largest micro-batches first. Planning takes seconds, so settings that cannot fit are ruled out beforehand.
"""

from __future__ import annotations

from dataclasses import replace

from torch import nn

from shoal.job import AUTO, Job
from shoal.memory import make
from shoal.planners._chain import Chain
from shoal.planners._estimate import Estimator
from shoal.planners._fences import Fences
from shoal.planners._memory import Memory
from shoal.planners._protocol import Problem
from shoal.planners._squeeze import MANY, squeezed
from shoal.utils.torch_private import BatchNormBase


def smaller(job: Job, model: nn.Module, largest: int) -> list[Job]:
    """`job`, followed by copies with micro-batches of `largest` / 2, / 4, … unless it sets ``batch.micro``."""
    found, micro = [job], largest // 2
    least = 2 if any(isinstance(module, BatchNormBase) for module in model.modules()) else 1
    while micro >= least and "micro" not in job.batch.model_fields_set:
        found.append(job.model_copy(update={"batch": job.batch.model_copy(update={"micro": micro})}))
        micro //= 2
    return found


def checkpointed(job: Job) -> list[Job]:
    """`job` with activation checkpointing; empty if it sets ``plan.recompute``."""
    if "recompute" in job.plan.model_fields_set:
        return []
    return [job.model_copy(update={"plan": job.plan.model_copy(update={"recompute": True})})]


def chosen(asked: Job, job: Job) -> list[str]:
    """A note that lists the settings in which `job` differs from `asked`, if any."""
    told = [f"batch.micro = {job.batch.micro}"] * (job.batch.micro != asked.batch.micro)
    told += ["plan.recompute = true (activation checkpointing)"] * (job.plan.recompute != asked.plan.recompute)
    return [f"chosen to fit into memory: {', '.join(told)}"] if told else []


def state_bytes(problem: Problem) -> float:
    """Bytes of one copy of the weights, gradients and optimizer state."""
    chain = Chain(problem)
    return chain.kept(range(chain.count)).state


def offloads_state(problem: Problem) -> bool:
    """Whether weights and optimizer state may be offloaded."""
    return problem.memory == AUTO or make(problem.memory).updates_below


def state_fits(problem: Problem) -> bool:
    """False if no plan fits even without any activations."""
    memory, peers = Memory(problem.cluster, problem.overhead), problem.cluster.peers
    rooms = [memory.capacity(name) for name in peers]
    if offloads_state(problem):
        hosts = problem.cluster.hosts
        for k, device in enumerate(problem.cluster.devices):
            limited = device.kind != "cpu" and not hosts[device.host].memory_assumed
            rooms[k] += min(device.below_bytes, hosts[device.host].memory_bytes) if limited else device.below_bytes
    needed = state_bytes(problem)
    if not problem.graph.whole:
        return needed <= sum(rooms)
    return bool(problem.sharded.vectors) or needed <= min(rooms)


def may_fit(problem: Problem, micro: int) -> bool:
    """False if micro-batches of `micro` samples, at most `Problem.micro`, are known not to fit."""
    if not state_fits(problem):
        return False
    if problem.memory != "resident" or problem.sharded.vectors:
        return True
    if problem.graph.whole:  # a part of a pass does not shrink with the samples, so this is a lower bound
        memory = Memory(problem.cluster, problem.overhead)
        passing = (problem.graph.layers[0].saved_fixed_bytes - problem.forgotten_bytes) * micro / problem.micro
        return state_bytes(problem) + passing <= min(map(memory.capacity, problem.cluster.peers))
    if len(problem.cluster.peers) > MANY:
        return True
    fences = Fences(Estimator(replace(problem, micro=micro)), tolerance=0.0)
    return any(squeezed(fences, problem.batch, micro))
