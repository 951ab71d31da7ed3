"""One training step: compute this replica's samples, and update each bucket as soon as its gradient is complete."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any, cast

from torch import nn

from shoal.core.plan import Plan
from shoal.core.state import Block, Gate
from shoal.core.state.lookups import head_key
from shoal.core.state.soundness import Returns
from shoal.core.world import Key, Peer, Task, Work, World
from shoal.data import Drawn, Leases, samples_at
from shoal.data.leases import Span, joined
from shoal.mixing import Mixing, Traits, adaptive, mixing_of
from shoal.mixing.capabilities import EarlyHead
from shoal.mixing.deltas.group_rule import (
    DECOUPLED_OPTIMIZERS,
    inner_options,
    inner_rate,
    is_adaptive_optimizer,
    lr_factor,
    vector_lr_factor,
)
from shoal.optim import LearningRate
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.step.division import divide
from shoal.runtime.step.evaluate import OnBatch, batches, held_out_loss
from shoal.runtime.step.hosted_state import HostedState
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.stage_replicas import FlowPaths
from shoal.runtime.step.step import Computation, Ready, Step
from shoal.tensors.storage import fill

SLOW_LOADING_SHARE = 0.02
"""A worker logs data loading that takes more than this fraction of a step's compute time."""


class StepHook:
    """Optional work within a step, in the order of these methods. `clock` is as in `Computation`, and numbers of
    samples are as in `Pipeline.amount`."""

    async def admits(self, trainer: Trainer, t: int) -> bool:
        """Called before step `t`; false makes this worker skip it."""
        return True

    def select(self, samples: Sequence[int]) -> Sequence[int]:
        """Those of this replica's samples that it trains on."""
        return samples

    def computing(self, samples: float) -> AbstractContextManager[object]:
        """A context around all the computing for this many samples."""
        return nullcontext()

    async def batches(self, t: int, micros: list[Sequence[int]]) -> list[Sequence[int]]:
        """The micro-batches that are computed instead of `micros`: any number of `MadeBatch`, equal at all stages."""
        return micros

    def drops(self, began: float) -> bool:
        """Whether to drop the remaining micro-batches of the step that started at `began`."""
        return False

    def sent(self, to: Peer, nbytes: int, seconds: float) -> None:
        """A message between stages has been sent."""

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        """The gradients are complete, and their updates have started."""

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        """The step is done."""

    async def skipped(self, t: int) -> None:
        """Called instead of all the above for a step that the others run before this worker is ready."""

    async def held_out(
        self, t: int, mean: nn.Module, batches: Sequence[Sequence[int]], on_batch: OnBatch | None
    ) -> tuple[float, float] | None:
        """The result of `held_out_loss`, if this replica's `batches` are evaluated by something else than the loss."""
        return None

    def tuned_state(self) -> dict[str, Any]:
        """What checkpoints store of this hook, as JSON-serialisable data under keys of its own."""
        return {}

    def restore_tuned_state(self, state: Mapping[str, Any]) -> None:
        """Restore the `tuned_state` of the same workers."""


