"""The job of a shared script. Its workers apply the changes that their scripts make to the weights as they are."""

from __future__ import annotations

from typing import Any

from shoal.job import Job
from shoal.mixing.deltas.group_rule import follows_rule

MIRROR = "shoal.models.mirror"
FACTORY = f"{MIRROR}:Mirror"


def tables(
    *, size: int, is_adapter: bool, terms: str, seed: int, steps: int, batch: int, is_adaptive: bool = False
) -> dict[str, Any]:
    """The content of its file. All but `steps` and `batch` are arguments of `shoal.models.mirror.Mirror`."""
    arguments = {"size": size, "is_adapter": is_adapter, "terms": terms, "seed": seed, "is_adaptive": is_adaptive}
    return {
        "name": "script",
        "model": {"factory": FACTORY, "loss": f"{MIRROR}:loss", "args": arguments},
        "data": {"source": f"{MIRROR}:rows", "args": {"count": 100 + 2 * batch}},
        "batch": {"size": batch, "micro": batch},
        "optimizer": {"name": "sgd", "lr": 1.0, "weight_decay": 0.0},
        "schedule": {"name": "constant", "warmup": 0},
        "memory": {"name": "resident"},
        "run": {"steps": steps, "precision": "float32", "eval_batches": 1, "sample": 0, "divergence_limit": 0.0},
    }


def is_shared(job: Job) -> bool:
    """Whether scripts compute the steps of `job`."""
    return job.model.factory == FACTORY


def follows_group_rule(job: Job) -> bool:
    """`follows_rule` for any job. That of a script depends on the script's own optimizer."""
    if is_shared(job):
        return bool(job.model.args.get("is_adaptive"))
    return follows_rule(job.optimizer.name, is_private=job.data.private)
