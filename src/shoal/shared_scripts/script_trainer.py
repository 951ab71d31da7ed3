"""Steps that a script computes.

The script keeps its own weights. Where members sum gradients, the change of all its weights counts as one, which SGD
applies at a rate of 1. Where they stream deltas, only the pieces that rounds send or change pass between the two
processes, and the worker's weights lack what the script has learned in each piece since that was last due.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch

from shoal.core.plan import Plan
from shoal.core.world import Payload, Tag, Task, Work
from shoal.mixing import adaptive
from shoal.mixing.capabilities import rounds_of
from shoal.mixing.deltas.group_rule import gain, lr_factor
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.step import Computation, Ready
from shoal.runtime.step.trainer import Trainer
from shoal.shared_scripts.messages import Ranges
from shoal.shared_scripts.relay import send_if_there
from shoal.shared_scripts.script import Change, Script

PATIENCE_S = 15.0
PATIENCE_STEPS = 5
"""A script that keeps others waiting is given up on after the longer of these. It counts again once it answers."""
HURRY = "script-hurry"
"""The kind of the message by which a member says that its script has taken a step, and has waited since."""
WORKER_FLOPS = 3e10
"""About what the worker's one thread computes in a second."""


@dataclass(frozen=True, slots=True)
class ScriptExecutor(Executor):
    script: Script = field(kw_only=True)

    def assemble(self, **options: Any) -> Parts:
        return Executor.assemble(replace(self, plan=self._plan_with_costs()), **options)

    def load(self) -> ModelPart:
        """The weights begin as those of the script."""
        local = Executor.load(self)
        (block,) = local.blocks
        block.x.detach().copy_(self.script.channel.vectors.result)
        block.store()
        block.matrices = [*self.script.channel.greeting.matrices]
        return local

    def _plan_with_costs(self) -> Plan:
        """The plan, in which a row costs what the worker could compute meanwhile. That sizes the outer step's tiles."""
        costs = replace(self.plan.costs, backward_flops=WORKER_FLOPS * self.script.answer.row_s)
        return replace(self.plan, costs=costs)

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return ScriptTrainer(self.script, self.world, self.plan, pipeline, **components)


