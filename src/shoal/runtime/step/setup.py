"""Builds a worker's components from a job and a plan: model, buckets, gradient checks, synchronisation, trainer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from pydantic import BaseModel
from torch import nn

from shoal import optim, topology
from shoal.core import loading
from shoal.core.graph.modules.eager import keep_only
from shoal.core.inputs import with_restored_model
from shoal.core.loading import LoadedJob
from shoal.core.own_models.reference import refuse_other_model
from shoal.core.plan import BlockSpec, Plan, ReferencePass, Sync
from shoal.core.private import own_corpus
from shoal.core.state import Block, Gate, make_blocks
from shoal.core.state.soundness import Returns
from shoal.core.world import Owners, Peer, World
from shoal.data.shards.corpus import BlockWindows
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.job import with_recorded_options
from shoal.memory import unspill
from shoal.mixing import Context, Groups, Mixing
from shoal.mixing.pricing.job_prices import trains_all_weights
from shoal.optim.schedules import Bend
from shoal.runtime.step.compiling import compiled_blocks
from shoal.runtime.step.graph_stage import partition_graph
from shoal.runtime.step.handshake import Hello, engine
from shoal.runtime.step.initial import LocalTensors
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.trainer import StepHook, Trainer
from shoal.tensors.placeholders import materialize
from shoal.utils import registry

if TYPE_CHECKING:
    from shoal.core.graph.operators.capture import Captured


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The components of a worker.

    Args:
        loaded: the model, loss and data; None in timing mode. A partitioned model holds only this device's part.
        offload: None in timing mode.
        described: the whole model's `shoal.core.loading.describe`, for the handshake.
        corpus: the digest of the data.
        gate: clips and checks gradients; records refused contributions and whether a step counts.
        trainer: runs a step.
        replicas: the peers that hold the same part of the model, including this one.
    """

    loaded: LoadedJob | None
    offload: OffloadManager | None
    described: list[tuple[str, str]]
    corpus: str
    blocks: list[Block]
    gate: Gate
    mixing: Mixing
    trainer: Trainer
    replicas: tuple[Peer, ...]


class ModelPart(NamedTuple):
    """This worker's part of the model, as in `Parts`. `captured` is the operator graph, if its stages run one."""

    offload: OffloadManager | None
    loaded: LoadedJob | None
    described: list[tuple[str, str]]
    captured: Captured | None
    blocks: list[Block]