class Trainer:
    """Runs the steps of one membership epoch. An `Executor` may build a subclass that computes them in another way."""

    def __init__(
        self,
        world: World,
        plan: Plan,
        pipeline: Pipeline,
        *,
        blocks: Sequence[Block],
        mixing: Mixing,
        gate: Gate,
        rate: LearningRate,
    ) -> None:
        self.world = world
        self.plan = plan
        self.pipeline = pipeline
        self.mixing = mixing
        self._blocks = {block.key: block for block in blocks}
        self._gate = gate
        self._tied_block = next((b for b in blocks if b.spec.head and mixing_of(mixing, b).traits.early_head), None)
        """The bucket whose dense gradient the adaptive mixing sums early."""
        self._rate = rate
        self._lr_factors: dict[Block, float] = {}
        self._updates: dict[Any, Task[None]] = {}
        self.hooks: Sequence[StepHook] = ()
        self.hosted = HostedState()
        self.shares = plan.shares
        """Each replica's samples in the next step. Hooks may replace it, equally at all workers."""
        self.speeds: Mapping[str, float] = {}
        """If set, the replicas' speeds by which a step is divided if `divides_by_cost`; otherwise by `shares`."""
        self.drawn = Drawn(leases=Leases(), since=0, shares=((0, plan.shares),))
        """Which samples each worker takes."""
        self.skipped_steps: tuple[Span, ...] = ()
        """Ranges of steps that this worker has skipped."""
        self.returns = Returns()
        self._suit_optimizers()

    def follow(self, returns: Returns) -> None:
        """Before the first step: pass over the samples that these `returns` have skipped in a fixed order."""
        self.returns = returns
        self.drawn = replace(self.drawn, leases=Leases(returns.offset * self.pipeline.job.batch.size))

    # --------------------------------------------------------------------------------------------------------- a step

    async def step(self, t: int) -> Tally:
        """Run step `t`. Returns the replica's summed loss and target count at its last stage, and zeros elsewhere.

        With a `Drawn.stride` it takes that many steps in one turn. The synchronisation and the gate count turns.
        """
        self._updates = {}
        for hook in self.hooks:
            if not await hook.admits(self, t):
                self.skipped_steps = joined([*self.skipped_steps, (t, t + 1)])
                return Tally()
        turn = self.drawn.turn(t)
        turn_to_run = await self.mixing.begin(turn)
        if turn_to_run is None:
            self.skipped_steps = joined([*self.skipped_steps, (t, t + 1)])
            await self.mixing.end(turn)
            return Tally()
        return await self._train(self.drawn.step(turn_to_run))

    @property
    def has_pending_gradients(self) -> bool:
        """Whether the step in progress cannot count without further passes of this worker."""
        return self.shares[self.pipeline.route.name] > 0 and len(self._updates) < len(self._blocks)

    async def _train(self, t: int) -> Tally:
        if self.world.numeric:
            self._prepare_step(t)
        turn = self.drawn.turn(t)
        tally = self.pipeline.computed = Tally()
        self.pipeline.loss_scale = await self._gate.loss_scale(turn)
        updates = self._updates

        def ready(key: Hashable) -> None:
            if self._tied_block is not None and key == head_key(self._tied_block.key):
                cast(EarlyHead, mixing_of(self.mixing, self._tied_block)).sum_head(self._tied_block, turn)
                return
            updates[key] = self.world.spawn(self.mixing.update(self._blocks[key], turn), "update")  # type: ignore

        micros = self._micro_batches(t)
        count = sum(map(self.pipeline.amount, micros))
        with self.world.undisturbed() if self.mixing.traits.alone else nullcontext():  # decoupled DiLoCo
            with ExitStack() as contexts:
                for hook in self.hooks:
                    contexts.enter_context(hook.computing(count))
                micros, batching_s = await self._batches_from_hooks(t, micros)
                step = self._computation(t, micros, ready)
                await step.run()
            clock = [step.clock[0] - batching_s, *step.clock[1:]]
            for hook in self.hooks:
                await hook.after_passes(t, count, clock)
            if not self._blocks:
                await self._gate.attend(turn)
            await self._await_updates(updates)
            await self.mixing.end(turn)
        self._log_slow_loading(t, clock[-1] - clock[0])
        for hook in self.hooks:
            await hook.after_step(t, clock)
        if self.shares != self.drawn.shares[-1][1]:
            self.drawn = replace(self.drawn, shares=(*self.drawn.shares, (t + 1, dict(self.shares))))
        return replace(tally, loss=step.loss, weight=step.weight)

    async def _batches_from_hooks(self, t: int, micros: list[Sequence[int]]) -> tuple[list[Sequence[int]], float]:
        """What the hooks make of `micros`, and the seconds that this took."""
        began = self.world.now()
        self.pipeline.skipped_targets = 0
        for hook in self.hooks:
            micros = await hook.batches(t, micros)
        return micros or [()], self.world.now() - began  # without samples, blocks are still sealed and updated

    def _prepare_step(self, t: int) -> None:
        """Prepare the stages for a step, and set the learning rates of step `t`."""
        # Streamed deltas and decoupled DiLoCo weight their mean. Fixed-membership runs keep their earlier results.
        is_weighted = self.world.open and self.mixing.traits.weighs

        name = self.pipeline.route.name

        @cache
        def lr_multiplier(mixing: Mixing) -> float:
            if mixing.traits.corrects_lr:  # streamed deltas
                job = self.pipeline.job
                batch = sum(self.shares.values())
                rounds = job.run.steps * job.batch.size / batch / adaptive.period_of(mixing)
                factor = lr_factor(self.shares[name], batch, adaptive.momentum_of(mixing), rounds)
                return factor if is_adaptive_optimizer(job.optimizer.name) else 1.0
            return 1.0 if is_weighted else step_length(mixing.traits, self.shares, name, self.plan.island)

        for stage in self.pipeline.stages.values():
            stage.watch.begin()
        for block in self._blocks.values():
            mixing = mixing_of(self.mixing, block)
            block.lr = self._rate_under(mixing, block, t) * self._lr_factors.get(block, 1.0) * lr_multiplier(mixing)

    def _rate_under(self, mixing: Mixing, block: Block, t: int) -> float:
        job = self.pipeline.job
        if t < job.schedule.warmup or not adaptive.momentum_of(mixing) or not is_adaptive_optimizer(job.optimizer.name):
            return self._rate(t)
        return inner_rate(block.optimizer_options, self._rate(t), job.optimizer.lr * self.returns.rate)

    def _suit_optimizers(self) -> None:
        """Suit the optimizers to this epoch's group. They may come from an epoch with another."""
        job = self.pipeline.job
        options = job.options.get("optim")
        if options is None or not is_adaptive_optimizer(job.optimizer.name):
            return
        parts = sum(self.shares.values()) / max(1, self.shares[self.pipeline.route.name])
        for block in self._blocks.values():
            given = dict(options)
            if job.optimizer.name in DECOUPLED_OPTIMIZERS:
                given["weight_decay"] = job.optimizer.weight_decay if block.spec.decay else 0.0
            momentum = adaptive.momentum_of(mixing_of(self.mixing, block))
            block.group().update(inner_options(given, momentum, parts if momentum else 1))
            if momentum and not block.spec.decay:
                self._lr_factors[block] = vector_lr_factor(given, parts)

    def _micro_batches(self, t: int) -> list[Sequence[int]]:
        """The micro-batches of step `t`. Empty ones belong to other devices, in plans whose replicas share devices."""
        pipeline = self.pipeline
        if not pipeline.paths.turns:
            samples = self.samples(t)
            for hook in self.hooks:
                samples = hook.select(samples)
            return [*pipeline.micro_batches(samples)]
        by_route = {
            n: micro_batches(self.samples(t, route.name), pipeline.micro)
            for n, route in enumerate(self.plan.routes)
            if self.world.me in route.devices
        }
        return [by_route[n][k] if n in by_route else () for n, k in pipeline.paths.turns]

    def samples(self, t: int, route: str | None = None) -> Sequence[int]:
        """The part of the global batch of step `t` for the named pipeline replica; by default this worker's."""
        name = route or self.pipeline.route.name
        share = self.shares[name]
        loaded = self.pipeline.loaded
        if loaded is None:
            turn = self.drawn.turn(t)
            return range(share * (self.drawn.draws(turn + 1) - self.drawn.draws(turn)))
        job = self.pipeline.job
        if share and self.divides_by_cost:
            return self._part_by_cost(t, name)
        # Under federation each worker has its own data.
        start = (t + self.returns.offset) * share
        spans = [(start, start + share)] if job.data.private else self.drawn.spans(t, name)
        return samples_at(loaded.corpus.train, job.run.seed, spans)

    @property
    def divides_by_cost(self) -> bool:
        """Whether a step is divided by the samples' costs. That needs a step that counts for all replicas or none."""
        plan = self.plan
        traits = self.mixing.traits
        if self.pipeline.costs is None or self.pipeline.job.data.private or plan.pooled:  # federation; e.g. flows
            return False
        return traits.replicas_equal and traits.gradients and len(plan.routes) > 1

    def _part_by_cost(self, t: int, name: str) -> list[int]:
        pipeline = self.pipeline
        assert pipeline.loaded is not None
        assert pipeline.costs is not None
        speeds = {route: self.speeds.get(route, float(share)) for route, share in self.shares.items() if share}
        spans = [span for route in speeds for span in self.drawn.spans(t, route)]
        samples = samples_at(pipeline.loaded.corpus.train, pipeline.job.run.seed, spans)
        return [samples[k] for k in divide(pipeline.costs.of(samples), speeds)[name]]

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> Computation:
        """The computation of the gradients of step `t`."""
        return Step(self.pipeline, t, micros, ready, drops=self._drops, on_sent=self._on_sent, tied=self._tied_block)

    def _drops(self, began: float) -> bool:
        return any(hook.drops(began) for hook in self.hooks)

    def _on_sent(self, to: Peer, nbytes: int, seconds: float) -> None:
        for hook in self.hooks:
            hook.sent(to, nbytes, seconds)

    async def _await_updates(self, updates: Mapping[Key, Task[None]]) -> None:
        for update in updates.values():
            await update

    def _log_slow_loading(self, t: int, seconds: float) -> None:
        if self.pipeline.fetching_s > SLOW_LOADING_SHARE * seconds:
            self.world.event("data", step=t, seconds=self.pipeline.fetching_s)
        self.pipeline.fetching_s = 0.0

    # -------------------------------------------------------------------------------------------------- between steps

    async def skip(self, t: int) -> None:
        """Skip step `t`, which the others run before this worker is ready."""
        for hook in self.hooks:
            await hook.skipped(t)

    async def probe(self, micros: list[Sequence[int]]) -> float:
        """Compute these micro-batches and discard the gradients. Returns the seconds that the last took.

        A pipeline that `generates` takes only one.
        """
        loaded = self.pipeline.loaded
        buffers = [] if loaded is None else [(b, b.detach().clone()) for b in loaded.model.buffers()]
        if self.world.numeric:
            for stage in self.pipeline.stages.values():
                stage.watch.begin()
        micros, batching_s = await self._batches_from_hooks(0, micros)
        step = Step(self.pipeline, 0, micros, lambda key: None, drops=self._drops, on_sent=self._on_sent)
        await step.run()
        for block in self._blocks.values():
            block.drop()
        for buffer, before in buffers:
            fill(buffer, before)
        if self.pipeline.generates:  # rollouts
            self.pipeline.trained.take()
            return batching_s + step.clock[-1] - step.clock[0]
        return step.clock[-1] - step.clock[-2]

    async def held_out(
        self, t: int, mean: nn.Module, *, own: bool, part: range | None = None, on_batch: OnBatch | None = None
    ) -> tuple[float, float]:
        """This worker's part of an evaluation; see `held_out_loss` and `batches`."""
        own_batches = batches(self.pipeline, own=own, part=part)
        for hook in self.hooks:
            if (result := await hook.held_out(t, mean, own_batches, on_batch)) is not None:
                return result
        return await held_out_loss(self.pipeline, t, mean, own_batches, on_batch)

    # ------------------------------------------------------------------------------------- the state, for checkpoints

    @property
    def blocks(self) -> list[Block]:
        """All buckets that this worker trains, synchronised or not."""
        return list(self._blocks.values())

    @property
    def holds_whole_model(self) -> bool:
        return not self.plan.pipelined

    def holders(self, peer: Peer) -> tuple[Peer, ...]:
        """The peers that hold the parts of the model of `peer`, including itself."""
        return self.plan.route_of(peer).devices

    def tuned_state(self) -> dict[str, Any]:
        """The shares and what the hooks have learned, as JSON-serialisable data."""
        state: dict[str, Any] = {"shares": dict(self.shares)}
        for hook in self.hooks:
            state |= hook.tuned_state()
        return state

    def restore_tuned_state(self, state: Mapping[str, Any]) -> None:
        """Restore the `tuned_state` of the same workers."""
        for hook in self.hooks:
            hook.restore_tuned_state(state)
        self.drawn = replace(self.drawn, shares=((self.drawn.since, dict(self.shares)),))

    # ---------------------------------------------------------------------------------------------- the end of an epoch

    async def complete(self, t: int) -> None:
        """After all workers have done the last of `t` steps, copy the state that only others have."""

    async def finish(self) -> None:
        """Call after the last step with these peers. Returns when none of them needs this worker any more."""

    async def recover(self, t: int) -> int:
        """Complete the interrupted step `t` if the gate had decided on it, else discard it. Returns the steps done."""
        decided = self._gate.decided
        scale = decided[1] if decided is not None and decided[0] == self.drawn.turn(t) else None
        for block in self._blocks.values():
            finish = block.drop if scale is None else partial(_finish_update, block, scale)
            await self.world.run(finish, Work("recover", touched_bytes=block.update_bytes, lane="update"))
        return t if scale is None else self.drawn.after_turn(t)

    def unfinished(self, t: int) -> FlowPaths | None:
        """What the next epoch's trainers need to continue step `t`, if `recover` has kept its work."""
        return None

    async def discard_unfinished(self) -> None:
        """Drop the work that `recover` has kept, since the next epoch does not continue it."""

    def take_over(self, before: Trainer | None, t: int, unfinished: FlowPaths | None) -> None:
        """Take the place of `before` from step `t` on, of which some peer may have `unfinished` work."""


