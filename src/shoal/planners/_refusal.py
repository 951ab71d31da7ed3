"""Explain why a job does not fit: how much memory is lacking, and which changes can help."""

from __future__ import annotations

from collections.abc import Iterator

from shoal.job import AUTO, Job
from shoal.planners._check import DoesNotFit
from shoal.planners._fitting import offloads_state, state_bytes, state_fits
from shoal.planners._memory import Memory
from shoal.planners._protocol import Problem
from shoal.utils import registry
from shoal.utils.text import size


def explained(error: DoesNotFit, job: Job, problem: Problem) -> DoesNotFit:
    """`error`, raised while planning `problem`, with the total and with fixes that apply to `job`."""
    worst, cluster = error.shortage, problem.cluster
    lacking = sum(error.memory.values()) - sum(device.memory_bytes for device in cluster.devices)
    told = f"{size(worst.lacking)} too little memory: {error.problem}"
    if worst.what == "device" and lacking > 0.0 and len(cluster.devices) > 1 and not problem.graph.whole:
        told = f"all {len(cluster.devices)} devices together lack {size(lacking)}: {error.problem}"
    elif worst.what != "device":
        told = f"weights, gradients and optimizer state take {size(state_bytes(problem))} in all; {told}"
    *first, last = _fixes(error, job, problem, short=lacking > 0.0)
    hint = f"{', '.join(first)}, or {last}" if first else last
    return DoesNotFit(told, hint=hint, shortage=worst, memory=error.memory)


def _fixes(error: DoesNotFit, job: Job, problem: Problem, *, short: bool) -> Iterator[str]:
    """The applicable fixes. `short` means that the total memory is too small, so no other cut can fit."""
    planner, worst = registry.load("planners", job.plan.name), error.shortage
    spreads = getattr(planner, "spreads", False)
    if state_fits(problem) or (worst.what == "device" and offloads_state(problem)):
        if problem.micro > 1:
            yield "take smaller micro-batches (batch.micro)"
        if not problem.recompute and problem.memory != AUTO and not spreads:
            yield "turn on plan.recompute"
    if worst.what == "device" and job.memory.name not in (AUTO, "window") and not spreads:
        yield 'allow offloading with memory.name = "auto"'
    if worst.what == "below":
        yield "raise the device's `below` in the cluster file if it has more"
    if job.model.pretrained is not None and job.model.adapt.name == "none":
        yield 'train adapters with model.adapt.name = "lora"'
    elif job.model.adapt.name == "lora" and job.model.adapt.frozen != "nf4":
        yield 'quantise the frozen weights with model.adapt.frozen = "nf4"'
    if problem.graph.whole and not spreads:
        memory = Memory(problem.cluster, problem.overhead)
        peers = problem.cluster.peers
        enough = len(peers) > 1 and state_bytes(problem) < sum(map(memory.capacity, peers))
        yield f'{"" if enough else "add devices and "}cut the model: plan.name = "op-fence"'
        return
    if not (short or spreads or hasattr(planner, "most_devices") or job.plan.name in (AUTO, "metainf")):
        yield 'give the device fewer layers, as plan.name = "op-fence" does'
    yield "add devices"
