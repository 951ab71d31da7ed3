"""Semi-synchronous local SGD: slow workers take fewer steps per round, so that all finish together.

    H_i = the steps that worker i takes while the fastest takes H, at least 1
    x   <- x(start) + sum_i a_i (x_i - x(start)),   a_i = (mean of all H_j) / (n H_i)

A worker skips the other steps of a round, and its samples in them are not trained on. Deltas are normalised by step
count (FedNova), so fast workers do not pull the model towards their data. After each round the first peer collects the
step times and assigns the next H_i, which are logged for replay; the fastest worker waits at most one step of the
slowest. With equal speeds this is `local-sgd`, bit for bit. It is not for pipelines.

Inspired by Huang, "Oscars: Adaptive Semi-Synchronous Parallel Model for Distributed Deep Learning with Global View",
2021 (arXiv 2102.08550), of which only the abstract was available; the rule for H_i is Shoal's. The weights are from
Wang et al., "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization", NeurIPS 2020.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.state import Block
from shoal.core.world import Peer, Tag
from shoal.errors import UserError
from shoal.mixing._base import options_of
from shoal.mixing._protocol import Context, Traits
from shoal.systems.local_sgd.local_sgd import LocalSGD
from shoal.utils import registry

START = "oscars.start"
OWN_STEPS = "oscars.steps"
MEAN = "oscars.mean"
STEPS = "oscars-steps"
"""A logged decision, one per worker in peer order: its number of steps in the next round."""
FIT_TOLERANCE = 0.1
"""Tolerance for timing noise: a step is taken if at most this fraction of it would not fit."""


class Options(registry.Options):
    period: int = Field(
        default=8,
        ge=1,
        description="H, the fastest worker's steps between averages. Raise it if workers wait for the network or one"
        " is much slower than the others; lower it if the loss suffers.",
    )
    speeds: dict[str, float] | None = Field(
        default=None,
        examples=[{"slow": 1.0, "fast": 3.0}],
        description="Relative speed of each worker, by name (default: measured in every round). Setting it makes runs"
        " reproducible bit for bit.",
    )


class Oscars(LocalSGD):
    """State per bucket: the parameters at the round's start, H_i and the mean of all H_j. A worker that leaves during a
    round still counts in that mean, which the remaining workers share; steps are reassigned for the next round.
    """

    traits = Traits(rests=True, vectors=1)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        options = options_of(context, Options)
        self.period = options.period
        self.reset = False
        self._speeds = options.speeds
        self._own_steps = self.period
        self._mean = float(self.period)
        self._seconds = 0.0
        self._worked = 0
        self._began = 0.0
        self._opened = False
        self._peers = self.world.peers

    async def begin(self, t: int) -> int | None:
        if not self._opened:
            await self._open()
        self._began = self.world.now()
        return t if t % self.period < self._own_steps else None

    async def _open(self) -> None:
        """Set up the first round, or restore the one that a checkpoint interrupted."""
        self._opened = True
        for block in self.blocks:
            if OWN_STEPS in block.mixing_state:
                self._own_steps = int(block.mixing_state[OWN_STEPS])
                self._mean = float(block.mixing_state[MEAN])
        if self._speeds is not None and not any(OWN_STEPS in block.mixing_state for block in self.blocks):
            self._adopt(steps_of(self._given_step_s(), self.period))
        for block in self.blocks:
            note = partial(self._store_round, block, fresh=START not in block.mixing_state)
            await self.compute("copy", note, 2.0 * block.nbytes)

    def _given_step_s(self) -> dict[Peer, float]:
        """Seconds per step, from the speeds in the job.

        Raises:
            UserError: one is missing, unknown or not positive.
        """
        peers = self._peers
        speeds = self._speeds or {}
        unknown = speeds.keys() - peers if self.world.members.epoch == 0 else ()  # later some may have left
        if unknown or not all(speeds.get(peer, 0.0) > 0 for peer in peers):
            raise UserError(
                f"a positive speed is needed for each of {', '.join(peers)}",
                key="mixing.speeds",
                value=speeds,
                hint="write them all, or leave the key out to have them measured",
            )
        return {peer: 1.0 / speeds[peer] for peer in peers}

    async def update(self, block: Block, t: int) -> None:
        await self.step(block, scale=await self.gate.scale(block, t))

    async def end(self, t: int) -> None:
        if t % self.period < self._own_steps:
            self._seconds += self.world.now() - self._began
            self._worked += 1
        if (t + 1) % self.period:
            return
        for average in [self.world.spawn(self._agree(block, t), "mix") for block in self.blocks]:
            await average
        if self._speeds is not None:
            self._adopt(steps_of(self._given_step_s(), self.period))
        elif len(self._peers) > 1:
            self._adopt(await self._assign_steps(t))
        self._seconds = 0.0
        self._worked = 0
        for block in self.blocks:
            await self.compute("copy", partial(self._store_round, block, fresh=True), 2.0 * block.nbytes)

    async def _agree(self, block: Block, t: int) -> None:
        if self._mean == self.period:  # all took the same number of steps
            await self.agree(block, t)
            return
        delta = await self.compute("mix", partial(self._delta, block), 3.0 * block.nbytes, timing=block.x)
        mean = await self.average(block, block.owners.peers, Tag("mix", t, block.key), delta)
        await self.compute("place", partial(_apply_mean, block, mean), 3.0 * block.nbytes)

    def _delta(self, block: Block) -> Tensor:
        return (block.x - block.mixing_state[START]).mul_(self._mean / self._own_steps)

    def _store_round(self, block: Block, fresh: bool) -> None:
        state = block.mixing_state
        if fresh:
            state[START] = block.x.clone()
        state[OWN_STEPS] = torch.tensor(float(self._own_steps), dtype=torch.float64)
        state[MEAN] = torch.tensor(self._mean, dtype=torch.float64)

    def _adopt(self, steps: Mapping[Peer, int]) -> None:
        self._own_steps = steps[self.world.me]
        self._mean = sum(steps.values()) / len(steps)
        self.world.event("local-steps", steps=dict(steps))

    async def _assign_steps(self, t: int) -> dict[Peer, int]:
        """Each worker's steps in the next round, decided from the measured step times."""
        world = self.world
        peers = self._peers
        mine = self._seconds / self._worked if self._worked else 0.0  # unknown after resuming into skipped steps

        def decide(seconds: Sequence[Tensor]) -> Tensor:
            steps = steps_of(dict(zip(peers, map(float, seconds), strict=True)), self.period)
            return torch.tensor([world.decide(STEPS, n) for n in steps.values()], dtype=torch.float64)

        answer = torch.zeros(len(peers), dtype=torch.float64)
        assigned = await decide_at_leader(
            world, peers, Tag("step-time", t), torch.tensor([mine], dtype=torch.float64), decide, answer=answer
        )
        return dict(zip(peers, map(int, assigned), strict=True))


def steps_of(seconds: Mapping[Peer, float], period: int) -> dict[Peer, int]:
    """Seconds per step of each peer → steps in a round, in which the fastest does `period`. In the order of peers."""
    fastest = min(seconds.values())
    if fastest <= 0.0:
        return dict.fromkeys(sorted(seconds), period)
    return {peer: max(1, int(period * fastest / seconds[peer] + FIT_TOLERANCE)) for peer in sorted(seconds)}


def _apply_mean(block: Block, mean: Tensor) -> None:
    block.step(mean.add_(block.mixing_state[START]), 0.0)


def rhythm(options: Options) -> tuple[int, int]:
    return options.period, options.period


kind = "mixing"
strategy = Oscars
