"""Gradient clipping by the global norm and the finiteness check, which both need the gradients of all buckets.

With either in use, no update starts before the step's last bucket has its gradient; communication still overlaps with
the backward pass. Under all-reduce the norm is that of the mean gradient, so all workers clip or skip alike. Under
gossip it is each worker's own. In float16 the same decision drives the loss scale.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce

import torch

from shoal.core.decisions import decide_at_leader
from shoal.core.state.block import Block, square_norms
from shoal.core.state.loss_scale import MINIMUM, LossScale, newest
from shoal.core.world import Key, Peer, Tag, Task, Work, World
from shoal.errors import Diverged, Late, ShoalError

DEADLINE_S = 600.0
TICKS = 10
"""The deadline is counted in this many sleeps, so a suspension of the machine uses up only one of them."""


@dataclass(slots=True)
class _Round:
    """The state of one step's decision. A bucket that has arrived is in `squares` or, with its wire, `unmeasured`."""

    unmeasured: dict[Key, torch.Tensor | None] = field(default_factory=dict)
    squares: dict[Key, float] = field(default_factory=dict)
    opened: asyncio.Event = field(default_factory=asyncio.Event)
    timer: asyncio.TimerHandle | Task[None] | None = None
    scale: float = 1.0
    error: ShoalError | None = None

    def has(self, block: Block) -> bool:
        return block.key in self.squares or block.key in self.unmeasured


