"""One of the user's optimizers, hooked: when its gradients or parameters travel, and what its step waits for.

All of it runs in the user's thread, inside ``backward()`` and ``optimizer.step()``.

* A mixing of *parameters* (gossip) travels between steps. ``step()`` waits for the mix, writes it, lets the optimizer
  step with the local gradients, and launches the next mix. One that averages what the step has led to (local SGD, in
  some steps) is waited for at the end of ``step()``.
* A mixing that is an optimizer itself (1-bit Adam) takes the whole step in ``step()``, with the options of the loop's
  AdamW, which then does nothing.
* A mixing of *gradients* (all-reduce) starts with each block whose gradients are complete, while the backward pass goes
  on; when ``backward()`` returns, ``p.grad`` is the mean. Gradients that come after that (a second backward pass, an
  accumulation that ended inside ``no_sync``) make the exchange stale: it is taken back and done anew, on top of the
  mean, at the end of that pass or in ``step()``. So a forgotten ``no_sync`` costs traffic, never a gradient. Where
  backward passes run inside another one, as with re-entrant checkpointing, any of them may add to a gradient: then all
  blocks start when the outermost is over.

The step is counted by ``optimizer.step()`` alone, whatever was computed before it.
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
    """Args:
    numbered: blocks of the optimizer's parameters that require gradients, by their numbers in the model.
    make_mixing: builds the mixing; called again when parameters were replaced, so nothing old is in flight.
    island: which of the blocks this process mixes; the others' mix comes from those who do.
    may_sync: false inside ``no_sync``.
    weight: of this process's gradients in a mean of gradients.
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
        self._gathered: set[Block] = set()  # their gradients travel, or have
        self._computed = False  # autograd has added to a gradient since the last step
        self._agreed = False  # and what they agreed on is in the parameters or their gradients
        self._passes: set[int] = set()  # autograd's numbers of those that go on, one inside another
        self._early: bool | None = None  # may blocks start during a backward pass? None: the first one will show it
        self._withheld: list[tuple[Tensor, Tensor]] = []
        self._written = self._begun = self._writes()  # when the last step ended, and when the optimizer's own began
        self._hooks = [optimizer.register_step_pre_hook(self._before), optimizer.register_step_post_hook(self._after)]
        if traits.gradients:
            for block in self.blocks:
                for k, p in enumerate(block.params):
                    self._hooks.append(p.register_post_accumulate_grad_hook(partial(self._hear, block, k)))
        self._fused = bool(getattr(optimizer, "_step_supports_amp_scaling", False))
        optimizer._step_supports_amp_scaling = True  # type: ignore[attr-defined]  # GradScaler lets it step in any case
        background.at_end.append(self._end)
        background.until_done()  # the first mix may read parameters before this thread asks for anything else

    @property
    def t(self) -> int:
        """How often the optimizer has stepped."""
        return self._rounds.t

    def unhook(self) -> None:
        """From now on the optimizer steps alone, and others may train its parameters."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for p in self._lent:
            lent.pop(p, None)
        self._optimizer._step_supports_amp_scaling = self._fused  # type: ignore[attr-defined]

    def moments(self) -> list[Tensor]:
        """What the optimizer remembers of each parameter, element by element; of parameters in their order."""
        found: list[Tensor] = []
        for p in parameters_of(self._optimizer):
            state = self._optimizer.state.get(p, {})
            found += [state[key] for key in sorted(state, key=str) if _is_like(state[key], p)]
        return found

    def halt(self) -> None:
        """Parameters will be replaced: forget what is in flight. All peers must do it at the same step."""
        self._background.call(self._leave())
        self._gathered.clear()
        self._agreed = False

    def restart(self, t: int | None = None) -> None:
        """They are, after `halt`: go on from what they are, as a new run does, with step `t`."""
        if t is not None:
            self._rounds.t = t
        for block in self.blocks:
            block.fetch()
        self._background.until_done()
        self._rounds.renew()
        self._written = self._writes()

    def settle(self) -> None:
        """Returns when nothing is read from the parameters any more, before the next step. All peers call it alike."""
        self._background.call(self._settle())

    async def _settle(self) -> None:
        await self._rounds.finished()
        await self._rounds.mixing.settle()

    async def _leave(self) -> None:
        await self._rounds.stop()
        await self._rounds.mixing.leave()

    async def _end(self) -> None:
        """There is no further step; where workers may be steps apart, others have some to do."""
        await (self._leave() if self._traits.asynchronous else self._rounds.stop())

    # ------------------------------------------------------------------------------------------ backward pass

    def _hear(self, block: Block, k: int, p: Tensor) -> None:
        """Autograd has added to the gradient of the block's parameter `k`."""
        if torch._C._current_graph_task_id() not in self._passes:
            self._attend()
        if block in self._gathered:
            self._take_back()
        if self._early and self._may_sync():
            self._watch.hear(block, k)

    def _attend(self) -> None:
        """A backward pass that makes gradients goes on: be told when it is over."""
        number = torch._C._current_graph_task_id()
        if number not in self._passes:
            self._passes.add(number)
            self._computed = True
            self._watch.arm(self._start)
            Variable._execution_engine.queue_callback(self._passed)  # type: ignore[attr-defined]

    def _passed(self) -> None:
        """A backward pass is over. If it was the outermost, let everything travel, and wait for it when the other
        optimizers' does, too.

        Somebody who used none of these parameters comes to them after those."""
        around = torch._C._current_autograd_node()  # whose backward began this pass; the engine is still in it
        if around is not None:
            self._early = False
            for node, _ in around.next_functions:  # the pass around this one goes on there
                if node is not None:
                    _when_reached(node, self._attend)
            return
        self._passes.clear()
        self._early = self._early is not False
        if self._may_sync():
            self.launch()
            Variable._execution_engine.queue_callback(self.exchange)  # type: ignore[attr-defined]

    def _take_back(self) -> None:
        """There are new gradients: what has been exchanged is not the last of this step."""
        if self._gathered:
            self._background.call(self._rounds.abandon())
        self._gathered.clear()
        self._agreed = False

    def launch(self) -> None:
        """Under a mixing of gradients: let all of them travel that do not yet, from a process that may have none."""
        if self._traits.gradients:
            for block in self._carried:
                if block not in self._gathered:
                    self._start(block)

    def _start(self, block: Block) -> None:
        gather(block, self._weight() if self._any_gradient() else 0.0)
        self._gathered.add(block)
        self._background.soon(partial(self._rounds.start, block, self._fence()))

    def exchange(self) -> None:
        """What `launch` is waited for with: afterwards ``p.grad`` is the mean."""
        if self._traits.gradients:
            self._exchange()

    def _exchange(self) -> None:
        """Let all blocks' updates come to their local step, and take over what they agreed on; once."""
        if self._agreed:
            return
        if self._traits.owns_optimizer:
            self._step_for()
        elif self._traits.gradients:
            self.launch()
            self._take_means()
        else:
            for block, base in self._run(self._carried, "parked"):
                if base is not None:
                    block.step(base)  # in this thread, whose stream has read the old parameters
            self._island.share([(number, block.x) for number, block in self._numbered])
        self._agreed = True

    def _take_means(self) -> None:
        """Hand out the mean gradients of every block as they come, while the others still travel."""
        left, sparse = len(self._carried), isinstance(self._optimizer, torch.optim.SparseAdam)
        while left:
            news = self._run((), "news")
            for block, _ in news:
                scatter(block, sparse=sparse)
            left -= len(news)

    def _step_for(self) -> None:
        """The mixing takes the optimizer's step; the optimizer finds no gradient and does nothing."""
        for block in self.blocks:
            gather(block, 1.0)
        self._run(self._carried, "finished")
        self._withhold([p for p in self._lent if p.grad is not None])

    def _withhold(self, held: Sequence[Tensor]) -> None:
        """Until `_after` these have no gradient."""
        self._withheld = [(p, p.grad) for p in held]  # type: ignore[misc]  # all have one
        for p in held:
            p.grad = None

    def _run(self, blocks: Sequence[Block], until: Until) -> Sequence[Parked]:
        """`Rounds.run`, in one visit to the loop. What it hands out may be used here.

        A mixing of parameters reads none of what this step has computed, so before the optimizer's step it need not
        wait for that."""
        reads = until != "parked" or self._traits.gradients or self._traits.owns_optimizer
        return self._background.call(self._rounds.run(blocks, self._fence() if reads else None, until), at_once=True)

    def _any_gradient(self) -> bool:
        """Has this process any sample in this step? One without is left out of the mean.

        It has one also if only parameters of another optimizer were used, or gradients were not made by ``backward()``;
        but zeros that ``zero_grad`` has left are none."""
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
        """Before the optimizer steps: everything that its step starts from has arrived.

        A closure is evaluated here, at the parameters that no mix has reached yet; the optimizer gets its loss."""
        if self.paused:
            raise UserError("optimizer.step() while the model holds the mean", hint="leave averaged() first")
        if kwargs.get("closure") is not None:
            kwargs = {**kwargs, "closure": self._evaluated(kwargs["closure"])}
        args = tuple(self._evaluated(argument) if callable(argument) else argument for argument in args)
        self._check()
        if self._traits.owns_optimizer and getattr(optimizer, "grad_scale", None) is not None:
            raise UserError("a mixing that is an AdamW itself and a GradScaler", hint="use bfloat16, which needs none")
        self._exchange()
        self._heed_scaler(optimizer)
        self._begun = self._writes()
        return args, kwargs

    def _after(self, optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """The optimizer has stepped: release the blocks, for what the mixing does then.

        Where it only reads parameters, as gossip does, which sends them, nobody waits for that: the next step will."""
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
        self._agreed = self._computed = False
        self._written = self._writes()
        self._rounds.t += 1
        if self._traits.asynchronous:
            self._run((), "begun")

    def _heed_scaler(self, optimizer: torch.optim.Optimizer) -> None:
        """What `GradScaler` leaves to an optimizer that says it supports scaling: to unscale, and to leave out
        gradients that are not finite. The mix of the step is taken all the same, so nobody falls a step behind."""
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
        """Raises:
        UserError: the model or the optimizer is not what it was when it was wrapped.
        """
        for p in parameters_of(self._optimizer):
            if p.grad is not None and p not in self._lent:
                raise UserError(
                    f"{type(self._optimizer).__name__} has gained a parameter of shape {tuple(p.shape)}",
                    hint="unfreeze and add parameters before wrapping the model",
                )
        for p, (name, memory) in self._lent.items():
            if _memory(p) != memory:
                raise UserError(
                    f"parameter {name!r} has left its block: the model was moved or cast after it was wrapped",
                    hint="call model.to(...), .half() and load_state_dict(assign=True) before wrapping it",
                )
        self.check_written()

    def check_written(self) -> None:
        """Raises:
        UserError: somebody has written parameters that travel.
        """
        if not self._traits.gradients and self._writes() != self._written:
            raise UserError(
                f"parameters were changed between steps, while their mix of step {self.t} travelled",
                hint="change them in a step post-hook that is registered before wrapping, or by load_state_dict of the "
                "wrapper, on all processes",
            )

    def _writes(self) -> int:
        """Counts in-place writes of parameters that autograd knows of."""
        return sum(p._version for p in self._lent)

    def _evaluated(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """A closure that gives the loss of `closure`, which is called now, once."""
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
    """Call `then` when autograd comes to `node`, once."""

    def reached(gradients: Any) -> None:
        handle.remove()
        then()

    handle = node.register_prehook(reached)


def _memory(p: Tensor) -> tuple[int, torch.dtype]:
    return held(p).data_ptr(), p.dtype


def _is_like(value: Any, p: Tensor) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point() and value.shape == p.shape and p.ndim > 0


def _any(gradient: Tensor) -> bool:
    """Is any element not zero?"""
    return bool((gradient.coalesce().values() if gradient.is_sparse else gradient).any())