def _finish_update(block: Block, scale: float) -> None:
    """Apply a counted step's update unless it is already applied, in which case the bucket holds no gradient."""
    if block.weight():
        block.step(scale=scale)


def step_length(traits: Traits, shares: Mapping[str, int], me: str, island: Mapping[str, int] | None = None) -> float:
    """``b_i n / B``, by which worker `me` multiplies its learning rate; exactly 1.0 for equal shares.

    Summed gradients are already weighted by their samples. When each worker steps with its own mean gradient and
    parameters are averaged, however, all n workers count equally. With this factor for worker i, which has b_i of B
    samples, their mean moves by ``sum_i (b_i / B) d_i``, where d_i is its step at the job's own learning rate. For
    plain SGD that is the step with the mean gradient over all samples. The gradient is not scaled instead, because Adam
    is invariant to its scale, and its moments would mix two scales whenever shares change.

    Args:
        shares: samples per step of each worker or pipeline replica; parameter servers have none.
        island: each worker's island; if islands are averaged, n and b_i refer to islands.
    """
    if traits.replicas_equal or traits.gradients or traits.owns_optimizer or not traits.agrees:
        return 1.0  # one common step, gradients that are already weighted, or independent models
    if traits.has_global_model:  # federation
        return 1.0  # updates are weighted by the sizes of the training sets
    island_of = island if traits.islands and island is not None else {}  # hierarchical mixing
    samples = Counter[str | int]()
    for worker, share in shares.items():
        samples[island_of.get(worker, worker)] += share
    active = [share for share in samples.values() if share]
    return samples[island_of.get(me, me)] * len(active) / sum(active)