@dataclass(frozen=True, slots=True)
class Executor:
    """Builds this worker's `Parts` for a plan, whose steps then follow a pipeline schedule.

    A subclass executes another kind of plan. It overrides `_trainer`, and whatever else it builds differently.

    Args:
        step_hooks: makes the hooks of a new trainer.
        transfer_world: makes the view of the world through which activations and gradients are sent.
        note: shows the user a line; it may be called from a computation.
        reference: that of the run's first plan.
        returns: the run's returns to checkpoints, which decide on the rate and the samples.
        bend: that of the learning rate's schedule.
    """

    world: World
    job: Job
    plan: Plan
    step_hooks: Callable[[Trainer], Sequence[StepHook]]
    transfer_world: Callable[[World, Job, Plan], World]
    note: Callable[[str], None] = field(default=lambda text: None, kw_only=True)
    reference: ReferencePass | None = field(default=None, kw_only=True)
    returns: Returns = field(default_factory=Returns, kw_only=True)
    bend: Bend | None = field(default=None, kw_only=True)

    def assemble(
        self, *, before: Parts | None = None, preloaded: ModelPart | None = None, clients: Sequence[Peer] = ()
    ) -> Parts:
        """Build this peer's part of the plan.

        Args:
            before: parts whose model and buckets are reused with the world's current peers.
            preloaded: the result of `load`.
            clients: the peers among which ``data.clients`` splits the data; by default those of the plan.

        Raises:
            UserError: the plan is of other peers or another model, or a strategy cannot be used.
        """
        world = self.world
        job = self.job
        plan = self.plan
        self._check_peers()
        if before is None:
            local = preloaded or self.load()
            if local.loaded is not None and job.data.private:  # federation
                corpus = own_corpus(job, local.loaded.corpus, clients or plan.peers, world.me)
                local = local._replace(loaded=replace(local.loaded, corpus=corpus))
            if local.loaded is not None and isinstance(train := local.loaded.corpus.train, BlockWindows):
                train.leased = world.open
            corpus_digest = "" if local.loaded is None else local.loaded.corpus.digest()
        else:
            local = self._reused(before)
            corpus_digest = before.corpus
        blocks = self._synchronised(local.blocks)
        route = plan.route_of(world.me)
        gate = Gate(
            world,
            blocks,
            clip=job.optimizer.clip,
            max_bad_steps=job.run.max_bad_steps,
            deadline_s=job.run.wait_deadline,
            route=plan.peers if plan.pooled else route.partners_of(world.me),
            copies=plan.pooled,  # flows, or replicas that share devices
            scaling=job.run.precision == "float16",
        )
        transfers = self.transfer_world(world, job, plan)
        mixing = _mixing(transfers, job, plan, blocks, gate, local.loaded)
        pipeline = self._pipeline(
            transfers, before, blocks=blocks, loaded=local.loaded, captured=local.captured, offload=local.offload
        )
        base = job.optimizer.lr * self.returns.rate
        rate = optim.learning_rate(**dict(job.schedule), base=base, steps=job.run.steps, bend=self.bend)
        trainer = self._trainer(pipeline, local, before, blocks=blocks, mixing=mixing, gate=gate, rate=rate)
        trainer.follow(self.returns)
        trainer.hooks = self.step_hooks(trainer)
        return Parts(
            loaded=local.loaded,
            offload=local.offload,
            described=local.described,
            corpus=corpus_digest,
            blocks=blocks,
            gate=gate,
            mixing=mixing,
            trainer=trainer,
            replicas=_replicas(plan, world.me) if route.segments[0].ops else world.peers,
        )

    def load(self) -> ModelPart:
        """The slow part of `assemble`, which may run inside a computation. Errors as there."""
        self._check_peers()
        return with_restored_model(self.job, self._load)

    # ------------------------------------------------------------------------------------------------- for subclasses

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return Trainer(self.world, self.plan, pipeline, **components)

    def _pipeline(self, world: World, before: Parts | None, **components: Any) -> Pipeline:
        return Pipeline(world, self.job, self.plan, **components)

    def _specs(self) -> list[BlockSpec]:
        """The buckets that this worker holds."""
        segments = self.plan.segments_of(self.world.me)
        if not segments[0].ops:
            return list(self.plan.blocks)
        names = {name for segment in segments for name in segment.blocks}
        return [spec for spec in self.plan.blocks if spec.name in names]

    def _synchronised(self, blocks: list[Block]) -> list[Block]:
        """Those of the local buckets that the synchronisation algorithm updates."""
        return blocks

    def _prunes(self) -> bool:
        """Whether this worker holds only a part of the model, to which `_prune` reduces the skeleton."""
        return bool(self.plan.segments_of(self.world.me)[0].ops)

    def _prune(
        self, whole: LoadedJob, specs: Sequence[BlockSpec], offload: OffloadManager
    ) -> tuple[LoadedJob, Captured | None]:
        """`whole` with only the tensors of the local stages, and the operator graph if they need it."""
        segments = self.plan.segments_of(self.world.me)
        trained = {piece.name for spec in specs for piece in spec.slices}
        spans = [segment.span for segment in segments if segment.span is not None]
        if not spans:
            return partition_graph(self.job, self.plan, whole, segments, trained)
        if loading.model_digest(whole.model) != self.plan.model_digest:
            raise UserError("the model is not the one that was planned", hint="make the plan from this model")
        parameters = trained.union(*(span.parameters for span in spans))
        keep_only(whole.model, parameters, {name for span in spans for name in span.buffers}, self.world.device)
        return whole, None

    # -------------------------------------------------------------------------------------------------------- loading

    def _check_peers(self) -> None:
        if self.plan.peers != self.world.peers:
            raise UserError("the plan is for other devices", value=list(self.plan.peers), hint="make a new plan")

    def _load(self) -> ModelPart:
        """Build a skeleton, prune it, read the remaining weights, group them into buckets, and compile."""
        job = self.job
        specs = self._specs()
        owners = self._owners(specs)
        cost = self.plan.costs.update_bytes_per_element
        if not self.world.numeric:
            shapes = [Block.shape_only(spec, owners[spec.owners], update_bytes_per_element=cost) for spec in specs]
            return ModelPart(None, None, [], None, shapes)
        offload = OffloadManager(self.world, job, self.plan.segments_of(self.world.me))
        spills = self._prunes() and not offload.on_disk
        loaded = loading.unloaded(job) if spills else loading.skeleton(job, within=offload.building())
        if self.reference is not None:
            refuse_other_model(loaded, self.reference)
        described = loading.describe(loaded.model, loading.checkpoint_digest(job))
        captured = None
        if self._prunes():
            loaded, captured = self._prune(loaded, specs, offload)
        if spills:
            unspill(loaded.model, offload.place)
        materialize(loaded.model, offload.place)
        offload.arrange(loaded.model, specs)
        optimizer = partial(make_optimizer, job, device=self.world.device)
        blocks = make_blocks(
            loaded.model,
            specs,
            owners,
            optimizer,
            update_bytes_per_element=cost,
            home=offload.home,
        )
        if (compiled := compiled_blocks(self.world, job, self.plan, loaded, offload, self.note)) is not None:
            loaded = replace(loaded, compiled=compiled.applied)
        return ModelPart(offload, loaded, described, captured, blocks)

    def _reused(self, before: Parts) -> ModelPart:
        """The model of `before`, whose buckets get their owners under this plan."""
        owners = self._owners(self.plan.blocks)
        specs = {spec.name: spec for spec in self.plan.blocks}
        for block in before.blocks:
            block.owners = owners[specs[block.spec.name].owners]
        captured = before.trainer.pipeline.captured
        return ModelPart(before.offload, before.loaded, before.described, captured, before.blocks)

    def _owners(self, specs: Sequence[BlockSpec]) -> dict[tuple[Peer, ...] | None, Owners]:
        """`BlockSpec.owners` → `Owners`. Buckets with the same owners share the object."""
        epoch = self.world.members.epoch
        return {spec.owners: Owners(epoch, spec.owners or self.world.peers, island=self.plan.island) for spec in specs}