class Gate:
    """Gradient clipping and finiteness check: decides one scale per step for the gradients of all `blocks`.

    The norm covers the mean gradients of all this worker's buckets. Squares are added in the order of `blocks`, so the
    result does not depend on the order of arrival. Each step has its own sum.

    Args:
        blocks: all of this worker's buckets; each calls `scale` once per step.
        clip: the largest allowed norm; larger gradients are scaled by ``clip / (norm + 1e-6)``, as in
            `torch.nn.utils.clip_grad_norm_`. None: no clipping.
        refuse_nonfinite: skip a step whose gradients hold NaN or infinity, with an event ``nonfinite(step, mine)``;
            `mine` says that this worker's own gradient was at fault, not only the sum.
        max_bad_steps: after this many skipped steps in a row the run has diverged. In an elastic run of whole models,
            only a member that has caused them all ends then; the others skip up to as many again.
        deadline_s: how long a bucket waits for the next bucket of its step.
        route: the devices that hold the model's buckets, including this one. The norm covers all of them.
        copies: all owners of a bucket are in `route` and hold the same gradient, so only the first one counts it.
        scaling: scale the loss. While the scale can still be lowered, a non-finite gradient is an overflow: the step is
            skipped with an event ``overflow(step, scale)``, and does not count as a bad step.
    """

    def __init__(
        self,
        world: World,
        blocks: Sequence[Block],
        *,
        clip: float | None = None,
        refuse_nonfinite: bool = True,
        max_bad_steps: int = 10,
        deadline_s: float = DEADLINE_S,
        route: Sequence[Peer] = (),
        copies: bool = False,
        scaling: bool = False,
    ) -> None:
        self._route = tuple(sorted(route)) or (world.me,)
        self._counted = [block.key for block in blocks if not copies or block.owners.peers[0] == world.me]
        self._world, self._blocks = world, tuple(blocks)
        self._clip, self._refuse = clip, refuse_nonfinite
        self._max_bad_steps, self._deadline_s = max_bad_steps, deadline_s
        self._rounds: dict[int, _Round] = {}
        self._bad_steps = 0
        self._own_bad_steps = 0
        self._scaling = scaling
        self._loss_scale: LossScale | None = None
        self.refused: dict[Peer, str] = {}
        """Peer whose contribution the synchronisation algorithm rejected → the first reason."""
        self.decided: tuple[int, float] | None = None
        """The last decided step, and the scale of its gradients."""
        self.defers: Callable[[Diverged], bool] = lambda error: False
        """Whether the caller deals with a divergence after the step, which is then only skipped."""

    def refuse(self, peer: Peer, t: int, why: str) -> None:
        """Log, once per peer, that the contribution of `peer` to step `t` is unusable."""
        if peer not in self.refused:
            self.refused[peer] = why
            self._world.event("refused", step=t, source=peer, why=why)

    async def loss_scale(self, t: int) -> float:
        """The factor for the loss of step `t`. All devices of the route call this before the step.

        They agree once, since one may be new or hold no bucket. From then on they make the same decisions.
        """
        if not self._scaling:
            return 1.0
        found = newest(filter(None, (self._loss_scale, *(block.loss_scale for block in self._blocks))))
        if self._loss_scale is None and len(self._route) > 1:
            mine = torch.tensor([found.value, found.since], dtype=torch.float64)
            found = _unpacked(await decide_at_leader(self._world, self._route, Tag("loss-scale", t), mine, _newest))
        self._set_loss_scale(found)
        return found.value

    @property
    def checks(self) -> bool:
        """Whether `scale` waits for all buckets of a step."""
        return self._clip is not None or self._refuse

    @property
    def expects_overflow(self) -> bool:
        """Whether a non-finite gradient must reach this gate on all workers, so that they lower the loss scale."""
        return self._loss_scale is not None and self._loss_scale.value > MINIMUM

    def _set_loss_scale(self, scale: LossScale) -> None:
        self._loss_scale = scale
        for block in self._blocks:
            block.loss_scale = scale

    async def scale(
        self,
        block: Block,
        t: int,
        *,
        square: float | None = None,
        wire: torch.Tensor | None = None,
        unchanged: bool = False,
    ) -> float:
        """The factor for `block`'s gradient at step `t`: 1.0, a clipping factor, or 0.0 if the step must be skipped.

        Waits for all buckets of the step, unless both checks are off. An algorithm that steps with the summed gradient
        calls this after the reduction, so that the norm is that of the applied gradient.

        Args:
            square: that gradient's `Block.square_norm`, if it is already known or only another peer has the sum.
            wire: holds that gradient, if the bucket does not.
            unchanged: that gradient stays as it is until this returns, so its norm is computed with the last bucket's.

        Raises:
            Diverged: too many steps in a row were skipped.
            Late: the step's other buckets did not arrive in time.
        """
        if not self.checks:
            return 1.0
        if square is None and not unchanged:
            (square,) = await self._square_norms([(block, wire)])
        round_ = self._rounds.setdefault(t, _Round())
        if round_.has(block):
            raise ValueError(f"{block.spec.name} asked twice at step {t}")
        if square is None:
            round_.unmeasured[block.key] = wire
        else:
            round_.squares[block.key] = square
        if round_.timer is not None:
            round_.timer.cancel()
        if len(round_.squares) + len(round_.unmeasured) == len(self._blocks):
            del self._rounds[t]
            await self._close(round_, t)
        else:
            await self._await_decision(round_, t)
        if round_.error is not None:
            raise round_.error
        return round_.scale

    def pass_if_within(self, bound: float, t: int) -> bool:
        """Decide step `t` with scale 1.0, instead of through `scale`, if no gradient whose norm is at most `bound`
        would be clipped or skipped. Returns whether it did."""
        within = math.isfinite(bound) and (self._clip is None or bound + 1e-6 <= self._clip)
        if within:
            self._decide(_Round(), t, bound)
        return within

    async def attend(self, t: int) -> None:
        """Take part in the pipeline's decision for step `t` on a device that has no buckets."""
        if self.checks:
            await self._close(_Round(), t)

    async def _close(self, round_: _Round, t: int) -> None:
        """Decide the step, once all buckets have arrived."""
        late = [(block, round_.unmeasured[block.key]) for block in self._blocks if block.key in round_.unmeasured]
        if late:
            round_.squares.update(zip((block.key for block, _ in late), await self._square_norms(late), strict=True))
        square = sum(round_.squares[key] for key in self._counted)
        try:
            self._decide(round_, t, math.sqrt(await self._over_route(square, t)))
        except ShoalError as error:
            round_.error = error
            round_.opened.set()
            raise

    async def _square_norms(self, gradients: Sequence[tuple[Block, torch.Tensor | None]]) -> list[float]:
        work = Work("norm", touched_bytes=float(sum(block.wire_nbytes for block, _ in gradients)), lane="update")
        return await self._world.run(partial(square_norms, gradients), work, timing=[0.0] * len(gradients))

    async def _over_route(self, square: float, t: int) -> float:
        """The sum over the route's devices, in their order."""
        if len(self._route) == 1:
            return square
        mine = torch.tensor([square], dtype=torch.float64)
        return float(await decide_at_leader(self._world, self._route, Tag("norm", t), mine, partial(reduce, torch.add)))

    def _decide(self, round_: _Round, t: int, norm: float) -> None:
        if math.isfinite(norm) or not self._refuse:
            self._bad_steps = self._own_bad_steps = 0
            if self._clip is not None:
                round_.scale = min(1.0, self._clip / (norm + 1e-6))
        elif self._loss_scale is not None and self.expects_overflow:
            round_.scale = 0.0
            self._world.event("overflow", step=t, scale=self._loss_scale.value)
        else:
            self._bad_steps += 1
            round_.scale = 0.0
            mine = not all(block.own_gradient_finite() for block in self._blocks)
            self._world.event("nonfinite", step=t, mine=mine)
            self._own_bad_steps += mine
            if self._has_diverged:
                why = f"gradients were not finite in {self._bad_steps} steps in a row"
                if self._scaling:
                    why += ', even unscaled; if the model overflows in float16, write run.precision = "float32"'
                error = Diverged(f"peer {self._world.me!r} at step {t}: {why}")
                round_.error = None if self.defers(error) else error
        if self._loss_scale is not None:
            self._set_loss_scale(self._loss_scale.after(t, overflowed=not math.isfinite(norm)))
        self.decided = t, round_.scale
        round_.opened.set()

    @property
    def failed_steps(self) -> int:
        """The latest steps in a row that were skipped because of this worker's model."""
        return self._own_bad_steps if self._has_other_replicas else self._bad_steps

    @property
    def _has_other_replicas(self) -> bool:
        return self._world.open and len(self._route) == 1 and len(self._world.peers) > 1

    @property
    def _has_diverged(self) -> bool:
        if self._has_other_replicas and self._own_bad_steps < self._max_bad_steps:
            return self._bad_steps >= 2 * self._max_bad_steps
        return self._bad_steps >= self._max_bad_steps

    async def _await_decision(self, round_: _Round, t: int) -> None:
        """Most waits end within the first tick, and need no task."""

        def watch() -> None:
            round_.timer = self._world.spawn(self._give_up(round_, t), "gate")

        round_.timer = asyncio.get_running_loop().call_later(self._deadline_s / TICKS, watch)
        try:
            await round_.opened.wait()
        finally:
            round_.timer.cancel()

    async def _give_up(self, round_: _Round, t: int) -> None:
        for _ in range(TICKS - 1):
            await self._world.sleep(self._deadline_s / TICKS)
        missing = [block.spec.name for block in self._blocks if not round_.has(block)]
        round_.error = Late(self._world.me, t, f"no gradient of {', '.join(missing)} for {self._deadline_s:g} s")
        round_.opened.set()


def _unpacked(numbers: torch.Tensor) -> LossScale:
    value, since = numbers.tolist()
    return LossScale(value, int(since))


def _newest(reports: list[torch.Tensor]) -> torch.Tensor:
    scales = [_unpacked(report) for report in reports]
    return reports[scales.index(newest(scales))]
