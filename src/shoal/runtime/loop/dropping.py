"""Drops a long step or evaluation of a worker that is asked to stop, so that it can save at once. A very long step is
also dropped if its only worker keeps other members waiting, or if the host ends the run. So is any work whose
samples cannot be read.

No update begins before the `Gate` has the gradients of all buckets. A worker that still lacks one can therefore give up
its step, and if the replicas are equal, no other worker can complete that step either. It tells them, and they give it
up too. An elastic run then continues as after a failure. Workers with fixed membership wait for each other, and stop.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import cached_property
from typing import NoReturn, cast

from torch import Tensor, nn
from torch.jit import ScriptModule

from shoal.core.state import transfer
from shoal.core.world import Tag, World, only_bytes
from shoal.errors import PeerError
from shoal.mixing.capabilities import Lagging
from shoal.runtime.loop.epoch import RunOptions
from shoal.runtime.loop.history import History
from shoal.runtime.step.compute import is_data_failure
from shoal.runtime.step.setup import Parts
from shoal.tensors.storage import fill

DROP = "stop-drop"
DROP_AFTER_S = 5.0
"""Shorter work is completed."""
YIELD_AFTER_S = 30.0
"""A shorter step is completed although a meeting waits for it."""
POLL_S = 0.2
MOST_BUFFER_BYTES = 16e6
"""Running statistics are copied before each step. A model with more of them completes its steps."""


class Dropped(Exception):
    """The work after the last completed step was given up."""


class Dropping:
    """Runs the steps and evaluations of one epoch, and raises `Dropped` if it gives one up.

    Args:
        leaves_alone: this worker can save and leave whatever the others' state is.
        is_alone: as in `Epoch`.
    """

    def __init__(
        self,
        world: World,
        parts: Parts,
        run_options: RunOptions,
        history: History,
        *,
        leaves_alone: bool,
        is_alone: bool,
    ) -> None:
        self._history = history
        self._world = world
        self._parts = parts
        self._should_stop = run_options.should_stop
        self._ends_run = run_options.ends_run
        self._others = [peer for peer in world.peers if peer != world.me]
        self._leaves_alone = leaves_alone
        self._is_alone = is_alone
        self._is_allowed = run_options.drops_steps and parts.loaded is not None

    @cached_property
    def _is_possible(self) -> bool:
        trainer = self._parts.trainer
        traits = self._parts.mixing.traits
        # Flows, experts and local losses may update before the whole step is checked.
        has_one_gate = not (trainer.plan.flows or trainer.plan.experts or trainer.pipeline.job.model.local.wanted)
        is_synchronous = traits.replicas_equal and traits.gradients and not traits.lags
        if not (self._is_allowed and has_one_gate and traits.reforms and (is_synchronous or self._leaves_alone)):
            return False
        return sum(self._model.get_buffer(name).nbytes for name in self._buffer_names) <= MOST_BUFFER_BYTES

    @property
    def _model(self) -> nn.Module:
        assert self._parts.loaded is not None
        return self._parts.loaded.model

    @cached_property
    def _buffer_names(self) -> list[str]:
        return [key.partition("/")[2] for key in transfer.buffers(self._model)]

    async def step[T](self, t: int, work: Awaitable[T]) -> T:
        if not self._is_possible:
            return await work
        buffers = {name: self._model.get_buffer(name).detach().clone() for name in self._buffer_names}
        try:
            return await self._run(t, work, self._can_give_up_step, YIELD_AFTER_S)
        except Dropped:
            self._restore(buffers)
            if self._parts.mixing.traits.lags:  # adaptive's late updates
                await cast(Lagging, self._parts.mixing).decide(t - 1)
            raise
        except asyncio.CancelledError, PeerError:  # the attempt may end before the next poll
            decided = self._parts.gate.decided
            turn = self._parts.trainer.drawn.turn(t)
            if (self._should_stop() or self._is_dropped_elsewhere(t)) and (decided is None or decided[0] < turn):
                self._restore(buffers)
            raise

    async def evaluation(self, done: int, work: Awaitable[None]) -> None:
        """With fixed membership, others may already be waiting for its result, so only a single worker gives it up."""
        if self._is_possible and self._parts.mixing.traits.replicas_equal and (self._world.open or not self._others):
            await self._run(done, work, lambda: True)
        else:
            await work

    def _can_give_up_step(self) -> bool:
        """Only an elastic run can take back what a codec's error feedback has recorded of the step."""
        trainer = self._parts.trainer
        has_state = any(block.mixing_state for block in trainer.blocks)
        return trainer.has_pending_gradients and (self._world.open or not has_state)

    def _delays_meeting(self) -> bool:
        is_taken_in = self._is_alone and self._world.is_interrupted()  # by the members that it had lost
        return self._ends_run() or is_taken_in or (not self._others and self._world.change_agreed())

    def _is_dropped_elsewhere(self, t: int) -> bool:
        return any(message.tag.step == t for message in self._world.inbox(DROP))

    async def _run[T](
        self, t: int, work: Awaitable[T], can_give_up: Callable[[], bool], yield_after_s: float = math.inf
    ) -> T:
        world = self._world
        task = asyncio.current_task()
        assert task is not None
        is_dropped = False
        yields_at = world.now() + yield_after_s

        def is_unwanted() -> bool:
            return self._should_stop() or (world.now() >= yields_at and self._delays_meeting())

        async def watch(hooks: ExitStack) -> None:
            nonlocal is_dropped
            await world.sleep(DROP_AFTER_S)
            while not (self._is_dropped_elsewhere(t) or (is_unwanted() and can_give_up())):
                await world.sleep(POLL_S)
            is_dropped = True
            task.cancel()  # from now on it starts no update
            self._abort_passes(hooks)

        with ExitStack() as hooks:
            watcher = world.spawn(watch(hooks), "dropping")
            try:
                return await work
            except asyncio.CancelledError:
                if not is_dropped or task.uncancel():
                    raise
            except Exception as error:
                if not is_data_failure(error) or t == self._history.first:
                    raise
                self._history.record_error(error)
            finally:
                watcher.cancel()
        world.event("dropped", step=t)
        await self._tell_others(t)
        raise Dropped

    def _abort_passes(self, hooks: ExitStack) -> None:
        """Make a pass that is running fail at its next module or gradient. Streaming does not recover from that, so a
        worker that streams its weights and stays in the run completes the pass."""
        offload = self._parts.offload
        if offload is not None and offload.streams and not self._should_stop():
            return
        for module in self._model.modules():
            if not isinstance(module, ScriptModule):
                hooks.enter_context(module.register_forward_pre_hook(_abort))
        for block in self._parts.trainer.blocks:
            hooks.callback(setattr, block, "on_gradient", block.on_gradient)
            block.on_gradient = _abort

    async def _tell_others(self, t: int) -> None:
        world = self._world
        if self._parts.mixing.traits.replicas_equal:
            for peer in self._others:
                await world.send(peer, Tag(DROP, t), only_bytes(0))
        if not world.open:  # they may still need this worker's messages of the step before
            for peer in self._others:
                await world.recv(Tag(DROP, t), source=peer)

    def _restore(self, buffers: dict[str, Tensor]) -> None:
        for name, value in buffers.items():
            buffer = self._model.get_buffer(name)
            if buffer.shape == value.shape:
                fill(buffer, value)
            else:
                buffer.data = value


def _abort(*arguments: object) -> NoReturn:
    raise Dropped
