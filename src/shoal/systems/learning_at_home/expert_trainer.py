"""Training with distributed experts. Replicated parameters are synchronised as usual, and an expert takes an optimizer
step whenever it receives gradients.

Every peer trains and also serves its local experts (`Host`). A trainer queries the chosen experts of a layer in
parallel and omits late or failed ones (`Asking`). Forward and backward passes pause at each expert layer (`Passage`).

Source: Ryabinin and Gusev, "Towards Crowdsourced Training of Large Neural Networks using Decentralized
Mixture-of-Experts", NeurIPS 2020, arXiv 2002.04013.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from torch import nn

from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan
from shoal.core.priority_scheduler import SlotPool
from shoal.core.state import Block
from shoal.core.state.packing import Packed, Spool
from shoal.core.state.transfer import State
from shoal.core.world import Payload, Peer, Tag, Task, Work, World, patiently
from shoal.errors import PeerLost
from shoal.runtime.step.compute import precision
from shoal.runtime.step.evaluate import OnBatch, announced, batches
from shoal.runtime.step.hosted_state import HostedState
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts, make_optimizer
from shoal.runtime.step.state_transfer import transfer
from shoal.runtime.step.step import Ready
from shoal.runtime.step.trainer import Trainer
from shoal.systems.learning_at_home.client import Asking
from shoal.systems.learning_at_home.expert_pass import ExpertPass
from shoal.systems.learning_at_home.host import Host
from shoal.systems.learning_at_home.local_experts import Backup, ExpertMove, LocalExperts, elsewhere, free_parameters
from shoal.systems.learning_at_home.placement import Name

DONE = "experts-done"
COPY = "expert-copy"
BACKUP = "expert-backup"
LAST = "expert-last"
BACKGROUND = -1
"""Priority of copies: training does not wait for them."""
FINISHED = Payload((), 0)
STILL_TRAINING = Payload((), 0, "still-training")
"""The messages of kind `DONE`. They are not counted as traffic, since their number depends on timing."""


class ExpertExecutor(Executor):
    """Executes plans with distributed experts. A worker holds the replicated parameters and its own experts."""

    def _specs(self) -> list[BlockSpec]:
        return [spec for spec in super()._specs() if self._is_local(spec)]

    def _is_local(self, spec: BlockSpec) -> bool:
        assert self.plan.experts is not None
        expert = self.plan.expert_of(spec)
        return expert is None or self.plan.experts.home(expert) == self.world.me

    def _synchronised(self, blocks: list[Block]) -> list[Block]:
        return [block for block in blocks if self.plan.expert_of(block.spec) is None]

    def _prunes(self) -> bool:
        return True

    def _prune(self, whole: LoadedJob, specs: Sequence[BlockSpec], offload: OffloadManager) -> tuple[LoadedJob, None]:
        if any(offload.home(spec) is not None for spec in specs):
            raise self.job.error("memory.name", "distributed experts cannot be offloaded", hint='write "resident"')
        for expert in elsewhere(self.plan, whole.model, self.world.me):
            free_parameters(expert)
        return whole, None

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        if before is None:
            blocks = [block for block in local.blocks if self.plan.expert_of(block.spec) is not None]
            model = None if local.loaded is None else local.loaded.model
            experts = LocalExperts(self.plan, blocks, model, partial(make_optimizer, self.job))
        else:
            experts = expert_trainer(before).local_experts
        return ExpertTrainer(self.world, self.plan, pipeline, local_experts=experts, **components)


def expert_trainer(parts: Parts) -> ExpertTrainer:
    """The trainer of `parts` that an `ExpertExecutor` has built."""
    assert isinstance(parts.trainer, ExpertTrainer)
    return parts.trainer


class ExpertStep:
    """The counterpart of `shoal.runtime.step.step.Step` for distributed experts.

    Several micro-batches are in flight at once, so gradients accumulate in order of completion.

    Args:
        begin: creates the pass of a micro-batch, given its number.
    """

    def __init__(
        self, pipeline: Pipeline, micros: Sequence[Sequence[int]], ready: Ready, *, begin: Callable[[int], ExpertPass]
    ) -> None:
        self.pipeline = pipeline
        self.ready = ready
        self.world = pipeline.world
        self._micros = micros
        self._begin = begin
        self.clock = [self.world.now()]
        self.loss = self.weight = 0.0

    async def run(self) -> None:
        """Compute the step's gradients."""
        tasks = [self.world.spawn(self._run_micro_batch(m), "micro-batch") for m in range(len(self._micros))]
        for task in tasks:
            loss, weight = await task
            self.loss += loss
            self.weight += weight
        await self._seal()
        self.clock.append(self.world.now())

    async def _run_micro_batch(self, m: int) -> tuple[float, float]:
        expert_pass = self._begin(m)
        loss, weight = await expert_pass.forward()
        await expert_pass.backward(self.pipeline.norm, weight / self.pipeline.norm)
        return loss, weight

    async def _seal(self) -> None:
        """Seal the replicated buckets, whose gradients are complete, and start their updates."""
        (stage,) = self.pipeline.stages.values()
        share = self.weight / self.pipeline.norm

        def run(mark: Callable[[Hashable], None]) -> None:
            def seal(block: Block) -> None:
                block.seal(share)
                mark(block.key)

            stage.watch.arm(seal)
            stage.watch.flush()

        blocks = stage.watch.blocks
        marks: dict[Hashable, float] = {block.key: 1.0 for block in blocks}
        work = Work("seal", touched_bytes=float(sum(block.wire_nbytes for block in blocks)), marks=marks)
        async for key in self.world.reach(run, work):
            self.ready(key)


