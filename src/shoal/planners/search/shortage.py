"""Rule out memory settings that cannot fit before planning, and explain why a job does not fit."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from shoal.job import AUTO, Job
from shoal.memory import Part, cost, make
from shoal.planners._check import DoesNotFit
from shoal.planners._protocol import Problem
from shoal.planners.costs.chain import Chain
from shoal.planners.costs.estimate import Estimator
from shoal.planners.memory.memory_limits import Memory
from shoal.planners.search.fences import Fences
from shoal.planners.search.squeeze import MANY, squeezed
from shoal.utils import registry
from shoal.utils.text import size


def _state_bytes(problem: Problem) -> float:
    """Bytes of one copy of the weights, gradients and optimizer state."""
    chain = Chain(problem)
    return chain.kept(range(chain.count)).state


def _offloads_state(problem: Problem) -> bool:
    """Whether weights and optimizer state may be offloaded."""
    return problem.memory == AUTO or make(problem.memory).updates_below


def state_fits(problem: Problem) -> bool:
    """False if no plan fits even without any activations."""
    memory = Memory(problem.cluster, problem.overhead)
    rooms = [memory.capacity(name) for name in problem.cluster.peers]
    if _offloads_state(problem):
        hosts = problem.cluster.hosts
        for k, device in enumerate(problem.cluster.devices):
            limited = device.kind != "cpu" and not hosts[device.host].memory_assumed
            rooms[k] += min(device.below_bytes, hosts[device.host].memory_bytes) if limited else device.below_bytes
    needed = _state_bytes(problem)
    if not problem.graph.whole:
        return needed <= sum(rooms)
    return bool(problem.sharded.vectors) or needed <= min(rooms)


def may_fit(problem: Problem, micro: int) -> bool:
    """False if micro-batches of `micro` samples, at most `Problem.micro`, are known not to fit."""
    if problem.lean is not None:
        return _may_fit_lean(problem, micro)
    if not state_fits(problem):
        return False
    if problem.memory != "resident" or problem.sharded.vectors:
        return True
    if problem.graph.whole:  # a part of a pass does not shrink with the samples, so this is a lower bound
        memory = Memory(problem.cluster, problem.overhead)
        passing = (problem.graph.layers[0].saved_fixed_bytes - problem.forgotten_bytes) * micro / problem.micro
        return _state_bytes(problem) + passing <= min(map(memory.capacity, problem.cluster.peers))
    if len(problem.cluster.peers) > MANY:
        return True
    fences = Fences(Estimator(replace(problem, micro=micro)), tolerance=0.0)
    return any(squeezed(fences, problem.batch, micro))


def _may_fit_lean(problem: Problem, micro: int) -> bool:
    (layer,) = problem.graph.layers
    passing = (layer.saved_fixed_bytes - problem.forgotten_bytes) * micro / problem.micro
    gradients = Chain(problem).trained_bytes[0]
    part = Part(parameters=layer.parameter_bytes, gradients=gradients, state=0.0, saved=passing, lean=problem.lean)
    memory = Memory(problem.cluster, problem.overhead)
    needed = cost(problem.memory, [part])
    peers = problem.cluster.peers
    return all(
        needed.device_bytes <= memory.capacity(each) and needed.below_bytes <= memory.room_below(each) for each in peers
    )


def explained(error: DoesNotFit, job: Job, problem: Problem) -> DoesNotFit:
    """`error`, raised while planning `problem`, with the total and with fixes that apply to `job`."""
    worst = error.shortage
    cluster = problem.cluster
    lacking = sum(error.memory.values()) - sum(device.memory_bytes for device in cluster.devices)
    message = f"{size(worst.lacking)} too little memory: {error.problem}"
    if worst.what == "device" and lacking > 0.0 and len(cluster.devices) > 1 and not problem.graph.whole:
        message = f"all {len(cluster.devices)} devices together lack {size(lacking)}: {error.problem}"
    elif worst.what != "device":
        message = f"weights, gradients and optimizer state take {size(_state_bytes(problem))} in all; {message}"
    *first, last = _fixes(error, job, problem, short=lacking > 0.0)
    hint = f"{', '.join(first)}, or {last}" if first else last
    return DoesNotFit(message, hint=hint, shortage=worst, memory=error.memory)


def _fixes(error: DoesNotFit, job: Job, problem: Problem, *, short: bool) -> Iterator[str]:
    """The applicable fixes. `short` means that the total memory is too small, so no other cut can fit."""
    planner = registry.load("planners", job.plan.name)
    worst = error.shortage
    spreads = getattr(planner, "spreads", False)
    if state_fits(problem) or (worst.what == "device" and _offloads_state(problem)):
        if problem.micro > 1:
            yield "take smaller micro-batches (batch.micro)"
        if problem.may_recompute and not problem.recompute and problem.memory != AUTO and not spreads:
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
        enough = len(peers) > 1 and _state_bytes(problem) < sum(map(memory.capacity, peers))
        yield f'{"" if enough else "add devices and "}cut the model: plan.name = "op-fence"'
        return
    if not (short or spreads or hasattr(planner, "most_devices") or job.plan.name in (AUTO, "metainf")):
        yield 'give the device fewer layers, as plan.name = "op-fence" does'
    yield "add devices"
