"""One device's view of its pipeline replica: its stages, their schedule, its neighbours, and the cost of each action.

Data parallelism is the one-stage case: that stage computes the whole model and waits for no other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial

import torch
from torch import Generator, Tensor

from shoal.core import link_codecs
from shoal.core.fusion import Fusion, fused_patterns
from shoal.core.graph.operators.capture import Captured
from shoal.core.loading import DTYPES, LoadedJob
from shoal.core.plan import Edge, Plan, Route
from shoal.core.state import Block
from shoal.core.streaming import Passes
from shoal.core.world import Message, Payload, Peer, Tag, Task, Work, World
from shoal.errors import PeerLost
from shoal.job import Job
from shoal.runtime.hooks.adaptive_codecs import CodecAdapter
from shoal.runtime.hooks.drop_compute import DropCompute
from shoal.runtime.step.compute import fetch, precision
from shoal.runtime.step.module_stage import ModuleStage
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.paths import Paths
from shoal.runtime.step.predictions import Predictions
from shoal.runtime.step.queues import Queues
from shoal.runtime.step.stage import Inputs, Stage, Whole
from shoal.runtime.step.team_collectives import TeamCollectives
from shoal.runtime.step.wire import Mask, Wire
from shoal.schedule import Action, Stages
from shoal.utils import registry
from shoal.utils.gpu import Number, seed_generators

LABELS = {"F": "forward", "B": "backward", "I": "backward-input", "W": "backward-weight"}


class Pipeline:
    """`norm` is the constant that every loss is divided by. `adapting` updates the codecs of `wire` from measured link
    speeds; None keeps the planned ones. `drop` skips late micro-batches in a one-stage pipeline.

    Args:
        blocks: the buckets of the local stages.
        loaded: None in timing mode; its model may hold only this device's part.
        captured: None if the model is not partitioned or stages run its own modules, and in timing mode.
        offload: None in timing mode.
        before: the previous epoch's pipeline, whose stages and their saved activations are reused.
    """

    def __init__(
        self,
        world: World,
        job: Job,
        plan: Plan,
        *,
        blocks: Sequence[Block],
        loaded: LoadedJob | None,
        captured: Captured | None,
        offload: OffloadManager | None = None,
        before: Pipeline | None = None,
    ) -> None:
        captured = captured if before is None else before.captured
        self.world, self.job, self.loaded, self.captured = world, job, loaded, captured
        self.offload = offload
        self.route, self.routes = plan.route_of(world.me), plan.whole_routes
        self.any_shape = self.route.segments[0].span is not None or job.plan.layers is not None
        """Whether stages run modules, which take batches of any shape."""
        self._parameter_shapes = {piece.name: piece.shape for spec in plan.blocks for piece in spec.slices}
        self.devices = Stages.of_route(self.route)
        self.part = self.route.part_of(world.me)
        self.fetching_s = 0.0
        """Time spent waiting for samples since the last reset."""
        self.first_evaluated: tuple[int, Sequence[int], tuple[Number, Number] | None] | None = None
        """Step, samples and local result of the latest evaluation's first micro-batch, for the codec check."""
        self.trained, self.evaluated = Predictions(loaded), Predictions(loaded)
        """The predictions in training, and on held-out samples."""
        self.queues = Queues(world, self.devices, job.plan.queue)
        tokens = 1 if loaded is None else loaded.corpus.tokens_per_sample
        self.norm = job.batch.size * tokens / (1 if plan.flows else len(plan.routes))
        self.loss_scale = 1.0
        """What the losses of the current step are multiplied by for the backward pass."""
        self._draws = "flows" if plan.flows or plan.shared else self.route.name
        self.micro = plan.micro or job.batch.micro
        self.paths = Paths(plan, world.me, self.micro)
        made = {stage.place: stage for stage in self._make_stages(plan, blocks)} if before is None else before.stages
        self.stages: dict[int, Stage] = made
        self._passes = Passes([stage.segment for stage in made.values()], self.micro)
        me, devices = world.me, self.paths.partners if plan.shared else self.route.devices
        there = {to: codec for to in devices if (codec := plan.codec(me, to)) is not None}
        here = {src: codec for src in devices if (codec := plan.codec(src, me)) is not None}
        self.wire, self.adapting = Wire(world, there, here), None
        if job.compress.policy == "adaptive" and job.compress.every:
            samples, policy = min(plan.micro, self.route.share), link_codecs.policy(job)
            self.adapting = CodecAdapter(
                world, self.route, self.wire, samples=samples, policy=policy, every=job.compress.every
            )
        uniform = not (plan.shared or self.adapting or _compresses_within_teams(plan, self.route))
        self.collectives = TeamCollectives(self.route, captured.graph if captured is not None and uniform else None)
        limit = job.batch.drop_after
        self.drop = None if limit is None else DropCompute(world, None if limit == "auto" else limit)
        self._schedule = registry.strategy("schedule", plan.schedule or "1f1b")
        self.order = cache(self._order)

    def _make_stages(self, plan: Plan, blocks: Sequence[Block]) -> Iterator[Stage]:
        by_name, loaded = {block.spec.name: block for block in blocks}, self.loaded
        for place, route in plan.places_of(self.world.me).items():
            segment = route.segments[place]
            if not segment.ops:
                patterns, backend = fused_patterns(self.job, plan), self.job.plan.fuse_backend
                fusion = Fusion(loaded.model, patterns, backend) if patterns and loaded is not None else None
                yield Whole(plan, route, blocks, loaded=loaded, norm=self.norm, offload=self.offload, fusion=fusion)
                continue
            own = [by_name[name] for name in segment.blocks]
            if segment.span is not None and loaded is not None:
                device = self.world.device
                yield ModuleStage(plan, route, place, own, loaded=loaded, device=device, offload=self.offload)
            else:
                model, device = None if loaded is None else loaded.model, self.world.device
                kwargs = {"captured": self.captured, "model": model, "device": device, "offload": self.offload}
                yield Stage(plan, route, place, own, **kwargs)

    def _order(self, microbatches: int) -> Sequence[Action]:
        """This device's actions in a step with this many micro-batches."""
        found = self.paths.order(self._schedule, microbatches)
        return [a for a in found if a.kind != "F" or not self.stages[a.stage].fused]

    def unpacked(
        self, message: Message, edge: Edge, samples: int, mask: Mask | None = None, shape: tuple[int, ...] | None = None
    ) -> tuple[Tensor, Mask | None]:
        """As `Wire.unpack`; without a `shape`, the planned one is expected if there is one."""
        if shape is None and self.captured is not None and (edge.per_step or not self.any_shape):
            shape = self.captured.shape(edge.value, samples)
        elif shape is None and edge.per_step:
            shape = self._parameter_shapes[edge.value]
        return self.wire.unpack(message, shape, edge, mask)

    def packed(
        self, value: Tensor, to: Peer, edge: Edge, generator: Callable[[], Generator]
    ) -> tuple[Payload, Mask | None]:
        """As `Wire.pack`, of an activation."""
        return self.wire.pack(value, to, edge, generator, with_shape=self.any_shape)

    def receivers(self, edge: Edge, m: int | None = None) -> list[Peer]:
        """The other devices that need the activation; with `m` None, those of this replica, for evaluation."""
        at = self.devices.__getitem__ if m is None else partial(self.paths.at, m=m)
        return sorted({at(k) for k in edge.targets} - {self.world.me})

    def forward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], values: Mapping[str, Tensor], *, split: bool = False
    ) -> dict[str, Tensor]:
        """The forward pass of micro-batch `m` of step `t` on the activations `values`. Call it inside a computation."""
        with precision(self.job, self.world.device), self.trained.counting(stage):
            return stage.forward(m, values, self.inputs(stage, samples, t, m), split=split)

    def backward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], gradients: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """The backward pass from the stage's losses and its outputs' `gradients`; returns its inputs' gradients."""
        dtype, device = DTYPES[self.job.run.precision], self.world.device
        if isinstance(stage, Whole):
            stage.loss_scale = self.loss_scale
        seeds = {loss: torch.full((), self.loss_scale / self.norm, dtype=dtype, device=device) for loss in stage.losses}
        gradients = {**gradients, **seeds}
        if stage.fused or not stage.recomputes:
            return stage.backward(m, gradients, None)
        with precision(self.job, device):  # for the recomputed forward pass
            return stage.backward(m, gradients, self.inputs(stage, samples, t, m))

    def inputs(self, stage: Stage, samples: Sequence[int], t: int, m: int, *, train: bool = True) -> Inputs:
        """Call it inside a computation."""
        batch: Sequence[Tensor] = ()
        if stage.reads_batch:
            assert self.loaded is not None
            began = self.world.now()
            batch = fetch(self.loaded, self.job, self.world.device, samples, train=train, tight=not stage.runs_graph)
            self.fetching_s += self.world.now() - began
            if self.captured is not None and not self.any_shape:
                self.captured.check_batch(batch)
        return Inputs(samples=len(samples), batch=batch, seed=partial(self._seed, t, m), step=t)

    def _seed(self, t: int, m: int, op: str) -> None:
        """Seed the device's default generator for one random operator of one micro-batch."""
        number = self.world.rng("compute", self._draws, t, m, op).initial_seed()
        seed_generators(number, self.world.device)

    def work(self, stage: Stage, kind: str, samples: int, t: int, m: int) -> Work:
        """The label and cost of an action."""
        flops, touched = stage.cost(kind, samples)
        if stage.fused:
            label, place = "forward-backward", ()
        else:
            label, place = LABELS[kind], (stage.place,)
        moves = self._passes.moves(stage.segment, "FB" if stage.fused else kind, samples, t)
        return Work(label, flops=flops, touched_bytes=touched, seed=("compute", self._draws, t, m, *place), moves=moves)


