"""Shared by the integrations: validation, metrics, per-process checkpoints and shutdown.

The framework's checkpoint holds the mean model. If replicas differ (gossip), each process writes a file next to it with
its optimizer states, its step counts, and the tensors in which it may differ from the mean, less the redundant ones
(`shoal.wrapper.packing`). Under all-reduce an empty file records that gradients went through torch.distributed, which
rounds sums differently from the ring.
"""

from __future__ import annotations

import glob
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from shoal.errors import UserError
from shoal.mixing import traits_of
from shoal.utils.files import writing
from shoal.utils.installation import install_command
from shoal.wrapper import DecentralizedDataParallel, packing
from shoal.wrapper.ddp_interface import split_keywords
from shoal.wrapper.places import is_rank_zero
from shoal.wrapper.wrapper import replica_of


@contextmanager
def importing(*packages: str, extra: str) -> Iterator[None]:
    """Turn a failed import of `packages` into a `UserError` that names the real cause."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in packages:
            raise UserError(f"{error.name} is not installed", hint=install_command(extra)) from None
        cause: BaseException = error
        while cause.__cause__ is not None:  # lazy modules wrap it in an error of their own
            cause = cause.__cause__
        problem = f"{' or '.join(packages)} cannot be imported: {type(cause).__name__}: {cause}"
        hint = "check that the packages that this names, such as torchvision, were built for the installed torch"
        raise UserError(problem, hint=hint) from error


def check(settings: Mapping[str, Any]) -> None:
    """Raise `UserError` for unknown settings, and for an algorithm that would modify the model while it is the mean."""
    split_keywords(settings)
    mixing = settings.get("mixing", "gossip")
    if traits_of(mixing, None).asynchronous:
        problem = "peers may average with this process at any time, even while the framework evaluates the mean"
        raise UserError(problem, key="mixing", value=mixing, hint="use a synchronous algorithm, or your own loop")


def apart(wrapped: DecentralizedDataParallel) -> dict[str, float]:
    """Consensus distance and drift at the last mean; empty if the algorithm does not aim for consensus."""
    distance, drift = wrapped.consensus_distance, wrapped.drift
    return {} if distance is None or drift is None else {"consensus_distance": distance, "drift": drift}


def hold_mean(wrapped: DecentralizedDataParallel | None) -> None:
    """Let the model hold the mean until training continues. Collective, unless it holds the mean already."""
    if wrapped is not None and not replica_of(wrapped).holds_mean:
        replica_of(wrapped).hold_mean()


def end(wrapped: DecentralizedDataParallel) -> None:
    """Close the wrapper, and leave the mean in every process's model."""
    hold_mean(wrapped)
    wrapped.close()


def save(checkpoint: str, wrapped: DecentralizedDataParallel | None, *, scaler: Any = None) -> None:
    """Write this process's file atomically, if it needs one, and delete stale files so that they are not resumed from.

    Collective if `own_checkpoint` is true.

    Args:
        checkpoint: the path prefix of the files.
        wrapped: its model holds the mean that the framework has saved; None if the checkpoint cannot be resumed.
        scaler: the `GradScaler`, whose scale differs between processes if their gradients do.
    """
    files = {} if wrapped is None else _files(checkpoint, wrapped)
    forget(checkpoint, but=files.values())
    if wrapped is None or not files:
        return
    replica, path = replica_of(wrapped), files[wrapped.me]
    path.parent.mkdir(parents=True, exist_ok=True)
    if not wrapped.own_checkpoint:
        path.touch()
        return
    in_framework = is_rank_zero()  # the framework has saved that process's optimizers
    parts = {
        "optimizers": [] if in_framework else [optimizer.state_dict() for optimizer in replica.optimizers],
        "scaler": {} if scaler is None else scaler.state_dict(),
    }
    training = wrapped.training_state()
    with replica.own_state() as model, writing(path, durable=True) as aside:
        shared = packing.pack(replica.background, {"model": model, "memory": training["memory"]})
        torch.save({"model": model, "training": training, "shared": shared, **parts}, aside)


def forget(checkpoint: str, *, but: Collection[Path] = ()) -> None:
    """Delete the files of `save` at `checkpoint`."""
    for path in [*map(Path, glob.glob(f"{glob.escape(checkpoint)}shoal-*-of-*.pt")), _direct(checkpoint)]:
        if path not in but:
            path.unlink(missing_ok=True)


def resume(checkpoint: str, wrapped: DecentralizedDataParallel, *, step: int, scaler: Any = None) -> None:
    """After the framework has loaded its checkpoint, resume from the files of `save` if every process has one;
    otherwise start at `step` from the mean model."""
    replica, path = replica_of(wrapped), _own(checkpoint, wrapped.me, wrapped)
    if not replica.everywhere(path.is_file()):
        state = {**wrapped.training_state(), "steps": [step] * len(wrapped.steps), "memory": {}}
        wrapped.load_training_state({**state, "direct": replica.everywhere(_direct(checkpoint).is_file())})
        return
    found: dict[str, Any] = torch.load(path, weights_only=True, map_location="cpu")
    packed = {"model": found["model"], "memory": found["training"]["memory"]}
    packing.unpack(replica.background, packed, found.get("shared", ()), steps=found["training"]["steps"])
    wrapped.load_state_dict(found["model"], strict=False)  # the rest came from the framework's checkpoint
    for optimizer, state in zip(replica.optimizers, found["optimizers"], strict=bool(found["optimizers"])):
        optimizer.load_state_dict(state)
    if scaler is not None and found.get("scaler"):
        scaler.load_state_dict(found["scaler"])
    wrapped.load_training_state(found["training"])


def _files(checkpoint: str, wrapped: DecentralizedDataParallel) -> dict[str, Path]:
    """Process → the file that it writes; empty if none is needed."""
    if wrapped.own_checkpoint:
        return {peer: _own(checkpoint, peer, wrapped) for peer in wrapped.peers}
    return dict.fromkeys(wrapped.peers, _direct(checkpoint)) if replica_of(wrapped).is_direct else {}


def _direct(checkpoint: str) -> Path:
    return Path(f"{checkpoint}shoal-direct")


def _own(checkpoint: str, peer: str, wrapped: DecentralizedDataParallel) -> Path:
    """The file of `peer`. Its name includes the world size."""
    return Path(f"{checkpoint}shoal-{peer}-of-{len(wrapped.peers)}.pt")
