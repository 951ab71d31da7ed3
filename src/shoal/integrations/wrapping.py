"""What every framework does with the wrapper: it can have some mixings, logs figures, goes on from files, and ends.

The framework's own checkpoint holds the mean model. Where replicas differ (gossip), a file per process beside it holds
its parameters, its optimizers' states, and the steps done.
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
    """Raises:
    UserError: others would average with the model while it holds the mean for an evaluation.
    """
    mixing = settings.get("mixing", "gossip")
    if traits_of(mixing, None).asynchronous:
        problem = "others average with this process at any time, also while the framework evaluates the mean"
        raise UserError(problem, key="mixing", value=mixing, hint="use it in a loop of your own, or a synchronous one")


def apart(wrapped: DecentralizedDataParallel) -> dict[str, float]:
    """How far apart the processes were when the mean was last made; empty if they are not meant to agree."""
    distance, drift = wrapped.consensus_distance, wrapped.drift
    return {} if distance is None or drift is None else {"consensus_distance": distance, "drift": drift}


def mean_state(wrapped: DecentralizedDataParallel) -> dict[str, Any]:
    """The mean model's, to be kept. What is no tensor a module has added itself (``get_extra_state``)."""
    return deepcopy(wrapped.mean_state_dict())


def end(wrapped: DecentralizedDataParallel) -> None:
    """Training is over, and every process holds the mean."""
    mean = mean_state(wrapped)
    wrapped.close()
    wrapped.module.load_state_dict(mean)


def forget(checkpoint: str, *, but: DecentralizedDataParallel | None = None) -> None:
    """Delete the processes' files that an earlier one in the place of `checkpoint` has left, or they would be resumed
    from.

    Args:
        checkpoint: what all paths of its files begin with.
        but: keep those of its processes, of which there are as many.
    """
    kept = set() if but is None else {_own(checkpoint, peer, but) for peer in but.peers}
    for path in map(Path, glob.glob(f"{glob.escape(checkpoint)}shoal-*-of-*.pt")):
        if path not in kept:
            path.unlink(missing_ok=True)


def save(checkpoint: str, wrapped: DecentralizedDataParallel, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Write this process's file, whole or not at all."""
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
    """Go on from what `save` wrote, if all processes have their files; else all start at `step` from the mean model.

    Args:
        everywhere: is it true in all processes?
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
    """The file of `peer`; another number of processes has other files."""
    return Path(f"{checkpoint}shoal-{peer}-of-{len(wrapped.peers)}.pt")