class ScriptTrainer(Trainer):
    """It waits for the script before the step proper begins, since a script's evaluations are no sign of its speed."""

    def __init__(self, script: Script, *arguments: Any, **components: Any) -> None:
        super().__init__(*arguments, **components)
        self._script = script
        (self._block,) = self.blocks
        self._rounds = rounds_of(self.mixing)
        self._members = self.world.members
        """Those of this epoch. The world has the next ones already while the last rounds are waited for."""
        self._is_alone = len(self._members.peers) == 1
        self._has_loaded = False
        """Whether the script has been sent all weights in this epoch."""
        self._is_waiting = False
        self._has_given_up = False
        self._hurrying: Task[None] | None = None

    @property
    def _rows(self) -> int:
        return self.shares[self.pipeline.route.name]

    @property
    def _workers(self) -> int:
        return sum(share > 0 for share in self.shares.values())

    @property
    def _patience_s(self) -> float:
        return max(PATIENCE_S, PATIENCE_STEPS * self._rows * self._script.answer.row_s)

    @property
    def has_pending_gradients(self) -> bool:
        """A free script is waited for, or the steps that it has taken since it last answered would be lost."""
        script = self._script
        return self._is_waiting and (not self._is_alone or script.should_stop() or script.is_overdue)

    async def step(self, t: int) -> Tally:
        self._stop_hurrying()
        self._script.enter_step(t, is_alone=self._is_alone)
        self._is_waiting = True
        try:
            if self._is_alone:
                await self._script.train_alone(t, self._block, partial(self._remaining, t))
            elif self._rows:
                await self._await_script(t)
            else:
                self._script.time_again(t)
        finally:
            self._is_waiting = False
        return await super().step(t)

    async def probe(self, micros: list[Sequence[int]]) -> float:
        """A script cannot be made to compute at once, so this is the time by its last steps."""
        return len(micros[-1]) * self._script.row_s()

    async def complete(self, t: int) -> None:
        await self._script.relay.exchange_last(self.world)

    async def finish(self) -> None:
        self._stop_hurrying()
        self._script.relay.deliver()

    def _prepare_step(self, t: int) -> None:
        """No pass reads the bucket, so it stays open, and its rate stays 1."""

    def _remaining(self, t: int) -> Ranges:
        job = self.pipeline.job
        return self.drawn.remaining(t).spans(0, (job.run.steps - t) * job.batch.size)

    # ------------------------------------------------------------------------------------------------ ordering a step

    async def _await_script(self, t: int) -> None:
        """Until it has taken step `t`, or the others must go on without it."""
        world = self.world
        script = self._script
        began = world.now()
        world.discard(HURRY, before_step=t)
        script.collect()
        script.hold(t)
        while not script.has_stopped and (script.awaited is not None or script.step <= t):
            if script.awaited is None:
                self._has_given_up = False
                script.change_of(t)
                await world.run(partial(self._order, t), Work("order", touched_bytes=self._touched_bytes))
                began = world.now()
            elif self._has_given_up or self._is_hurried(world.now() - began):
                self._has_given_up = True
                script.is_late = True
                return
            await script.wait()
        if script.change_of(t) is not None:
            self._hurrying = world.spawn(self._hurry_others(t), HURRY)

    @property
    def _touched_bytes(self) -> float:
        return 4.0 * self._block.nbytes / adaptive.period_of(self.mixing)

    def _order(self, t: int) -> None:
        script = self._script
        block = self._block
        vectors = script.channel.vectors
        whole = [(0, block.numel)]
        loads = whole
        due = whole
        if self._rounds is not None:
            shifted = _ranges(self._rounds.take_shifted())
            loads = shifted if self._has_loaded and not script.is_outdated else whole
            due = _ranges(self._rounds.due(t))
        agreed = adaptive.agreed_values(self.mixing, block)
        is_agreed = self._rounds is None and not self.mixing.traits.lags
        for start, stop in loads:
            vectors.local[start:stop] = block.x.detach()[start:stop]
            if not is_agreed:
                vectors.agreed[start:stop] = agreed[start:stop]
        self._has_loaded = True
        script.order(
            "step",
            t,
            spans=self.drawn.spans(t, self.pipeline.route.name),
            workers=self._workers,
            loads=loads,
            replaces=script.is_outdated,
            due=due,
            streams=self._rounds is not None,
            is_agreed=is_agreed,
            **self._group_factors(),
        )

    @property
    def _only_warms_up(self) -> bool:
        """Whether its steps only fill the optimizer's moments. From outdated weights they would repeat what its partner
        has learned, and be added to that. Those of a larger share are worth more than they repeat."""
        is_half_at_most = self._workers == 2 and self._rows <= math.ceil(sum(self.shares.values()) / 2)
        return is_half_at_most and self._rounds is not None and self._rounds.is_catching_up

    def _group_factors(self) -> dict[str, float]:
        """The part of `shoal.mixing.deltas.group_rule` that leaves a script's batch and betas as they are."""
        if self._only_warms_up:
            return {"lr_factor": 0.0}
        if not self._script.channel.greeting.is_adaptive:
            return {}
        job = self.pipeline.job
        momentum = adaptive.momentum_of(self.mixing)
        rounds = job.run.steps / adaptive.period_of(self.mixing)
        return {
            "lr_factor": lr_factor(self._rows, job.batch.size, momentum, rounds),
            "decay_factor": 1 / gain(job.batch.size / self._rows) if momentum else 1.0,
        }

    async def _hurry_others(self, t: int) -> None:
        """Only a member whose script has taken the step may do so. If all are evaluating, nobody passes over one."""
        world = self.world
        patience_s = math.ceil(self._patience_s)
        await world.sleep(patience_s)
        tag = Tag(HURRY, t, (self._members.epoch, patience_s))
        for peer in self._members.peers:
            if peer != world.me:
                world.spawn(send_if_there(world, peer, tag, Payload((), 0)), HURRY)

    def _is_hurried(self, waited_s: float) -> bool:
        """The patience is the sender's, since a slow script's own would never run out."""
        for message in self.world.inbox(HURRY):
            match message.tag.part:
                case (self._members.epoch, int(patience_s)) if waited_s > patience_s:
                    return True
        return False

    def _stop_hurrying(self) -> None:
        if self._hurrying is not None:
            self._hurrying.cancel()

    # ---------------------------------------------------------------------------------------------- taking its change

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        return _ScriptStep(partial(self._take_step, t, ready))

    async def _take_step(self, t: int, ready: Ready, step: _ScriptStep) -> None:
        world = self.world
        script = self._script
        change = script.change_of(t) if self._rows else None
        if change is not None or self._is_alone:
            step.weight = float(self._rows)
            step.loss = self._rows * script.answer.loss
        if self._rounds is None and not self._is_alone:
            await world.run(partial(self._make_gradient, change), Work("answer", touched_bytes=self._touched_bytes))
            ready(self._block.key)
        elif self._rounds is not None and self._rows:
            await self._apply(t, change)
        step.clock = [world.now() - self._rows * script.row_s(), world.now()]

    def _make_gradient(self, change: Change | None) -> None:
        """Without a `change`, the mean is that of the other members. The change is kept for a repeated step."""
        block = self._block
        result = self._script.channel.vectors.result
        if change is not None:
            change.is_summed = True
            for start, stop in change.parts:
                torch.mul(result[start:stop], self._rows, out=block.g[start:stop])
            block.note_use(0)
        block.seal(0 if change is None else self._rows)

    async def _apply(self, t: int, change: Change | None) -> None:
        """Take the local step of streamed deltas. The gate skips it if it is not finite."""
        script = self._script
        block = self._block
        work = Work("answer", touched_bytes=self._touched_bytes, lane="update")
        block.own_sum = torch.zeros(()) if change is None else await self.world.run(partial(script.take, block), work)
        await self._gate.scale(block, t, square=float(block.own_sum))


class _ScriptStep:
    """A `Computation` that `take` fills in. Its `clock` spans the script's own time for the rows."""

    def __init__(self, take: Callable[[_ScriptStep], Awaitable[None]]) -> None:
        self._take = take
        self.clock: list[float] = []
        self.loss = 0.0
        self.weight = 0.0

    async def run(self) -> None:
        await self._take(self)


def _ranges(cuts: Sequence[slice]) -> list[tuple[int, int]]:
    return [(cut.start, cut.stop) for cut in cuts if cut.start < cut.stop]
