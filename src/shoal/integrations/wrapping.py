"""Shared by the integrations: validation, metrics, per-process checkpoints and shutdown.

The framework's checkpoint holds the mean model. If replicas differ (gossip), each process writes a file next to it with
its parameters, optimizer states and step counts.
"""

from __future__ import annotations

import glob
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch

from shoal.dropin import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.mixing import traits_of
from shoal.utils.files import writing


def check(settings: Mapping[str, Any]) -> None:
    """Raise `UserError` for an asynchronous algorithm, which would modify the model while it holds the mean."""
    mixing = settings.get("mixing", "gossip")
    if traits_of(mixing, None).asynchronous:
        problem = "peers may average with this process at any time, even while the framework evaluates the mean"
        raise UserError(problem, key="mixing", value=mixing, hint="use a synchronous algorithm, or your own loop")


def apart(wrapped: DecentralizedDataParallel) -> dict[str, float]:
    """Consensus distance and drift at the last mean; empty if the algorithm does not aim for consensus."""
    distance, drift = wrapped.consensus_distance, wrapped.drift
    return {} if distance is None or drift is None else {"consensus_distance": distance, "drift": drift}


def mean_state(wrapped: DecentralizedDataParallel) -> dict[str, Any]:
    """A copy of the mean model's state, including non-tensor entries from ``get_extra_state``."""
    return deepcopy(wrapped.mean_state_dict())


def end(wrapped: DecentralizedDataParallel) -> None:
    """Close the wrapper and load the mean into every process's model."""
    mean = mean_state(wrapped)
    wrapped.close()
    wrapped.module.load_state_dict(mean)


def forget(checkpoint: str, *, but: DecentralizedDataParallel | None = None) -> None:
    """Delete stale per-process files at `checkpoint`, so that they are not resumed from.

    Args:
        checkpoint: the path prefix of the files.
        but: keep the files that this wrapper's processes write.
    """
    kept = set() if but is None else {_own(checkpoint, peer, but) for peer in but.peers}
    for path in map(Path, glob.glob(f"{glob.escape(checkpoint)}shoal-*-of-*.pt")):
        if path not in kept:
            path.unlink(missing_ok=True)


def save(checkpoint: str, wrapped: DecentralizedDataParallel, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Write this process's file atomically."""
    path = _own(checkpoint, wrapped.me, wrapped)
    path.parent.mkdir(parents=True, exist_ok=True)
    parts = {
        "model": wrapped.state_dict(),
        "optimizers": [optimizer.state_dict() for optimizer in optimizers],
        "training": wrapped.training_state(),
    }
    with writing(path, durable=True) as aside:
        torch.save(parts, aside)


def resume(
    checkpoint: str,
    wrapped: DecentralizedDataParallel,
    optimizers: Sequence[torch.optim.Optimizer],
    *,
    everywhere: Callable[[bool], bool],
    step: int,
) -> None:
    """Resume from the files of `save` if every process has one; otherwise start at `step` from the mean model.

    Args:
        everywhere: logical AND over all processes.
    """
    path = _own(checkpoint, wrapped.me, wrapped)
    if not everywhere(path.is_file()):
        state = {**wrapped.training_state(), "steps": [step] * len(wrapped.steps), "memory": {}}
        wrapped.load_training_state(state)
        return
    found: dict[str, Any] = torch.load(path, weights_only=True, map_location="cpu")
    wrapped.load_state_dict(found["model"])
    for optimizer, state in zip(optimizers, found["optimizers"], strict=True):
        optimizer.load_state_dict(state)
    wrapped.load_training_state(found["training"])


def _own(checkpoint: str, peer: str, wrapped: DecentralizedDataParallel) -> Path:
    """The file of `peer`. Its name includes the world size."""
    return Path(f"{checkpoint}shoal-{peer}-of-{len(wrapped.peers)}.pt")