class HostedExperts(HostedState):
    def __init__(self, host: Host, local_experts: LocalExperts) -> None:
        self._host = host
        self._local_experts = local_experts

    def updates_paused(self) -> AbstractAsyncContextManager[object]:
        return self._host.updates_paused()

    def backups(self) -> State:
        return self._local_experts.kept()

    def allocate(self, names: Collection[str]) -> None:
        self._local_experts.hold(names)

    def check_departure(self, peer: Peer, t: int) -> None:
        raise PeerLost(peer, t, "it has left, and held experts")


class ExpertTrainer(Trainer):
    """A `Trainer` for plans with experts. `components` are passed to it."""

    def __init__(
        self, world: World, plan: Plan, pipeline: Pipeline, *, local_experts: LocalExperts, **components: Any
    ) -> None:
        super().__init__(world, plan, pipeline, **components)
        assert plan.experts is not None
        job = pipeline.job
        wanted = plan.experts
        self._ahead = plan.experts.ahead
        within = partial(precision, job, world.device)
        self.host = Host(world, local_experts.experts, rate=self._rate, clip=job.optimizer.clip, within=within)
        self._asking = Asking(world, self.host, plan.peers, grace_s=wanted.grace_s, expiry_s=wanted.expiry_s)
        self.local_experts = local_experts
        self.hosted = HostedExperts(self.host, local_experts)
        self._copy_every = wanted.copy_every
        self._serving: list[Task[None]] = []
        self._backup: Task[None] | None = None
        self._finished = False

    @property
    def blocks(self) -> list[Block]:
        return [*super().blocks, *self.host.blocks]

    @property
    def holds_whole_model(self) -> bool:
        return False

    def holders(self, peer: Peer) -> tuple[Peer, ...]:
        return self.plan.peers

    def serve(self) -> None:
        """Start answering other peers' requests."""
        if not self._serving and len(self.world.peers) > 1:
            self._serving = [self.world.spawn(each, "experts") for each in (self.host.serve(), self._receive_backups())]

    async def _receive_backups(self) -> None:
        """Receive backup copies of remote experts, each time after their host has announced them."""
        while True:
            message = await patiently(lambda: self.world.recv_any(COPY))
            moves = self._moves([message.source], [self.world.me])
            await self._back_up(moves, {}, Tag(BACKUP, message.tag.step))

    async def _start_backup(self, t: int, to: Peer) -> None:
        """Send backups of the local experts after `t` steps in the background, unless the last are still under way."""
        world = self.world
        if self._backup is None or self._backup.done():
            snapshot = await self._snapshot()

            async def send() -> None:
                await world.send(to, Tag(COPY, t), Payload((), 0))
                await self._back_up(
                    self._moves([world.me], [to]),
                    snapshot,
                    Tag(BACKUP, t),
                    priority=BACKGROUND,
                    on_progress=lambda progress: self._report_progress(),
                )

            self._backup = world.spawn(send(), BACKUP)

    async def _exchange(self, t: int, *, hosts: Collection[Peer], receivers: Collection[Peer]) -> None:
        """After all peers' first `t` steps, copy the experts of `hosts` to `receivers`. All peers call this."""
        if moves := self._moves(hosts, receivers):
            snapshot = await self._snapshot() if self.world.me in hosts else {}
            await self._back_up(moves, snapshot, Tag(LAST, t), watchers=self.plan.peers)

    def _moves(self, hosts: Collection[Peer], receivers: Collection[Peer]) -> list[ExpertMove]:
        assert self.plan.experts is not None
        return [
            ExpertMove(to=receiver, senders={home: 1.0}, expert=(n, e))
            for receiver in receivers
            for n, layer in enumerate(self.plan.experts.layers)
            for e, home in enumerate(layer.homes)
            if home in hosts and home != receiver
        ]

    async def _snapshot(self) -> dict[Name, Packed]:
        """Copies of the local experts, which go on learning."""
        experts = self.local_experts
        spool = Spool(self.local_experts.folder)

        def copy(name: Name) -> Packed:
            return spool.keep_anyway(experts.state(name))

        snapshot = {}
        for name in sorted(experts.experts):
            async with self.host.updates_paused():
                snapshot[name] = await self.world.run(partial(copy, name), Work("copy", lane="serve", slow=True))
        return snapshot

    async def _back_up(
        self, moves: Sequence[ExpertMove], snapshot: Mapping[Name, Packed], tag: Tag, **options: Any
    ) -> None:
        """Carry out `moves`, whose receivers keep the experts as backups. `options` are those of `transfer`."""

        def install(move: ExpertMove, states: Mapping[Peer, State]) -> None:
            (state,) = states.values()
            self.local_experts.copies[move.expert] = Backup(tag.step, state)

        await transfer(self.world, moves, lambda move: snapshot[move.expert], install, tag=tag, **options)

    async def complete(self, t: int) -> None:
        if self.world.open:
            await self._all_done()
            await self._exchange(t, hosts=self.plan.peers, receivers=self.plan.peers)

    async def step(self, t: int) -> Tally:
        others = [peer for peer in self.plan.peers if peer != self.world.me]
        self._report_progress()
        tally = await super().step(t)
        if self.world.open and others and t % self._copy_every == 0:
            later = [peer for peer in others if peer > self.world.me]
            await self._start_backup(t + 1, min(later or others))
        return tally

    def _report_progress(self) -> None:
        """Renew the deadline of the peers that have finished and wait for this one."""
        waiting = {message.source for message in self.world.inbox(DONE) if message.body.codec == FINISHED.codec}
        for peer in sorted(waiting & {*self.plan.peers}):
            self.world.spawn(self.world.send(peer, Tag(DONE), STILL_TRAINING), DONE)

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> ExpertStep:
        self.serve()
        model = None if self.pipeline.loaded is None else self.pipeline.loaded.model
        room = SlotPool(self._ahead)

        def begin(m: int) -> ExpertPass:
            return ExpertPass(self.pipeline, self.plan, self._asking, t, m, micros[m], model=model, room=room)

        return ExpertStep(self.pipeline, micros, ready, begin=begin)

    async def held_out(
        self, t: int, mean: nn.Module, *, own: bool, part: range | None = None, on_batch: OnBatch | None = None
    ) -> tuple[float, float]:
        self.serve()
        loss = weight = 0.0
        for k, samples in enumerate(announced(batches(self.pipeline, own=own, part=part), on_batch)):
            expert_pass = ExpertPass(self.pipeline, self.plan, self._asking, t, k, samples, model=mean)
            batch_loss, targets = await expert_pass.forward()
            loss += batch_loss
            weight += targets
        return loss, weight

    async def finish(self) -> None:
        if self._finished:
            return
        self._finished = True
        members = self.world.members
        peers = {*self.plan.peers}
        await self._all_done()
        if self.world.open and (staying := peers & {*members.peers}):
            await self._exchange(members.since, hosts=peers - staying, receivers=[min(staying)])
        self._asking.close()
        for task in self._serving:
            task.cancel()

    async def _all_done(self) -> None:
        """Wait until all peers have done their last step. A peer that is behind reports each further step to those
        that wait, so the deadline applies to one of its steps, not to all that remain.

        Raises:
            Late: a peer has made no progress within the deadline.
        """
        self.serve()
        if self._backup is not None:
            await self._backup
        others = [peer for peer in self.plan.peers if peer != self.world.me]
        for peer in others:
            await self.world.send(peer, Tag(DONE), FINISHED)
        for peer in others:
            while (await self.world.recv(Tag(DONE), source=peer)).body.codec == STILL_TRAINING.codec:
                pass


kind = "worker"
strategy = ExpertExecutor
