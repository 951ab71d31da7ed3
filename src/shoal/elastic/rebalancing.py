"""Keeps the members of an elastic run finishing their steps together, where a step is divided by cost.

After its passes each member tells the others how fast it has computed, counting its last update. The message travels
with the last gradients, so it adds no wait, and all members divide the next step by the same smoothed speeds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch

from shoal.core.decisions import read, to_payload
from shoal.core.world import Tag
from shoal.errors import BadMessage
from shoal.runtime.step.pipeline import Sending
from shoal.runtime.step.trainer import StepHook, Trainer

SPEED = "speed"
SMOOTHING = 0.3
"""The least weight of the newest step. Until it applies, the steps of the epoch count equally."""


def rebalances(trainer: Trainer) -> bool:
    """Whether `Rebalancing` suits `trainer`. With delayed gradients, members do not wait for each other's passes."""
    plan = trainer.plan
    fixed_shares = trainer.pipeline.job.batch.adapt_every or trainer.pipeline.job.batch.drop_after is not None
    takes_part = trainer.world.me not in plan.idle and len(plan.peers) - len(plan.idle) > 1
    return trainer.divides_by_cost and takes_part and not (plan.pipelined or trainer.mixing.traits.lags or fixed_shares)


class Rebalancing(StepHook):
    """Sets `Trainer.speeds`, equally at all members that have samples."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._world = trainer.world
        self._members = [peer for peer in trainer.plan.peers if peer not in trainer.plan.idle]
        self._send = Sending(trainer.world)
        self._speed = torch.zeros(1, dtype=torch.float64)
        self._steps = 0
        self._updating_s = self._world.spent_s("update", "update")

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        updating_s = self._world.spent_s("update", "update")
        seconds = clock[-1] - clock[0] + updating_s - self._updating_s
        self._updating_s = updating_s
        self._speed = torch.tensor([samples / seconds if seconds > 0 else 0.0], dtype=torch.float64)
        self._send = Sending(self._world)
        for peer in self._members:
            if peer != self._world.me:
                self._send(peer, Tag(SPEED, t), to_payload(self._speed))

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        measured = {self._trainer.plan.route_of(peer).name: await self._speed_of(peer, t) for peer in self._members}
        await self._send.done()
        if not all(measured.values()):
            return
        self._steps += 1
        weight = max(SMOOTHING, 1 / self._steps)
        before = self._trainer.speeds
        self._trainer.speeds = {
            route: weight * speed + (1 - weight) * before.get(route, speed) for route, speed in measured.items()
        }

    async def _speed_of(self, peer: str, t: int) -> float:
        if peer == self._world.me:
            return float(self._speed)
        speed = float(read(await self._world.recv(Tag(SPEED, t), source=peer), self._speed))
        if not math.isfinite(speed) or speed < 0:
            raise BadMessage(peer, t, f"{SPEED}: {speed:g} samples per second")
        return speed
