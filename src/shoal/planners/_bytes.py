"""What a trainable parameter takes in memory, under a job."""

from __future__ import annotations

import torch
from torch import nn

from shoal import mixing, optim
from shoal.core import loading
from shoal.job import Job
from shoal.planners._protocol import Sharded


def state_bytes_per_element(job: Job) -> float:
    """Bytes per trainable parameter: itself, its gradient, what the job's optimizer keeps and what its mixing keeps."""
    options = job.options
    mixed = mixing.traits_of(job.mixing.name, options.get("mixing")).vectors
    return loading.DTYPES[job.run.precision].itemsize * (2.0 + mixed + _optimizer_vectors(job))


def sharded(job: Job, model: nn.Module) -> Sharded:
    """What of that those who hold the same parameters share out."""
    if not all(mixing.traits_of(part.mixing.name, part.options.get("mixing")).shards for part in job.by_mixing):
        return Sharded()
    bucket = job.mixing.bucket_bytes
    sizes = [p.nbytes for p in model.parameters() if p.requires_grad]
    return Sharded(_optimizer_vectors(job), max([*sizes, *([bucket] if isinstance(bucket, int) else bucket)]))


def _optimizer_vectors(job: Job) -> float:
    kept = getattr(job.options.get("optim"), "vectors", None)
    return vectors_after_a_step(job) if kept is None else kept


def vectors_after_a_step(job: Job) -> float:
    """What the job's optimizer keeps, in vectors of the parameters' size and dtype, found by taking a step with it.

    It is the last resort: the first optimizer that is made takes torch a second and a half.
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
    """Bytes per trainable parameter that a neighbour's take before they are mixed; one neighbour's at a time."""
    traits = mixing.traits_of(job.mixing.name, job.options.get("mixing"))
    return float(loading.DTYPES[job.run.precision].itemsize) if traits.topology else 0.0
