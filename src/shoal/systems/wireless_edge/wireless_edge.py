"""Wireless federated edge learning: batch sizes and channel shares that maximise the loss decrease per second.

    maximise    sqrt(sum_i b_i) / (T + overhead)
    subject to  f_i + c_i b_i + u_i / s_i <= T,   sum_i s_i <= 1,   min_batch <= b_i <= i's part of batch.size

b_i is member i's batch size, s_i its share of a channel that all uploads use, and u_i the time of its upload with the
whole channel. At the start of every `replan_every` rounds each member times two batch sizes, which gives f_i and c_i,
and the aggregator solves the problem. u_i follows from the cluster file's links. Where a bandwidth is unknown, u_i is 0
and the upload counts towards the overhead, which is measured. Updates are weighted by b_i, so the data of a slow member
counts for little.

The batch sizes are used: a member skips the rest of its samples. The shares are logged but NOT enforced, because Shoal
controls no radio. Each member uploads as soon as it has computed, and the network divides its bandwidth as it will.
After a change of members, or a resume, full batches are used until the next measurement.

Source: Ren, Yu and Ding, "Accelerating DNN Training in Wireless Federated Edge Learning Systems", IEEE JSAC 2021.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch
from pydantic import Field
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.errors import BadMessage
from shoal.mixing import federated
from shoal.mixing._base import options_of
from shoal.mixing._federated_round import FederatedRound
from shoal.mixing._protocol import Context
from shoal.systems.wireless_edge.radio import EdgeDevice, allocate, finish_time

BATCH = "wireless-edge.batch"
"""The batch size of this member's last local step."""
TIMED_ROUNDS = 4
"""Half of them have the current batch size, and half another. The shortest time of each size counts."""


class Options(federated.Options):
    period: int = Field(default=1, ge=1, description="Local steps per round.")
    replan_every: int = Field(
        default=50, ge=TIMED_ROUNDS, description="Rounds between two measurements of the members' speeds."
    )
    min_batch: int = Field(
        default=1, ge=1, description="The smallest batch size. For GPUs, the size below which a step gets no faster."
    )


class WirelessEdge(federated.Federated):
    kind = Options
    uploads_early = True

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._options = options_of(context, Options)
        self._planned = context.batch
        self._smallest = min(self._options.min_batch, context.batch)
        self._step_s: dict[int, float] = {}
        """Batch size → the shortest step since the last plan."""
        self._round_s = math.inf
        self._step_began = self._round_began = self.world.now()
        self._weight = float(context.batch)

    def weight(self) -> float:
        return 1.0 if self.options.privacy else self._weight

    def _open(self, done: int) -> tuple[int, bool]:
        self._weight = float(self.shared.number(BATCH) or self.context.batch)  # for a round that is repeated
        return super()._open(done)

    def _round_in_cycle(self, t: int) -> int:
        """The number of rounds since the last measurement began."""
        return t // self.options.period % self._options.replan_every

    async def begin(self, t: int) -> int | None:
        if await super().begin(t) is None:
            return None
        size = self._planned
        if TIMED_ROUNDS // 2 <= self._round_in_cycle(t) < TIMED_ROUNDS:
            size = size // 2 if size // 2 >= self._smallest else min(2 * size, self.context.batch)
        if size != self.batch_limit:
            self.batch_limit = size
            self._weight = float(size)
            await self.compute("round", partial(self.shared.set_number, BATCH, size), 0.0)
        self._step_began = self.world.now()
        return t

    async def end(self, t: int) -> None:
        if self._trained and self.batch_limit and self._round_in_cycle(t) < TIMED_ROUNDS:
            seconds = self.world.now() - self._step_began
            self._step_s[self.batch_limit] = min(seconds, self._step_s.get(self.batch_limit, seconds))
        await super().end(t)

    async def after_round(self, round_: FederatedRound, *, skipped: bool) -> None:
        place = self._round_in_cycle(round_.t)
        world = self.world
        if place < TIMED_ROUNDS // 2:
            self._round_s = min(self._round_s, world.now() - self._round_began)
        if place == TIMED_ROUNDS - 1 and world.numeric:
            like = torch.zeros(len(self.peers), dtype=torch.int64)
            decide = partial(self._decide, round_.t)
            sizes = await decide_at_leader(
                world, self.peers, round_.tag("batches"), self._measured(round_), decide, answer=like
            )
            if size := int(sizes[self.peers.index(world.me)]):
                self._planned = max(self._smallest, min(size, self.context.batch))
            self._step_s = {}
            self._round_s = math.inf
        self._round_began = world.now()

    def _measured(self, round_: FederatedRound) -> Tensor:
        """The fields of this member's `EdgeDevice`, and its current batch size; zeros if it has not been timed."""
        if not self._step_s:
            return torch.zeros(6, dtype=torch.float64)
        (small, small_s) = min(self._step_s.items())
        (large, large_s) = max(self._step_s.items())
        sample_s = large_s / large
        if large > small:
            sample_s = max(0.0, min(sample_s, (large_s - small_s) / (large - small)))
        rate = math.inf if round_.aggregates else self.world.link(round_.aggregator).bandwidth_bytes_per_s
        fixed_s = max(0.0, large_s - sample_s * large)
        period = self.options.period
        times = [period * sample_s, period * fixed_s, self.encoded_size().nbytes / rate]
        return torch.tensor([*times, self._smallest, self.context.batch, self._planned], dtype=torch.float64)

    def _decide(self, t: int, reports: Sequence[Tensor]) -> Tensor:
        """Each member's next batch size; 0 keeps its current one."""
        devices = dict[str, EdgeDevice]()
        current = list[int]()
        for peer, report in zip(self.peers, reports, strict=True):
            sample_s, fixed_s, upload_s, smallest, largest, size = numbers = report.tolist()
            if not all(0 <= number < 1e9 for number in numbers) or (largest and not 1 <= smallest <= largest):
                raise BadMessage(peer, t, f"batches: a measurement of {numbers}")
            if largest:
                devices[peer] = EdgeDevice(
                    sample_s=sample_s, fixed_s=fixed_s, upload_s=upload_s, smallest=int(smallest), largest=int(largest)
                )
                current.append(int(size))
        batches: dict[str, int] = {}
        if devices and math.isfinite(self._round_s):
            timed = list(devices.values())
            found = allocate(timed, max(0.0, self._round_s - finish_time(timed, current)))
            batches = dict(zip(devices, found.batches, strict=True))
            self.world.event(
                "allocation", step=t, batches=batches, channel_shares=dict(zip(devices, found.shares, strict=True))
            )
        return torch.tensor([self.world.decide("batch-size", batches.get(peer, 0)) for peer in self.peers])


traits = federated.traits
rhythm = federated.rhythm
kind = "mixing"
strategy = WirelessEdge
