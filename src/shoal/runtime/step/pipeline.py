"""One device's view of its pipeline replica: its stages, their schedule, its neighbours, and the cost of each action.

Data parallelism is the one-stage case: that stage computes the whole model and waits for no other.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial

import torch
from torch import Generator, Tensor, nn

from shoal.core.fusion import Fusion, fused_patterns
from shoal.core.graph.operators.capture import Captured
from shoal.core.loading import DTYPES, LoadedJob
from shoal.core.plan import Edge, Plan, Route
from shoal.core.state import Block
from shoal.core.streaming import Passes
from shoal.core.world import Key, Message, Payload, Peer, Tag, Task, Work, World, only_bytes
from shoal.data.packing import dynamically_packed
from shoal.devices.gpu import Number, is_gpu, seed_generators
from shoal.devices.hardware import stores_attention_scores
from shoal.devices.kernels import are_plain
from shoal.errors import PeerLost
from shoal.job import AUTO, Job
from shoal.runtime.step.compute import fetch, micro_batches, precision
from shoal.runtime.step.division import SampleCosts, pipeline_order
from shoal.runtime.step.graph_stage import GraphStage
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.module_stage import ModuleStage
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.predictions import Predictions
from shoal.runtime.step.stage import Inputs, Stage, TimingStage, WholeStage
from shoal.runtime.step.tapering import PASS_TOKENS, tapered
from shoal.runtime.step.wire import Mask, TeamCollectives, Wire
from shoal.schedule import Action, Schedule, Stages, in_turns, shared_orders
from shoal.utils import registry

LABELS = {"F": "forward", "B": "backward", "I": "backward-input", "W": "backward-weight"}
TAKEN = "taken"
FOR_SLOW_LINKS = "deep-1f1b"
"""The schedule whose micro-batches are not merged to save passes, since larger ones would wait longer for the links."""


class Pipeline:
    """The local stages and their links, for one epoch. Training, evaluation and generation all compute through it.

    Args:
        blocks: the buckets of the local stages.
        loaded: None in timing mode; its model may hold only this device's part.
        captured: None if the model is not partitioned or stages run its own modules, and in timing mode.
        offload: None in timing mode.
        batch_parts: the number of equal parts of the batch whose gradients are averaged; by default the replicas.
        stages: those of the previous epoch, to reuse them with their saved activations.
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
        batch_parts: int | None = None,
        stages: dict[int, Stage] | None = None,
    ) -> None:
        self.world = world
        self.job = job
        self.loaded = loaded
        self.captured = captured
        self.offload = offload
        self.route = plan.route_of(world.me)
        self.routes = plan.whole_routes
        self.any_shape = self.route.segments[0].span is not None or job.plan.layers is not None
        """Whether stages run modules, which take batches of any shape."""
        self._parameter_shapes = {piece.name: piece.shape for spec in plan.blocks for piece in spec.slices}
        self.devices = Stages.of_route(self.route)
        self.part = self.route.part_of(world.me)
        self.fetching_s = 0.0
        """Time spent waiting for samples since the last reset."""
        self.computed = Tally()
        """The work of the passes since the last reset."""
        self.first_evaluated: tuple[int, Sequence[int], tuple[Number, Number] | None] | None = None
        """Step, samples and local result of the latest evaluation's first micro-batch."""
        self.trained = Predictions(loaded)
        self.evaluated = Predictions(loaded)
        """The predictions on held-out samples."""
        self.queues = Queues(world, self.devices, job.plan.queue)
        tokens = 1 if loaded is None else loaded.corpus.tokens_per_sample
        self.norm = job.batch.size * tokens / (batch_parts or len(plan.routes))
        """The constant that every loss is divided by."""
        self.loss_scale = 1.0
        """What the losses of the current step are multiplied by for the backward pass."""
        self.skipped_targets = 0
        """This replica's targets in the current step that need no pass, because their loss and gradient are zero."""
        self.seed_key = plan.seed_key(world.me)
        self.micro = plan.micro or job.batch.micro
        self.paths = Paths(plan, world.me, self.micro)
        self.stages = stages or {
            place: self._stage(plan, route, place, blocks) for place, route in plan.places_of(world.me).items()
        }
        self.costs = self._sample_costs(plan)
        """None if all samples cost the same."""
        self._passes = Passes([stage.segment for stage in self.stages.values()], self.micro)
        devices = self.paths.partners if plan.shared else self.route.devices
        outgoing = {to: codec for to in devices if (codec := plan.codec(world.me, to)) is not None}
        incoming = {source: codec for source in devices if (codec := plan.codec(source, world.me)) is not None}
        table = job.compress
        self.wire = Wire(
            world,
            outgoing,
            incoming,
            masks=not table.selects_gradients,
            per_token=table.selects_per_token,
            checks_gradients=table.name == AUTO and not table.gradients,
        )
        self.evaluation_wire: Wire | None = None
        """Compresses the messages of evaluations, once its codecs have passed the check; None: they are exact."""
        uniform = not (plan.shared or _compresses_within_teams(plan, self.route))
        self.collectives = TeamCollectives(self.route, captured.graph if captured is not None and uniform else None)
        self._schedule = registry.strategy("schedule", plan.schedule or "1f1b")
        self._tapers = len({*self.devices}) > 1 and plan.schedule != FOR_SLOW_LINKS
        self._orders = cache(partial(self._schedule, self.devices))
        self.order = cache(self._order)

    def _stage(self, plan: Plan, route: Route, place: int, blocks: Sequence[Block]) -> Stage:
        segment = route.segments[place]
        loaded = self.loaded
        device = self.world.device
        if segment.ops:
            by_name = {block.spec.name: block for block in blocks}
            blocks = [by_name[name] for name in segment.blocks]
        if loaded is None:
            return TimingStage(plan, route, place, blocks)
        if not segment.ops:
            patterns = fused_patterns(self.job, plan)
            fusion = Fusion(loaded.model, patterns, self.job.plan.fuse_backend) if patterns else None
            return WholeStage(plan, route, blocks, loaded=loaded, norm=self.norm, offload=self.offload, fusion=fusion)
        if segment.span is not None:
            return ModuleStage(plan, route, place, blocks, loaded=loaded, device=device, offload=self.offload)
        assert self.captured is not None
        return GraphStage(
            plan, route, place, blocks, captured=self.captured, model=loaded.model, device=device, offload=self.offload
        )

    def _sample_costs(self, plan: Plan) -> SampleCosts | None:
        loaded = self.loaded
        train = None if loaded is None else dynamically_packed(loaded.corpus.train)
        pads = any(segment.ops and segment.span is None for route in plan.routes for segment in route.segments)
        if loaded is None or train is None or pads or self.generates:  # rollouts make their own batches
            return None
        # An elastic member may be left with the whole batch.
        largest_share = self.job.batch.size if self.world.open else max(plan.shares.values())
        device = self.world.device
        is_free = len({*self.devices}) == 1 and self.job.batch.drop_after is None  # stages must agree on their rows
        fills_rows = is_free and is_gpu(device) and not stores_attention_scores(device.type) and not are_plain()
        is_as_planned = stores_attention_scores(device.type) or not are_plain()  # else attention takes more memory
        row_tokens = self.route.segments[0].row_tokens if is_as_planned else 0
        return SampleCosts(loaded, train, min(self.micro, largest_share), fills_rows=fills_rows, row_tokens=row_tokens)

    @property
    def generates(self) -> bool:
        """Whether the task makes its batches with the model, so that only a real step shows what a sample costs."""
        return self.loaded is not None and self.loaded.task.makes_batches

    def amount(self, samples: Sequence[int], *, train: bool = True) -> float:
        """The number of average samples that cost as much as `samples`."""
        return len(samples) if self.costs is None else math.fsum(self.costs.of(samples, train=train))

    def micro_batches(self, samples: Sequence[int], *, train: bool = True) -> Sequence[Sequence[int]]:
        """The micro-batches in which this replica computes `samples`."""
        if self.costs is None:
            return micro_batches(samples, self.micro)
        if train and self._tapers:
            most = max(self.micro, self.job.batch.micro)
            return tapered(samples, self.costs, self.devices, self._orders, micro=self.micro, most=most)
        ascending = self.costs.micro_batches(samples, self.micro, train=train)
        return ascending if len(self.devices) == 1 else pipeline_order(ascending)

    def extra_amount(self, micros: Sequence[Sequence[int]]) -> float:
        """Per micro-batch, the `amount` that costs as much as the passes which one device would not need."""
        samples = [sample for micro in micros for sample in micro]
        if self.costs is None or len({*self.devices}) == 1 or not samples:
            return 0.0
        alone = -(-len(samples) // max(self.micro, self.job.batch.micro))
        return max(0.0, 1 - alone / len(micros)) * self.costs.of_tokens(PASS_TOKENS)

    def _order(self, microbatches: int) -> Sequence[Action]:
        """This device's actions in a step with this many micro-batches."""
        actions = self.paths.order(self._schedule, microbatches)
        return [a for a in actions if a.kind != "F" or not self.stages[a.stage].fused]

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

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count the time as `computed`."""
        began = self.world.now()
        yield
        self.computed.computing_s += self.world.now() - began

    def precision(self, *, graph: bool = False) -> AbstractContextManager[object]:
        """The context for this device's forward passes; see `shoal.runtime.step.compute.precision`."""
        return precision(self.job, self.world.device, graph=graph)

    def forward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], values: Mapping[str, Tensor], *, split: bool = False
    ) -> dict[str, Tensor]:
        """The forward pass of micro-batch `m` of step `t` on the activations `values`. Call it inside a computation."""
        with self.precision(graph=stage.runs_graph), self.trained.counting(stage):
            return stage.forward(m, values, self.inputs(stage, samples, t, m), split=split)

    def backward(
        self, stage: Stage, t: int, m: int, samples: Sequence[int], gradients: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """The backward pass from the stage's losses and its outputs' `gradients`; returns its inputs' gradients."""
        dtype = DTYPES[self.job.run.precision]
        device = self.world.device
        if isinstance(stage, WholeStage):
            stage.loss_scale = self.loss_scale
        seeds = {loss: torch.full((), self.loss_scale / self.norm, dtype=dtype, device=device) for loss in stage.losses}
        gradients = {**gradients, **seeds}
        if stage.fused or not stage.recomputes:
            return stage.backward(m, gradients, None)
        with self.precision(graph=stage.runs_graph):  # for the recomputed forward pass
            return stage.backward(m, gradients, self.inputs(stage, samples, t, m))

    def evaluate(
        self, stage: Stage, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module, *, counted: bool
    ) -> dict[str, Tensor]:
        """A forward pass of `model` outside training. If it is `counted`, its predictions go to `evaluated`."""
        with self.precision(graph=stage.runs_graph), self.evaluated.counting(stage) if counted else nullcontext():
            return stage.evaluate(values, inputs, model)

    def inputs(self, stage: Stage, samples: Sequence[int], t: int, m: int, *, train: bool = True) -> Inputs:
        """Call it inside a computation."""
        batch: Sequence[Tensor] = ()
        if stage.reads_batch:
            assert self.loaded is not None
            began = self.world.now()
            row = 0 if self.costs is None else self.costs.row
            device = self.world.device
            tight = not stage.runs_graph
            is_alone = len({*self.devices}) == 1
            batch = fetch(self.loaded, self.job, device, samples, train=train, tight=tight, row=row, rounded=is_alone)
            self.fetching_s += self.world.now() - began
            if self.captured is not None and not self.any_shape:
                self.captured.check_batch(batch)
        return Inputs(samples=len(samples), batch=batch, seed=partial(self._seed, t, m), step=t)

    def _seed(self, t: int, m: int, op: str) -> None:
        """Seed the device's default generator for one random operator of one micro-batch."""
        number = self.world.rng("compute", self.seed_key, t, m, op).initial_seed()
        seed_generators(number, self.world.device)

    def work(self, stage: Stage, kind: str, samples: float, t: int, m: int) -> Work:
        """The label and cost of an action on this `amount` of samples."""
        if stage.fused:
            label = "forward-backward"
            place = ()
        else:
            label = LABELS[kind]
            place = (stage.place,)
        moves = self._passes.moves(stage.segment, "FB" if stage.fused else kind, samples, t)
        return replace(stage.work(kind, samples, label), seed=("compute", self.seed_key, t, m, *place), moves=moves)


def _compresses_within_teams(plan: Plan, route: Route) -> bool:
    members = {(segment.team, segment.device) for segment in route.segments if segment.team is not None}
    codecs = (plan.codec(a, b) for team, a in members for other, b in members if team == other and a != b)
    return any(codec is not None for codec in codecs)


class Sending:
    """Sends messages in the background of a step: ``send(to, tag, body)``.

    A message that is not `needed` is dropped if its receiver has finished or failed. Peers that depend on a failed
    receiver detect the failure themselves.

    Args:
        on_sent: called with the receiver, the bytes and the seconds of each message.
    """

    def __init__(self, world: World, on_sent: Callable[[Peer, int, float], None] | None = None) -> None:
        self._world = world
        self._on_sent = on_sent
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
        if self._on_sent is not None:
            self._on_sent(to, body.nbytes, self._world.now() - began)


class Paths:
    """Maps each stage of each micro-batch to the device that computes it, as seen from device `me`.

    Usually a pipeline replica's devices compute all its micro-batches. Replicas with the same partition may share
    devices. Their micro-batches are then numbered together (`shoal.schedule.in_turns`), and a device holds every stage
    that it has in any of them.

    Attributes:
        turns: for each micro-batch of a step, its replica and its index there; empty if replicas share no devices.
        partners: the sorted devices that work on this device's micro-batches, including itself.
    """

    def __init__(self, plan: Plan, me: Peer, micro: int) -> None:
        self._me = me
        route = plan.route_of(me)
        routes = plan.routes if plan.shared else [route]
        self._routes = [Stages.of_route(each) for each in routes]
        self._part = route.part_of(me)
        self.turns = in_turns([-(-each.share // micro) for each in plan.routes]) if plan.shared else ()
        self.partners = tuple(sorted({each[k] for each in self._routes if me in each for k in self._part}))

    def at(self, stage: int, m: int) -> Peer:
        """The device that computes `stage` of micro-batch `m`."""
        return self._routes[self.turns[m][0] if self.turns else 0][stage]

    def order(self, schedule: Schedule, microbatches: int) -> Sequence[Action]:
        """This device's actions in a step."""
        if self.turns:
            return shared_orders(schedule, self._routes, self.turns)[self._me]
        return schedule(self._routes[0], microbatches)[self._me]

    def batch_set(self, stage: int) -> Key:
        """A key for the set of micro-batches that a device computes at `stage`."""
        return (stage,) if self.turns else ()

    def loss_devices(self, stage: int) -> list[Peer]:
        """The other devices that compute losses of this device's micro-batches at `stage`, sorted."""
        return sorted({each[self._part[-1]] for each in self._routes if each[stage] == self._me} - {self._me})

    def local_losses(self, microbatches: int) -> dict[tuple[Peer, Key], set[int]]:
        """(Other device, its `batch_set`) → the micro-batches in that set whose losses this device computes; sorted."""
        batches: dict[tuple[Peer, Key], set[int]] = {}
        for m in range(microbatches):
            if self.at(self._part[-1], m) != self._me:
                continue
            for stage in self._part:
                if (peer := self.at(stage, m)) != self._me:
                    batches.setdefault((peer, self.batch_set(stage)), set()).add(m)
        return {key: batches[key] for key in sorted(batches)}

    def lender(self, edge: Edge, peer: Peer) -> Peer:
        """The device from which `peer` gets the tied parameter `edge`; `peer` itself if it holds it."""
        holders = [each[edge.source] for each in self._routes if peer in each]
        return peer if peer in holders else holders[0]

    def borrowers(self, edge: Edge, stage: int) -> list[Peer]:
        """The holders of `stage` that get the tied parameter `edge` from this device, sorted."""
        return sorted(peer for peer in {each[stage] for each in self._routes} if self.lender(edge, peer) == self._me)


class Queues:
    """The queues of outgoing activations that get no gradient. They persist across steps.

    A stage with a local loss waits for no gradient, so without a bound a fast device would fill the memory of a slower
    one. The receiver acknowledges each activation, and the sender computes the next only when the queue has space.

    A device with stages at several positions sends all activations of the current step regardless of the bound. Its
    schedule may send them before it receives anything, so waiting could deadlock.

    Args:
        devices: the device of each stage.
        room: the number of micro-batches that may be in transit to a device or queued there.
    """

    def __init__(self, world: World, devices: Sequence[Peer], room: int) -> None:
        self._world = world
        self._devices = devices
        self._room = room
        self._once = len(set(devices)) == len(devices)
        self._waiting: dict[tuple[str, Peer], deque[Tag]] = {}

    async def wait(self, t: int, m: int, gives: Sequence[Edge]) -> None:
        """Wait until all readers of `gives` have space for micro-batch `m` of step `t`."""
        for edge in gives:
            if not edge.local:
                continue
            for to in sorted({self._devices[k] for k in edge.targets} - {self._world.me}):
                queue = self._waiting.setdefault((edge.value, to), deque())
                while len(queue) >= self._room and (self._once or queue[0].step < t):
                    await self._world.recv(queue.popleft(), source=to)
                queue.append(Tag(TAKEN, t, (m, edge.value)))

    def take(self, t: int, m: int, edge: Edge, send: Callable[..., None]) -> None:
        """Acknowledge a received activation. Its sender may already have finished."""
        if edge.local:
            send(self._devices[edge.source], Tag(TAKEN, t, (m, edge.value)), only_bytes(0), needed=False)
