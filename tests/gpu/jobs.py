"""A worker of a job on a device of one's choice; runs in a process of its own."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch

from runtime.worker.programs import Train
from shoal.runtime.worker import Outcome
from shoal.worlds.process import run_process
from wrapper.loops import Loops

PATIENT = {"peer_deadline": 60.0, "wait_deadline": 120.0, "start_deadline": 120.0}
"""A GPU takes its time when it is first used, and the longer the more processes share it."""
STEPS = ("run.steps=6", "run.eval_every=3", "run.eval_batches=2", "run.sample=0")


def work(rank: int, worker: Train, devices: Sequence[str], collective: str) -> Outcome:
    peers = [f"worker-{n}" for n in range(worker.workers)]
    settings = {"collective": collective, "device": torch.device(devices[rank % len(devices)]), **PATIENT}
    return run_process(worker, me=peers[rank], peers=peers, seed=1234, **settings)


def train(
    loops: Loops,
    job: Path,
    overrides: Sequence[str],
    devices: Sequence[str],
    *,
    workers: int = 2,
    folder: Path | None = None,
    resume: bool = False,
    collective: str = "ring",
) -> list[Outcome]:
    """How each of the workers ended. They take turns over `devices`."""
    worker = Train(job, (*STEPS, *overrides), workers, folder=folder, resume=resume)
    found = loops.run(workers, work, worker, devices, collective)
    for outcome in found:
        assert isinstance(outcome, Outcome), outcome
    return found


def loss(outcomes: Sequence[Outcome]) -> float:
    """On held-out data, as the first worker says it."""
    assert outcomes[0].eval_loss is not None
    return outcomes[0].eval_loss
