"""OmniLearn: adapts heterogeneous workers' shares of the global batch to their measured compute times.

Periodically each worker reports its compute time. With times t and shares b, a proportional controller targets
``b_i t̄ / t_i``, which equalises the times if they are proportional to the shares. Changes within a dead band are
ignored. The shares are then rescaled to positive integers that sum to the global batch. (The paper shifts all shares by
one constant instead, which makes equal times unequal again.) Gradients are weighted by samples, so the mean gradient is
still that of the whole batch.

Source: Tyagi and Sharma, "OmniLearn: A Framework for Distributed Deep Learning over Heterogeneous Clusters", TPDS 2025.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.world import Tag
from shoal.runtime.step.batch_shares import BatchController
from shoal.runtime.step.trainer import StepHook, Trainer

SHARES = "shares"
SHARE = "share"


class AdaptiveShares(StepHook):
    """Adapts `Trainer.shares`, equally at all workers.

    Args:
        every: steps between two adaptations.
    """

    def __init__(self, trainer: Trainer, every: int) -> None:
        self._trainer = trainer
        self._world = trainer.world
        self._every = every
        self._workers = [peer for peer in trainer.world.peers if trainer.shares.get(peer)]
        self._controller = BatchController([trainer.shares[peer] for peer in self._workers])
        self._seconds: list[float] = []

    def restore_tuned_state(self, state: Mapping[str, Any]) -> None:
        shares = state.get("shares", {})
        if sorted(shares) == sorted(self._trainer.shares):
            self._take(torch.tensor([shares[peer] for peer in self._workers]))

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        await self._learn(t, clock[-1] - clock[0])

    async def skipped(self, t: int) -> None:
        await self._learn(t, 0.0)

    async def _learn(self, t: int, seconds: float) -> None:
        """Record this worker's compute time for step `t`. All workers must call it."""
        world = self._world
        if not world.numeric:  # messages have no content in timing mode
            return
        self._seconds.append(seconds)
        if (t + 1) % self._every:
            return
        mean_s = sum(self._seconds) / len(self._seconds)
        self._seconds = []
        if world.me not in self._workers:
            return
        time = torch.tensor([mean_s], dtype=torch.float64)
        like = torch.zeros(len(self._workers), dtype=torch.int64)
        self._take(
            await decide_at_leader(world, self._workers, Tag(SHARES, t), time, partial(self._decide, t), answer=like)
        )

    def _decide(self, t: int, times: Sequence[Tensor]) -> Tensor:
        """The new shares, from the time of each worker."""
        new = [self._world.decide(SHARE, share) for share in self._controller.update([float(time) for time in times])]
        if new != [self._trainer.shares[peer] for peer in self._workers]:
            self._world.event("shares", step=t, shares=dict(zip(self._workers, new, strict=True)))
        return torch.tensor(new)

    def _take(self, shares: Tensor) -> None:
        self._controller.shares = shares.tolist()
        self._trainer.shares = {
            **self._trainer.shares,
            **dict(zip(self._workers, self._controller.shares, strict=True)),
        }


kind = "worker"
strategy = AdaptiveShares