def make_optimizer(
    job: Job, flat: nn.Parameter, decay: bool, device: torch.device | None = None
) -> torch.optim.Optimizer:
    """The optimizer of one bucket. One with a ``compute_on`` multiplies on `device`, even if `flat` is offloaded."""
    optimizer = optim.build(
        job.optimizer.name,
        [flat],
        lr=job.optimizer.lr,
        weight_decay=job.optimizer.weight_decay if decay else 0.0,
        options=job.optimizer.extra,
    )
    if device is not None and (compute_on := getattr(optimizer, "compute_on", None)) is not None:
        compute_on(device)
    return optimizer


def _replicas(plan: Plan, me: Peer) -> tuple[Peer, ...]:
    """The devices that compute the same operators as `me`; only `me` if replicas are partitioned differently."""
    ops = {device: _ops_of(plan, device) for device in plan.peers}
    return tuple(device for device in plan.peers if ops[device] == ops[me])


def _ops_of(plan: Plan, device: Peer) -> frozenset[str]:
    return frozenset(op for s in plan.segments_of(device) for op in s.ops)


def hello(plan: Plan, parts: Parts, checkpoints: list[int]) -> Hello:
    """What this peer is about to train, for the others to compare."""
    assert parts.loaded is not None
    return Hello(
        plan=plan.digest(),
        corpus=parts.corpus,
        # Elastic members may differ in their version of torch.
        engine=engine(any_torch=parts.trainer.world.open and not plan.runs_operator_graph),
        checkpoints=tuple(checkpoints),
        model=tuple(parts.described),
        held=LocalTensors(parts.loaded.model, parts.blocks, parts.described),
    )


def mixing_options(job: Job, sync: Sync) -> BaseModel | None:
    """The options of the algorithm that `sync` names."""
    if sync.mixing == job.mixing.name and not job.mixing.group:
        return job.options.get("mixing")
    return registry.options("mixing", with_recorded_options(job, "mixing", sync.mixing))


def _pass_flops(plan: Plan) -> float:
    """`Context.pass_flops`."""
    samples = sum(route.share for route in plan.routes)
    parameters = sum(piece.numel for spec in plan.blocks for piece in spec.slices)
    return samples * (plan.costs.forward_flops + plan.costs.backward_flops) / max(1, parameters)


def _mixing(world: World, job: Job, plan: Plan, blocks: list[Block], gate: Gate, loaded: LoadedJob | None) -> Mixing:
    """The synchronisation algorithm for all buckets, or one for each parameter group."""
    parts: list[tuple[str, Mixing, Sequence[Block]]] = []
    for sync in plan.sync:
        name, _ = registry.split(sync.mixing)
        context = Context(
            world=world,
            blocks=[block for block in blocks if block.spec.name in sync.blocks],
            gate=gate,
            topology=None if sync.topology is None else topology.make(sync.topology),
            options=mixing_options(job, sync) or registry.NoOptions(),
            idle=plan.idle,
            samples=1 if loaded is None else len(loaded.corpus.train),
            steps=job.run.steps,
            batch=plan.route_of(world.me).share,
            machines=plan.island if world.open else {},  # adaptive sends one update per machine
            loaded=loaded,
            pass_flops=_pass_flops(plan),
            all_weights=trains_all_weights(job),
        )
        parts.append((name, registry.strategy("mixing", name)(context), context.blocks))
    return parts[0][1] if len(parts) == 1 else Groups(parts)
