"""A stand-in for a script's process in the simulator. It runs the real `OrderFollower`, in a loop like a user's."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

import torch
from torch import Tensor, nn

from shoal.api.sharing.orders import OrderFollower
from shoal.api.sharing.weights import TrainableWeights
from shoal.core.world import World
from shoal.shared_scripts.messages import Answer, Order, Vectors


class Learner(Protocol):
    """What a script trains."""

    model: nn.Module
    is_adaptive: bool

    def train(self, step: int, positions: Sequence[int], lr_factor: float, decay_factor: float) -> None: ...


class Counter:
    """Every step adds one to every weight. Equal values lose nothing as signs, so the weights count the steps."""

    def __init__(self, size: int, *, is_adaptive: bool = False) -> None:
        self.model = nn.ParameterList([torch.zeros(size // 4), torch.zeros(size - size // 4)])
        self.is_adaptive = is_adaptive

    def train(self, step: int, positions: Sequence[int], lr_factor: float, decay_factor: float) -> None:
        for parameter in self.model.parameters():
            parameter.data += lr_factor


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The seconds that a script takes.

    Args:
        copy_s: for all of its weights.
        first_step_s: in addition, as for compiling.
        delays: when each begins and how long it lasts. It holds up the step that it meets.
        evaluates_every, evaluation_s: on the agreed weights.
        slowdown: the factor on `row_s` at a time.
    """

    row_s: float
    copy_s: float = 0.0
    first_step_s: float = 0.0
    delays: tuple[tuple[float, float], ...] = ()
    evaluates_every: int = 0
    evaluation_s: float = 0.0
    slowdown: Callable[[float], float] = field(default=lambda now: 1.0, repr=False)


@dataclass(frozen=True, slots=True)
class Taken:
    """A step that a script has taken. `copied` counts the elements that it has moved since its previous step."""

    at: float
    step: int
    positions: Sequence[int]
    order: Order | None
    copied: int


class _TimedWeights(TrainableWeights):
    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self.copied = 0

    def _parts(self, start: int, stop: int, *, writes: bool = False) -> Iterator[tuple[Tensor, slice]]:
        for values, cut in super()._parts(start, stop, writes=writes):
            self.copied += values.numel()
            yield values, cut


@dataclass
class _Queue:
    messages: deque[Order | Answer] = field(default_factory=deque)
    arrived: asyncio.Event = field(default_factory=asyncio.Event)

    def put(self, message: Order | Answer) -> None:
        self.messages.append(message)
        self.arrived.set()

    def take(self) -> Order | Answer | None:
        if len(self.messages) <= 1:
            self.arrived.clear()
        return self.messages.popleft() if self.messages else None


class WorkerEnd:
    """The `Channel` of a `StandIn`. `reports` has step → member → report."""

    def __init__(self, vectors: Vectors) -> None:
        self.vectors = vectors
        self.is_closed = False
        self.orders = _Queue()
        self.answers = _Queue()
        self.report = b""
        self.reports: dict[int, dict[str, bytes]] = {}

    def send(self, order: Order) -> None:
        self.orders.put(order)

    def receive(self) -> Answer | None:
        return self.answers.take()

    async def wait(self, world: World, within: float) -> None:
        await world.sleep(0.0)
        with suppress(TimeoutError):
            await asyncio.wait_for(self.answers.arrived.wait(), within)

    def own_report(self) -> bytes:
        return self.report

    def deliver(self, step: int, member: str, report: bytes) -> None:
        self.reports.setdefault(step, {})[member] = report


class StandIn:
    """One run of a script, and its `WorkerLink`. Each step reports its number.

    Attributes:
        evaluated: steps done → the weights that it has evaluated.
        parting_report: what it declines orders with.
    """

    def __init__(self, world: World, learner: Learner, pace: Pace, *, steps: int, batch: int, is_shared: bool) -> None:
        self._world = world
        self._learner = learner
        self._pace = pace
        self._steps = steps
        self._batch = batch
        self.step = 0
        self.weights = _TimedWeights(learner.model)
        self.vectors = Vectors(*torch.zeros(3, self.weights.size))
        self.channel = WorkerEnd(self.vectors)
        self.is_computing = False
        self.parting_report = b""
        self.taken: list[Taken] = []
        self.evaluated: dict[int, Tensor] = {}
        self._paid = 0
        """The copied elements for whose time it has slept."""
        self._unsent: list[tuple[Answer, bytes]] = []
        self._follower = OrderFollower(self, self.weights, batch=batch, is_shared=is_shared)
        self.channel.greeting = self._follower.greeting(0, is_adaptive=learner.is_adaptive)
        self._paid = self.weights.copied

    def now(self) -> float:
        return self._world.now() + self._owed_s

    def receive(self) -> Order | None:
        return self.channel.orders.take()

    def send(self, answer: Answer, report: bytes = b"") -> None:
        self._unsent.append((answer, report))

    async def run(self) -> None:
        """Until it is cancelled."""
        follower = self._follower
        counted = self.weights.copied
        while self.step < self._steps:
            await self._await_order()
            order = follower.begin(self.step)
            await self._finish_copies()
            if order is not None or not follower.is_shared:
                positions = await self._train(order)
                follower.end(self.step, 1.0, str(self.step).encode())
                self.taken.append(Taken(self._world.now(), self.step, positions, order, self.weights.copied - counted))
                counted = self.weights.copied
                await self._finish_copies()
            self.step += 1
            if self._pace.evaluates_every and self.step % self._pace.evaluates_every == 0 and self.step < self._steps:
                await self._evaluate()
        while True:
            follower.decline(self.step, self.parting_report)
            await self._finish_copies()
            await self.channel.orders.arrived.wait()

    @property
    def _owed_s(self) -> float:
        return (self.weights.copied - self._paid) / self.weights.size * self._pace.copy_s

    async def _finish_copies(self) -> None:
        """Take the time of the copies so far, and then send the answers."""
        if seconds := self._owed_s:
            await asyncio.sleep(seconds)
        self._paid = self.weights.copied
        for answer, report in self._unsent:
            self.channel.report = report
            self.channel.answers.put(answer)
        self._unsent.clear()

    async def _await_order(self) -> None:
        while True:
            is_known = self._follower.poll(self.step)
            await self._finish_copies()
            if is_known:
                return
            await self.channel.orders.arrived.wait()

    async def _train(self, order: Order | None) -> list[int]:
        pace = self._pace
        spans = [(self.step * self._batch, (self.step + 1) * self._batch)] if order is None else order.spans
        positions = [position for start, stop in spans for position in range(start, stop)]
        now = self._world.now()
        ends_at = now + len(positions) * pace.row_s * pace.slowdown(now) + (0.0 if self.taken else pace.first_step_s)
        for at, seconds in sorted(pace.delays):
            if at < ends_at and now < at + seconds:
                ends_at += at + seconds - max(at, now)
        self.is_computing = True
        await (asyncio.sleep(ends_at - now) if ends_at < math.inf else asyncio.Event().wait())
        self.is_computing = False
        factors = (1.0, 1.0) if order is None else (order.lr_factor, order.decay_factor)
        self._learner.train(self.step, positions, *factors)
        return positions

    async def _evaluate(self) -> None:
        await self._await_order()
        if self._follower.load_agreed(self.step):
            self.evaluated[self.step] = nn.utils.parameters_to_vector(self._learner.model.parameters()).detach()
            await self._finish_copies()
            await asyncio.sleep(self._pace.evaluation_s)
