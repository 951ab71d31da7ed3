"""Memory per trainable parameter for a given job."""

from __future__ import annotations

import torch
from torch import nn

from shoal import mixing, optim
from shoal.core import loading
from shoal.core.state.matrices import divide
from shoal.job import Job
from shoal.planners._protocol import Sharded


def state_bytes_per_element(job: Job) -> float:
    """Bytes for the weight, its gradient, optimizer state and the synchronisation algorithm's state."""
    options = job.options
    mixed = mixing.traits_of(job.mixing.name, options.get("mixing")).vectors
    return loading.DTYPES[job.run.precision].itemsize * (2.0 + mixed + _optimizer_vectors(job))


def unkept_bytes_per_element(job: Job, model: nn.Module) -> float:
    """The part of `state_bytes_per_element` that the whole `model` saves: Muon keeps one vector for a matrix."""
    if job.optimizer.name != "muon" or sharded(job, model).vectors:
        return 0.0
    sizes = {name: p.numel() for name, p in model.named_parameters() if p.requires_grad}
    hidden = sum(sizes.get(name, 0) for name in divide(model).hidden)
    return loading.DTYPES[job.run.precision].itemsize * hidden / sum(sizes.values())


def sharded(job: Job, model: nn.Module) -> Sharded:
    """The part of that state which replicas shard among themselves."""
    if not all(mixing.traits_of(part.mixing.name, part.options.get("mixing")).shards for part in job.by_mixing):
        return Sharded()
    bucket = job.mixing.bucket_bytes
    sizes = [p.nbytes for p in model.parameters() if p.requires_grad]
    return Sharded(_optimizer_vectors(job), max([*sizes, *([bucket] if isinstance(bucket, int) else bucket)]))


def _optimizer_vectors(job: Job) -> float:
    kept = getattr(job.options.get("optim"), "vectors", None)
    return vectors_after_a_step(job) if kept is None else kept


def vectors_after_a_step(job: Job) -> float:
    """Size of the optimizer state in multiples of the parameters' size, measured by taking one step.

    This is a fallback: torch takes 1.5 s to construct its first optimizer.
    """
    parameter = nn.Parameter(torch.zeros(8, dtype=loading.DTYPES[job.run.precision]))
    made = optim.build(
        job.optimizer.name,
        [parameter],
        lr=job.optimizer.lr,
        weight_decay=job.optimizer.weight_decay,
        options=job.optimizer.extra,
    )
    parameter.grad = torch.ones_like(parameter)
    made.step()
    kept = [v for v in made.state[parameter].values() if isinstance(v, torch.Tensor) and v.numel() == parameter.numel()]
    return sum(v.nbytes for v in kept) / parameter.nbytes


def arriving_bytes_per_element(job: Job) -> float:
    """Bytes per trainable parameter for receiving neighbours' parameters, one neighbour at a time."""
    traits = mixing.traits_of(job.mixing.name, job.options.get("mixing"))
    return float(loading.DTYPES[job.run.precision].itemsize) if traits.topology else 0.0
