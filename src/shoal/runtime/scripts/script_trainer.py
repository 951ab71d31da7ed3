"""Steps that a script computes. The change of its weights counts as a gradient, which SGD applies at a rate of 1.

While its worker trains alone, the script waits for nothing: it takes its own steps, and answers with its weights now
and then. The worker passes over the steps in between. With friends, the script takes exactly the step that is ordered.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Work
from shoal.job import Job
from shoal.mixing.adaptive import agreed_values
from shoal.mixing.group_rule import lr_factor
from shoal.runtime.scripts.channel import Answer, Order, ScriptChannel
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.step import Computation, Ready
from shoal.runtime.step.trainer import Trainer

POLL_S = 0.25
PATIENCE_S = 15.0
PATIENCE_STEPS = 5
"""A script that keeps others waiting is given up on after the longer of these. It counts again once it answers."""
MOST_AHEAD = 8
"""The most steps that a script may have taken by itself, if they are to count in a group that has formed meanwhile."""
EXCHANGES = ("deltas", "reduce")
"""The kinds of messages that show that another member has computed a step."""


class Script:
    """A worker's script, over all epochs.

    Attributes:
        weights: those of its last answer, for as long as it has only trained by itself.
        change, change_step: of the last step that it has taken on an order, in case that step is repeated.
        ordered_at: the time of the last order.
    """

    def __init__(self, job: Job) -> None:
        self._size = int(job.model.args["size"])
        self.weights: Tensor | None = None
        self.change_step: int | None = None
        self.ordered_at = 0.0

    @cached_property
    def channel(self) -> ScriptChannel:
        return ScriptChannel(self._size)

    @property
    def step(self) -> int:
        """The next that it has said it would take."""
        return 0 if self.channel.answer is None else self.channel.answer.step

    @property
    def row_s(self) -> float:
        """0.0 before its first step."""
        return 0.0 if self.channel.answer is None else self.channel.answer.row_s


@dataclass(frozen=True, slots=True)
class ScriptExecutor(Executor):
    script: Script = field(kw_only=True)

    def load(self) -> ModelPart:
        """The weights begin as those of the script."""
        local = Executor.load(self)
        (block,) = local.blocks
        block.step(self.script.channel.vectors.result, 0.0)
        return local

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return ScriptTrainer(self.script, self.world, self.plan, pipeline, **components)


class ScriptTrainer(Trainer):
    def __init__(self, script: Script, *arguments: Any, **components: Any) -> None:
        super().__init__(*arguments, **components)
        self.script = script

    async def probe(self, micros: list[Sequence[int]]) -> float:
        """A script cannot be made to compute without training, so this is the time by its last step."""
        return len(micros[-1]) * self.row_s()

    def row_s(self) -> float:
        """If the script has yet to answer, a row takes at least as long as it has been waited for."""
        script = self.script
        is_late = script.channel.order is not None and not script.channel.has_answer(0.0)
        return max(script.row_s, self.world.now() - script.ordered_at if is_late else 0.0)

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        return _ScriptStep(self, t, ready)


class _ScriptStep:
    """A `Computation`. Its `clock` spans the script's own time for the rows, without its evaluations."""

    def __init__(self, trainer: ScriptTrainer, t: int, ready: Ready) -> None:
        self._trainer = trainer
        self._world = trainer.world
        self._script = trainer.script
        self._channel = trainer.script.channel
        self._t = t
        self._ready = ready
        self._name = trainer.pipeline.route.name
        self._rows = trainer.shares[self._name]
        self._workers = sum(share > 0 for share in trainer.shares.values())
        self._is_alone = len(trainer.world.peers) == 1
        self.clock: list[float] = []
        self.loss = 0.0
        self.weight = 0.0

    async def run(self) -> None:
        world = self._world
        (block,) = self._trainer.blocks
        answer = None
        if self._rows and self._channel.order is None and self._t >= self._script.step:
            await world.run(partial(self._order, block), Work("order", touched_bytes=4.0 * block.nbytes))
        if self._rows and self._channel.order is not None:
            answer = await self._answer()
        await world.run(partial(self._take, block, answer), Work("answer", touched_bytes=3.0 * block.nbytes))
        if self._rows and self._channel.answer is not None:
            self.weight = float(self._rows)
            self.loss = self._rows * self._channel.answer.loss
        self.clock = [world.now() - self._rows * self._trainer.row_s(), world.now()]
        self._ready(block.key)

    def _order(self, block: Block) -> None:
        trainer = self._trainer
        script = self._script
        self._channel.vectors.local.copy_(block.x.detach())
        self._channel.vectors.agreed.copy_(agreed_values(trainer.mixing, block))
        script.ordered_at = self._world.now()
        order = Order(
            step=self._t,
            spans=[[*span] for span in trainer.drawn.spans(self._t, self._name)],
            batch=sum(trainer.shares.values()),
            lr_factor=lr_factor(self._rows, sum(trainer.shares.values())),
            seed=int(trainer.pipeline.job.model.args["seed"]),
            workers=self._workers,
            members=len(self._world.present),
            is_changed=not self._is_alone or self._is_changed(block),
        )
        self._channel.send(order)

    def _is_changed(self, block: Block) -> bool:
        return self._script.weights is not None and not torch.equal(self._script.weights, block.x)

    async def _answer(self) -> Answer | None:
        """None if the others must go on without it. A worker that is alone waits until it is asked to stop."""
        world = self._world
        channel = self._channel
        patience_s = max(PATIENCE_S, PATIENCE_STEPS * self._rows * self._script.row_s)
        while True:
            is_overdue = channel.is_closed or world.now() > self._script.ordered_at + patience_s
            is_awaited = is_overdue and self._are_others_ahead()
            poll = partial(channel.has_answer, 0.0 if is_awaited else POLL_S)
            if not channel.is_closed and await world.run(poll, Work("script", slow=True)):
                if (answer := channel.take_answer()) is not None:
                    return answer
            elif is_awaited:
                return None
            elif channel.is_closed:
                await world.sleep(POLL_S)

    def _are_others_ahead(self) -> bool:
        """If they are not, all scripts may be evaluating, and nobody may pass over a step."""
        return any(message.tag.step >= self._t for kind in EXCHANGES for message in self._world.inbox(kind))

    def _take(self, block: Block, answer: Answer | None) -> None:
        """Make the bucket's gradient the change of the script's weights."""
        script = self._script
        result = self._channel.vectors.result
        block.seal(0)  # no pass reads it, so it may be written
        if answer is not None and answer.result == "weights":
            if self._is_alone and not self._is_changed(block):
                block.step(result, 0.0)
            elif script.weights is not None and answer.step - self._t <= MOST_AHEAD:
                torch.sub(script.weights, result, out=block.g).mul_(self._rows)
            script.weights = result.clone()
        elif answer is not None or (self._channel.order is None and script.change_step == self._t):
            torch.mul(result, self._rows, out=block.g)
            script.weights = None
            script.change_step = self._t
        block.note_use(0)
        block.seal(self._rows)