def _compresses_within_teams(plan: Plan, route: Route) -> bool:
    members = {(segment.team, segment.device) for segment in route.segments if segment.team is not None}
    codecs = (plan.codec(a, b) for team, a in members for other, b in members if team == other and a != b)
    return any(codec is not None for codec in codecs)


class Sending:
    """Sends messages in the background of a step: ``send(to, tag, body)``.

    A message that is not `needed` is dropped if its receiver has finished or failed. Peers that depend on a failed
    receiver detect the failure themselves.
    """

    def __init__(self, world: World, adapting: CodecAdapter | None) -> None:
        self._world, self._adapting = world, adapting
        self._tasks: list[Task[None]] = []

    def __call__(self, to: Peer, tag: Tag, body: Payload, *, needed: bool = True) -> None:
        self._tasks.append(self._world.spawn(self._timed(to, tag, body, needed), tag.kind))

    async def done(self) -> None:
        """Wait until all messages have been sent."""
        for task in self._tasks:
            await task

    async def _timed(self, to: Peer, tag: Tag, body: Payload, needed: bool) -> None:
        began = self._world.now()
        try:
            await self._world.send(to, tag, body)
        except PeerLost:
            if needed:
                raise
            return
        if self._adapting is not None:
            self._adapting.observe(to, body.nbytes, self._world.now() - began)
