"""Hooks that connect one of the user's optimizers to a synchronisation algorithm.

They run in the user's thread, inside ``backward()`` and ``optimizer.step()``. Only ``step()`` advances the step count.

* *Parameter* algorithms (gossip) communicate between steps. ``step()`` waits for the averaged parameters, writes them,
  lets the optimizer apply the local gradients, and starts the next exchange. Algorithms that average after the update
  (local SGD, in some steps) are waited for at the end of ``step()``.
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

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Variable
from torch.autograd.graph import Node

from shoal.core.state import Block, Watch
from shoal.core.state.lending import gather, lent, scatter
from shoal.dropin.background import Background
from shoal.dropin.island import Island
from shoal.dropin.optimizers import parameters_of
from shoal.dropin.rounds import Parked, Rounds, Until
from shoal.errors import UserError
from shoal.mixing import Mixing
from shoal.mixing._protocol import LocalStep
from shoal.utils.gpu import Event
from shoal.utils.tensors import held

MakeMixing = Callable[[Sequence[Block], LocalStep], Mixing]


class Stepping:
    """The hooks and exchange state of one optimizer.

    Args:
        numbered: (index in the model, bucket) for the optimizer's trainable parameters.
        make_mixing: builds the algorithm; called again after parameters are replaced, to drop stale state.
        island: decides which buckets this process exchanges; it receives the others from their carriers.
        may_sync: false inside ``no_sync``.
        weight: this process's weight in the gradient mean.
    """

    def __init__(
        self,
        background: Background,
        optimizer: torch.optim.Optimizer,
        numbered: Sequence[tuple[int, Block]],
        make_mixing: MakeMixing,
        island: Island,
        may_sync: Callable[[], bool],
        weight: Callable[[], float],
    ) -> None:
        self.paused = False
        self.blocks = blocks = tuple(block for _, block in numbered)
        self._carried = tuple(block for number, block in numbered if island.carries(number))
        self._island, self._numbered = island, tuple(numbered)
        self._background, self._optimizer, self._may_sync = background, optimizer, may_sync
        self._weight = weight
        self._rounds = Rounds(background.world, partial(make_mixing, self._carried))
        self._traits = traits = self._rounds.mixing.traits
        self._lent = {
            p: (piece.name, _memory(p))
            for block in blocks
            for p, piece in zip(block.params, block.spec.slices, strict=True)
        }
        lent.update(dict.fromkeys(self._lent, True))
        self._watch = Watch(self._carried)
        self._gathered: set[Block] = set()  # buckets whose gradient exchange has started
        self._computed = False  # autograd has added to a gradient since the last step
        self._exchanged = False  # the result of the exchange is in the parameters or their gradients
        self._passes: set[int] = set()  # autograd task ids of the running, nested backward passes
        self._early: bool | None = None  # whether buckets may start during backward; None until the first pass ends
        self._withheld: list[tuple[Tensor, Tensor]] = []
        self._written = self._begun = self._writes()  # after the last step, and just before the optimizer's update
        self._hooks = [optimizer.register_step_pre_hook(self._before), optimizer.register_step_post_hook(self._after)]
        if traits.gradients:
            for block in self.blocks:
                for k, p in enumerate(block.params):
                    self._hooks.append(p.register_post_accumulate_grad_hook(partial(self._on_gradient, block, k)))
        self._fused = bool(getattr(optimizer, "_step_supports_amp_scaling", False))
        optimizer._step_supports_amp_scaling = True  # type: ignore[attr-defined]  # GradScaler then always calls step()
        background.at_end.append(self._end)
        background.until_done()  # the first exchange may read parameters before this thread synchronises again

    @property
    def t(self) -> int:
        """Number of optimizer steps taken."""
        return self._rounds.t

    def unhook(self) -> None:
        """Remove the hooks, and free the parameters for another wrapper."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for p in self._lent:
            lent.pop(p, None)
        self._optimizer._step_supports_amp_scaling = self._fused  # type: ignore[attr-defined]

    def moments(self) -> list[Tensor]:
        """The optimizer's elementwise state tensors, in parameter order."""
        found: list[Tensor] = []
        for p in parameters_of(self._optimizer):
            state = self._optimizer.state.get(p, {})
            found += [state[key] for key in sorted(state, key=str) if _is_like(state[key], p)]
        return found

    def halt(self) -> None:
        """Drop the exchange in flight before parameters are replaced. All peers must call this at the same step."""
        self._background.call(self._leave())
        self._gathered.clear()
        self._exchanged = False

    def restart(self, t: int | None = None) -> None:
        """After `halt`, continue from the current parameters at step `t`, as a new run would."""
        if t is not None:
            self._rounds.t = t
        for block in self.blocks:
            block.fetch()
        self._background.until_done()
        self._rounds.renew()
        self._written = self._writes()

    def settle(self) -> None:
        """Wait until no exchange reads the parameters before the next step. All peers must call this."""
        self._background.call(self._settle())

    async def _settle(self) -> None:
        await self._rounds.finished()
        await self._rounds.mixing.settle()

    async def _leave(self) -> None:
        await self._rounds.stop()
        await self._rounds.mixing.leave()

    async def _end(self) -> None:
        """Finish after the last step. Under an asynchronous algorithm, other workers may still have steps to do."""
        await (self._leave() if self._traits.asynchronous else self._rounds.stop())

    # ------------------------------------------------------------------------------------------ backward pass

    def _on_gradient(self, block: Block, k: int, p: Tensor) -> None:
        """Hook: autograd has added to the gradient of the bucket's parameter `k`."""
        if torch._C._current_graph_task_id() not in self._passes:
            self._watch_backward()
        if block in self._gathered:
            self._cancel_exchange()
        if self._early and self._may_sync():
            self._watch.hear(block, k)

    def _watch_backward(self) -> None:
        """Register a callback for the end of the current backward pass, once."""
        number = torch._C._current_graph_task_id()
        if number not in self._passes:
            self._passes.add(number)
            self._computed = True
            self._watch.arm(self._start)
            Variable._execution_engine.queue_callback(self._after_backward)  # type: ignore[attr-defined]

    def _after_backward(self) -> None:
        """Callback at the end of a backward pass. After the outermost one, start all buckets.

        The wait is queued behind other optimizers' callbacks: a process that used none of these parameters starts
        their buckets after those optimizers'.
        """
        around = torch._C._current_autograd_node()  # the node whose backward started this pass, if it is nested
        if around is not None:
            self._early = False
            for node, _ in around.next_functions:  # the enclosing pass continues at these nodes
                if node is not None:
                    _when_reached(node, self._watch_backward)
            return
        self._passes.clear()
        self._early = self._early is not False
        if self._may_sync():
            self.launch()
            Variable._execution_engine.queue_callback(self.exchange)  # type: ignore[attr-defined]

    def _cancel_exchange(self) -> None:
        """Cancel the exchange, which new gradients have made stale."""
        if self._gathered:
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
        gather(block, self._weight() if self._any_gradient() else 0.0)
        self._gathered.add(block)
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
            for block, base in self._run(self._carried, "parked"):
                if base is not None:
                    block.step(base)  # in this thread, whose stream has read the old parameters
            self._island.share([(number, block.x) for number, block in self._numbered])
        self._exchanged = True

    def _scatter_means(self) -> None:
        """Write each bucket's mean gradients as they arrive, while other buckets are still in flight."""
        left, sparse = len(self._carried), isinstance(self._optimizer, torch.optim.SparseAdam)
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
        self._withhold([p for p in self._lent if p.grad is not None])

    def _withhold(self, held: Sequence[Tensor]) -> None:
        """Hide these parameters' gradients until `_after`."""
        self._withheld = [(p, p.grad) for p in held]  # type: ignore[misc]  # all have one
        for p in held:
            p.grad = None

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
        return any(p.grad is not None and _any(p.grad) for p in chain(self._lent, self._island.model.parameters()))

    def _fence(self) -> Event | None:
        gpu = self._background.world.gpu
        return None if gpu is None else gpu.event()

    # --------------------------------------------------------------------------------------------------- step

    def _before(
        self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Step pre-hook: complete the exchange that the step depends on.

        A closure is evaluated first, at the parameters before averaging, and the optimizer gets its loss.
        """
        if self.paused:
            raise UserError("optimizer.step() while the model holds the mean", hint="leave averaged() first")
        if kwargs.get("closure") is not None:
            kwargs = {**kwargs, "closure": self._evaluated(kwargs["closure"])}
        args = tuple(self._evaluated(argument) if callable(argument) else argument for argument in args)
        self._check()
        if self._traits.owns_optimizer and getattr(optimizer, "grad_scale", None) is not None:
            raise UserError("GradScaler does not work with algorithms that replace AdamW", hint="use bfloat16 instead")
        self._exchange()
        self._apply_scaler(optimizer)
        self._begun = self._writes()
        return args, kwargs

    def _after(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Step post-hook: release the buckets' updates.

        If they only read the parameters, as gossip does to send them, the wait is deferred to the next step.
        """
        for p, gradient in self._withheld:
            p.grad = gradient
        self._withheld = []
        for block in self.blocks:
            block.fetch()
        if self._traits.hides:
            self._background.soon(partial(self._rounds.release, self._fence()))
        else:
            self._run((), "finished")
            self._island.share([(number, block.x) for number, block in self._numbered])
        self._gathered.clear()
        self._exchanged = self._computed = False
        self._written = self._writes()
        self._rounds.t += 1
        if self._traits.asynchronous:
            self._run((), "begun")

    def _apply_scaler(self, optimizer: torch.optim.Optimizer) -> None:
        """Do what `GradScaler` delegates to optimizers that support scaling: unscale, and skip non-finite gradients.

        The step's exchange is applied either way, so that no process falls a step behind.
        """
        found: Tensor | None = getattr(optimizer, "found_inf", None)
        if found is None or self._fused:
            return
        scale: Tensor | None = getattr(optimizer, "grad_scale", None)
        optimizer.found_inf = optimizer.grad_scale = None  # type: ignore[attr-defined]  # done here
        held: list[Any] = [p for p in parameters_of(optimizer) if p.grad is not None]
        if float(found):
            self._withhold(held)
            return
        if scale is not None:
            for p in held:
                p.grad.mul_(scale.double().reciprocal().float().to(p.grad.device))

    def _check(self) -> None:
        """Raise `UserError` if the model or the optimizer has changed since wrapping."""
        for p in parameters_of(self._optimizer):
            if p.grad is not None and p not in self._lent:
                raise UserError(
                    f"{type(self._optimizer).__name__} has gained a parameter of shape {tuple(p.shape)}",
                    hint="unfreeze and add parameters before wrapping the model",
                )
        for p, (name, memory) in self._lent.items():
            if _memory(p) != memory:
                raise UserError(
                    f"parameter {name!r} has left its bucket: the model was moved or cast after it was wrapped",
                    hint="call model.to(...), .half() and load_state_dict(assign=True) before wrapping it",
                )
        self.check_written()

    def check_written(self) -> None:
        """Raise `UserError` if parameters were modified while they were being sent."""
        if not self._traits.gradients and self._writes() != self._written:
            raise UserError(
                f"parameters were changed between steps, while being exchanged for step {self.t}",
                hint="change them in a step post-hook registered before wrapping, or call the wrapper's "
                "load_state_dict on all processes",
            )

    def _writes(self) -> int:
        """Counts in-place writes of parameters that autograd knows of."""
        return sum(p._version for p in self._lent)

    def _evaluated(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Call `closure` now, and return a single-use closure that gives its loss."""
        with torch.enable_grad():
            losses = [closure()]

        def once() -> Any:
            hint = "use an optimizer that evaluates it once per step, before it changes anything"
            if not losses:
                raise UserError("the optimizer evaluates its closure twice, each time at other parameters", hint=hint)
            if self._writes() != self._begun:
                raise UserError("the optimizer evaluates its closure at parameters that it has changed", hint=hint)
            return losses.pop()

        return once


def _when_reached(node: Node, then: Callable[[], None]) -> None:
    """Call `then` once, when autograd reaches `node`."""

    def reached(gradients: Any) -> None:
        handle.remove()
        then()

    handle = node.register_prehook(reached)


def _memory(p: Tensor) -> tuple[int, torch.dtype]:
    return held(p).data_ptr(), p.dtype


def _is_like(value: Any, p: Tensor) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and value.shape == p.shape and p.ndim > 0


def _any(gradient: Tensor) -> bool:
    """Whether any element is non-zero."""
    return bool((gradient.coalesce().values() if gradient.is_sparse else gradient).any())
