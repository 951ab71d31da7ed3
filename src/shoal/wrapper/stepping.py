"""Hooks that connect one of the user's optimizers to a synchronisation algorithm.

They run in the user's thread, inside ``backward()`` and ``optimizer.step()``. Only ``step()`` advances the step count.

* *Parameter* algorithms (gossip) communicate between steps. ``step()`` waits for the averaged parameters, writes them
  and lets the optimizer apply the local gradients. The next exchange starts with the next forward pass, so whatever
  the loop writes to the parameters until then is part of the step. A later write would be lost in the average: that
  average is dropped, and from then on exchanges start in ``step()``. Algorithms that average after the update (local
  SGD, in some steps) are waited for at the end of ``step()``.
* *Optimizer* algorithms (1-bit Adam) perform the whole update in ``step()`` with the hyperparameters of the loop's
  AdamW, which then does nothing.
* *Gradient* algorithms (all-reduce) start each bucket as soon as its gradients are complete, overlapping the backward
  pass. When ``backward()`` returns, ``p.grad`` is the mean. Later gradients (a second backward pass, or accumulation
  that ended inside ``no_sync``) make the exchange stale: it is cancelled and repeated, on top of the mean, at the end
  of that pass or in ``step()``. A forgotten ``no_sync`` thus costs traffic but never a gradient. With nested backward
  passes (re-entrant activation checkpointing) any of them may add to a gradient, so all buckets start after the
  outermost one.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from shoal.core.state import Block, Watch
from shoal.core.state.wrapped_blocks import gather, scatter, wrapped_parameters
from shoal.devices.gpu import Event
from shoal.devices.torch_private import after_backward, current_backward_id, current_node
from shoal.errors import UserError
from shoal.mixing import Mixing
from shoal.mixing._protocol import LocalStep
from shoal.wrapper.background import Background
from shoal.wrapper.direct import DirectSum
from shoal.wrapper.island import Island
from shoal.wrapper.missed_steps import MissedSteps
from shoal.wrapper.optimizers import parameters_of
from shoal.wrapper.rounds import Parked, Rounds, Until
from shoal.wrapper.steps import Steps
from shoal.wrapper.writes import Writes

Numbered = Sequence[tuple[int, Block]]
"""Buckets, each with its index in the model."""


class Owner(Protocol):
    """What a `Stepping` needs of its replica."""

    background: Background
    island: Island  # decides which buckets this process exchanges; it receives the others from their carriers
    syncing: bool  # false inside ``no_sync``
    batch_weight: float  # this process's weight in the gradient mean

    @property
    def holds_mean(self) -> bool: ...
    def make_mixing(self, blocks: Sequence[Block], local_step: LocalStep) -> Mixing: ...
    def prepare_step(self) -> None: ...


class Stepping:
    """The hooks and exchange state of one optimizer.

    Args:
        numbered: the buckets of the optimizer's trainable parameters.
        direct: sums the gradients instead of the algorithm.
    """

    def __init__(
        self, owner: Owner, optimizer: torch.optim.Optimizer, numbered: Numbered, direct: DirectSum | None
    ) -> None:
        self.optimizer, self.direct = optimizer, direct
        self.sends_late = False
        """The loop writes parameters during its passes, so exchanges start in ``step()``."""
        self.in_flight = False
        """The parameters have been released for the next step's exchange."""
        self._owner, self._background, self._island = owner, owner.background, owner.island
        self._numbered: Numbered = ()
        self._set_blocks(numbered)
        self._rounds = Rounds(self._background.world, lambda local_step: owner.make_mixing(self._carried, local_step))
        self._traits = self._rounds.mixing.traits
        self._gathered: set[Block] = set()  # buckets whose gradient exchange has started
        self._computed = False  # autograd has added to a gradient since the last step
        self._exchanged = False  # the result of the exchange is in the parameters or their gradients
        self._passes: set[int] = set()  # autograd task ids of the running, nested backward passes
        self._early: bool | None = None  # whether buckets may start during backward; None until the first pass ends
        self._unsent = False  # the last step's updates are still parked
        self._sent_by_pass = False  # a forward or backward pass has released them
        self._stale: set[Block] = set()  # buckets that were written after their release
        self._missed = MissedSteps(optimizer, lambda p: id(p) in self._ids)
        self._hooks: list[RemovableHandle] = []
        self._hook(self.blocks)
        self.steps = Steps.of(optimizer)
        self.steps.add(self)
        self._background.at_end.append(self._end)
        self._background.until_done()  # the first exchange may read parameters before this thread synchronises again

    def _set_blocks(self, more: Numbered) -> None:
        self._numbered = (*self._numbered, *more)
        self.blocks = tuple(block for _, block in self._numbered)
        self._carried = tuple(block for number, block in self._numbered if self._island.carries(number))
        self._parameters = [p for block in self.blocks for p in block.params]
        self._ids = set(map(id, self._parameters))
        self._watch, self._writes = Watch(self._carried), Writes(self.blocks)
        wrapped_parameters.update(dict.fromkeys(self._parameters, id(self.optimizer)))
        if self.direct is not None:
            self.direct.add([block for _, block in more])

    def _hook(self, blocks: Sequence[Block]) -> None:
        for block in blocks:
            if not self._traits.gradients:
                self._hooks.append(block.params[0].register_post_accumulate_grad_hook(self._on_local_gradient))
                continue
            for k, p in enumerate(block.params):
                self._hooks.append(p.register_post_accumulate_grad_hook(partial(self._on_gradient, block, k)))

    @property
    def t(self) -> int:
        """Number of optimizer steps taken."""
        return self._rounds.t

    def new_parameters(self) -> list[torch.nn.Parameter]:
        """The optimizer's trainable parameters that no wrapper trains, because they were unfrozen or added."""
        return [
            p
            for p in parameters_of(self.optimizer)
            if p.requires_grad and id(p) not in self._ids and p not in wrapped_parameters
        ]

    def extend(self, more: Numbered) -> None:
        """Train more buckets from this step on. All peers must call this at the same step."""
        self.halt()
        self._set_blocks(more)
        self._hook([block for _, block in more])
        self.restart()

    def unhook(self) -> None:
        """Remove the hooks, and free the parameters for another wrapper."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        self._missed.close()
        for p in self._parameters:
            wrapped_parameters.pop(p, None)
        self._parameters = []
        self.steps.remove(self)
        self.use_ring()

    def use_ring(self) -> None:
        """Stop using `direct`."""
        if self.direct is not None:
            self.direct.close()
        self.direct = None

    def moments(self) -> list[Tensor]:
        """The optimizer's elementwise state tensors, in parameter order."""
        found: list[Tensor] = []
        for p in parameters_of(self.optimizer):
            state = self.optimizer.state.get(p, {})
            found += [state[key] for key in sorted(state, key=str) if _is_like(state[key], p)]
        return found

    def halt(self) -> None:
        """Drop the exchange in flight before parameters are replaced. All peers must call this at the same step."""
        self.send()
        if self.direct is not None:
            self.direct.abandon()
        self._background.call(self._leave())
        self._gathered.clear()
        self._stale.clear()
        self._exchanged = self.in_flight = False

    def restart(self, t: int | None = None) -> None:
        """After `halt`, continue from the current parameters at step `t`, as a new run would."""
        if t is not None:
            self._rounds.t = t
        for block in self.blocks:
            block.fetch()
        self._background.until_done()
        self._rounds.renew()
        self._writes.take()

    def settle(self) -> None:
        """Wait until no exchange reads the parameters. If any peer has called `send`, all must have."""
        self._background.call(self._settle())

    async def _settle(self) -> None:
        await self._rounds.finished()
        await self._rounds.mixing.settle()

    async def _leave(self) -> None:
        await self._rounds.stop()
        await self._rounds.mixing.leave()

    async def _end(self) -> None:
        """Finish after the last step. Under an asynchronous algorithm, other workers may still have steps to do."""
        if self._unsent:  # a peer that has begun another pass waits for this message
            self._rounds.release(None)
        await (self._leave() if self._traits.asynchronous else self._rounds.stop())

    # ------------------------------------------------------------------------------------------ between steps

    def begin_pass(self) -> None:
        """A forward or backward pass begins, so the loop has finished writing the parameters."""
        if self._unsent and not self.sends_late:
            self.send()
            self._sent_by_pass = True

    def send(self) -> None:
        """Release the last step's updates, unless that has happened. Does not wait."""
        if self._unsent:
            self.absorb_writes()
            self._unsent, self._sent_by_pass, self.in_flight = False, False, True
            self._background.soon(partial(self._rounds.release, self._fence()))

    def absorb_writes(self, *, load: bool = False) -> None:
        """Continue from what has been written to the parameters.

        Args:
            load: they were loaded from a checkpoint, which is not a habit of the loop.

        Raises:
            UserError: a parameter was moved or cast, or written while peers may average with it.
        """
        written = self._writes.take()
        if self._traits.gradients:  # nothing reads the parameters in the background
            return
        for block in self.blocks if self._unsent else written:
            block.fetch()
        if written and not self._unsent:
            self._background.until_done()
        if not written or not self.in_flight:
            return
        if self._traits.asynchronous:
            raise UserError(
                "parameters were changed between steps, while an asynchronous algorithm's peers may average with them",
                hint="change them with load_state_dict on all processes, or use a synchronous algorithm such as gossip",
            )
        self._stale |= written
        if self._sent_by_pass and not load and not self.sends_late:
            self.sends_late = True
            warnings.warn(
                "parameters were changed between the forward pass and step(), so their exchange no longer overlaps "
                "with computation: if you can, change them after step() and before the next forward pass",
                stacklevel=1,
            )

    # ------------------------------------------------------------------------------------------ backward pass

    def _on_local_gradient(self, p: Tensor) -> None:
        """Hook of an algorithm that does not exchange gradients; it covers loops that bypass the wrapper's forward."""
        self.steps.outside()
        self._missed.gradient(p)
        if not self._owner.holds_mean:
            self.begin_pass()

    def _on_gradient(self, block: Block, k: int, p: Tensor) -> None:
        """Hook: autograd has added to the gradient of the bucket's parameter `k`."""
        if current_backward_id() not in self._passes:
            self._watch_backward()
        if block in self._gathered:
            self._cancel_exchange()
        if self._early and self._owner.syncing:
            self._watch.note_gradient(block, k)

    def _watch_backward(self) -> None:
        """Register a callback for the end of the current backward pass, once."""
        number = current_backward_id()
        if number not in self._passes:
            self._passes.add(number)
            self._computed = True
            self._watch.arm(self._start)
            self.steps.outside()
            after_backward(self._after_backward)

    def _after_backward(self) -> None:
        """Callback at the end of a backward pass. After the outermost one, start all buckets.

        The wait is queued behind other optimizers' callbacks: a process that used none of these parameters starts
        their buckets after those optimizers'.
        """
        around = current_node()  # the node whose backward started this pass, if it is nested
        if around is not None:
            self._early = False
            for node, _ in around.next_functions:  # the enclosing pass continues at these nodes
                if node is not None:
                    _when_reached(node, self._watch_backward)
            return
        self._passes.clear()
        self._early = self._early is not False
        if self._owner.syncing:
            self.launch()
            after_backward(self.exchange)

    def _cancel_exchange(self) -> None:
        """Cancel the exchange, which new gradients have made stale."""
        if self.direct is not None:
            self.direct.abandon()
        elif self._gathered:
            self._background.call(self._rounds.abandon())
        self._gathered.clear()
        self._exchanged = False

    def launch(self) -> None:
        """Under a gradient algorithm, start all remaining buckets, even if this process has no gradients."""
        if self._traits.gradients:
            for block in self._carried:
                if block not in self._gathered:
                    self._start(block)

    def _start(self, block: Block) -> None:
        gather(block, self._owner.batch_weight if self._any_gradient() else 0.0)
        self._gathered.add(block)
        if self.direct is not None:
            self.direct.start(block, self.t)
        else:
            self._background.soon(partial(self._rounds.start, block, self._fence()))

    def exchange(self) -> None:
        """Wait for `launch`; afterwards ``p.grad`` is the mean."""
        if self._traits.gradients:
            self._exchange()

    def _exchange(self) -> None:
        """Run all buckets' updates up to their local step and apply the results, once per step."""
        if self._exchanged:
            return
        if self._traits.owns_optimizer:
            self._step_in_algorithm()
        elif self._traits.gradients:
            self.launch()
            self._scatter_means()
        else:
            self.send()
            for block, base in self._run(self._carried, "parked"):
                if base is not None and block not in self._stale:
                    block.step(base)  # in this thread, whose stream has read the old parameters
            self._island.share([(number, block.x) for number, block in self._numbered])
        self._exchanged = True

    def _scatter_means(self) -> None:
        """Write each bucket's mean gradients as they arrive, while other buckets are still in flight."""
        left, sparse = len(self._carried), isinstance(self.optimizer, torch.optim.SparseAdam)
        if self.direct is not None:
            for block in self.direct.results():
                scatter(block, sparse=sparse)
            return
        while left:
            news = self._run((), "news")
            for block, _ in news:
                scatter(block, sparse=sparse)
            left -= len(news)

    def _step_in_algorithm(self) -> None:
        """Let the algorithm perform the update, and hide the gradients so that the optimizer does nothing."""
        for block in self.blocks:
            gather(block, 1.0)
        self._run(self._carried, "finished")
        self.steps.hide_gradients(self._parameters)

    def _run(self, blocks: Sequence[Block], until: Until) -> Sequence[Parked]:
        """Call `Rounds.run` on the loop.

        A parameter algorithm reads nothing that this step computed, so it needs no fence before the optimizer's step.
        """
        reads = until != "parked" or self._traits.gradients or self._traits.owns_optimizer
        return self._background.call(self._rounds.run(blocks, self._fence() if reads else None, until), at_once=True)

    def _any_gradient(self) -> bool:
        """Whether this process had any samples in this step; otherwise it is left out of the mean.

        Gradients of another optimizer's parameters and manually set gradients count; zeros from ``zero_grad`` do not.
        """
        if self._computed:
            return True
        return any(
            p.grad is not None and _any(p.grad) for p in chain(self._parameters, self._island.model.parameters())
        )

    def _fence(self) -> Event | None:
        gpu = self._background.world.gpu
        return None if gpu is None else gpu.event()

    # --------------------------------------------------------------------------------------------------- step

    def before_step(self) -> None:
        """Complete the exchange that the step depends on."""
        self._owner.prepare_step()
        self._missed.step()
        if self._traits.owns_optimizer and getattr(self.optimizer, "grad_scale", None) is not None:
            raise UserError("GradScaler does not work with algorithms that replace AdamW", hint="use bfloat16 instead")
        self.absorb_writes()
        self._exchange()

    def after_step(self) -> None:
        """Finish the buckets' updates, or leave them parked if they only send the parameters, as in gossip."""
        if not self._traits.gradients:
            self._writes.take()  # the optimizer's own
        self.in_flight = False
        if self._traits.gradients and self._traits.hides:
            if self.direct is None:
                self._background.soon(partial(self._rounds.release, self._fence()))
        elif self._traits.hides and not self._traits.asynchronous:
            self._unsent = True
        else:
            for block in self.blocks:
                block.fetch()
            self._run((), "finished")
            self._island.share([(number, block.x) for number, block in self._numbered])
        self._gathered.clear()
        self._stale.clear()
        self._exchanged = self._computed = False
        self._rounds.t += 1
        if self._traits.asynchronous:
            self._run((), "begun")
            self.in_flight = True


def _when_reached(node: Node, then: Callable[[], None]) -> None:
    """Call `then` once, when autograd reaches `node`."""

    def reached(gradients: Any) -> None:
        handle.remove()
        then()

    handle = node.register_prehook(reached)


def _is_like(value: Any, p: Tensor) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and value.shape == p.shape and p.ndim > 0


def _any(gradient: Tensor) -> bool:
    """Whether any element is non-zero."""
    return bool((gradient.coalesce().values() if gradient.is_sparse else gradient).any())
