"""Builds a worker's components from a job and a plan: model, buckets, gradient checks, synchronisation, trainer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import nn

from shoal import optim, topology
from shoal.core.inputs import restore_model
from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan
from shoal.core.private import own_corpus
from shoal.core.state import Block, Gate, make_blocks
from shoal.core.world import Owners, Peer, World
from shoal.errors import UserError
from shoal.job import Job
from shoal.mixing import Context, Groups, Mixing
from shoal.runtime.experts.expert_trainer import ExpertTrainer
from shoal.runtime.experts.local_experts import LocalExperts
from shoal.runtime.flows.flow_trainer import FlowTrainer
from shoal.runtime.hooks.transfer_order import with_transfer_order
from shoal.runtime.hooks.windows import WindowedTrainer, has_windows
from shoal.runtime.step.handshake import Hello, engine
from shoal.runtime.step.initial import Held
from shoal.runtime.step.loading import load_part
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.trainer import Trainer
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
        local_experts: the experts hosted here, if experts are distributed.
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
    local_experts: LocalExperts | None = None


class Loaded(NamedTuple):
    """This worker's part of the model, as in `Parts`. `captured` is the operator graph, if its stages run one."""

    offload: OffloadManager | None
    loaded: LoadedJob | None
    described: list[tuple[str, str]]
    captured: Captured | None
    blocks: list[Block]


def assemble(
    world: World,
    job: Job,
    plan: Plan,
    *,
    before: Parts | None = None,
    preloaded: Loaded | None = None,
    clients: Sequence[Peer] = (),
) -> Parts:
    """Build this peer's part of the plan.

    Args:
        before: parts whose model, buckets and stages are reused with the world's current peers.
        preloaded: the result of `load`.
        clients: the peers among which ``data.clients`` splits the data; by default those of `plan`.

    Raises:
        UserError: the plan is of other peers or another model, or a strategy cannot be used.
    """
    _check_peers(world, plan)
    route = plan.route_of(world.me)
    if before is None:
        offload, loaded, described, captured, blocks = preloaded or load(world, job, plan)
        if loaded is not None and job.data.private:
            loaded = replace(loaded, corpus=own_corpus(job, loaded.corpus, clients or plan.peers, world.me))
    else:
        loaded, described, blocks = before.loaded, before.described, before.blocks
        offload, captured = before.offload, before.trainer.pipeline.captured
        groups, specs = _owners(world, plan, plan.blocks), {spec.name: spec for spec in plan.blocks}
        for block in blocks:
            block.owners = groups[specs[block.spec.name].owners]
    local_experts = None if before is None else before.local_experts
    if plan.experts is not None and local_experts is None:
        model = None if loaded is None else loaded.model
        local_experts = LocalExperts(
            plan, [b for b in blocks if plan.expert_of(b.spec)], model, partial(_optimizer, job)
        )
        blocks = [block for block in blocks if plan.expert_of(block.spec) is None]
    pooled = plan.flows or plan.shared
    replicas = _replicas(plan, world.me) if route.segments[0].ops else world.peers
    gate = Gate(
        world,
        blocks,
        clip=job.optimizer.clip,
        max_bad_steps=job.run.max_bad_steps,
        deadline_s=job.run.wait_deadline,
        route=plan.peers if pooled else route.partners_of(world.me),
        copies=pooled,
        scaling=job.run.precision == "float16",
    )
    ordered = with_transfer_order(world, job, plan)
    mixing = _mixing(ordered, job, plan, blocks, gate, loaded)
    pipeline = Pipeline(
        ordered,
        job,
        plan,
        blocks=blocks,
        loaded=loaded,
        captured=captured,
        offload=offload,
        before=before.trainer.pipeline if before and plan.flows else None,
    )
    rate = optim.learning_rate(**dict(job.schedule), base=job.optimizer.lr, steps=job.run.steps)
    of_experts = None if local_experts is None else partial(ExpertTrainer, local_experts=local_experts)
    plain = WindowedTrainer if has_windows(world, job, plan, mixing, loaded) else Trainer
    kind = FlowTrainer if plan.flows else of_experts or plain
    trainer = kind(world, plan, pipeline, blocks=blocks, mixing=mixing, gate=gate, rate=rate)
    return Parts(
        loaded=loaded,
        offload=offload,
        described=described,
        corpus=before.corpus if before else "" if loaded is None else loaded.corpus.digest(),
        blocks=blocks,
        gate=gate,
        mixing=mixing,
        trainer=trainer,
        replicas=replicas,
        local_experts=local_experts,
    )


def _check_peers(world: World, plan: Plan) -> None:
    if plan.peers != world.peers:
        raise UserError("the plan is for other devices", value=list(plan.peers), hint="make a new plan")


def load(world: World, job: Job, plan: Plan) -> Loaded:
    """The slow part of `assemble`, which may run inside a computation. Errors as there."""
    _check_peers(world, plan)
    try:
        return _load(world, job, plan)
    except (UserError, OSError):
        if not restore_model(job):
            raise
    return _load(world, job, plan)  # the cache was cleared while the model was being read


def _load(world: World, job: Job, plan: Plan) -> Loaded:
    mine = plan.segments_of(world.me)
    names, cut = {name for segment in mine for name in segment.blocks}, bool(mine[0].ops)
    specs = [spec for spec in plan.blocks if spec.name in names or not cut]
    if plan.experts is not None:
        specs = [spec for spec in specs if (e := plan.expert_of(spec)) is None or plan.experts.home(e) == world.me]
    if not world.numeric:
        return Loaded(None, None, [], None, _shapes(world, plan, specs))
    offload = OffloadManager(world, job, mine)
    loaded, described, captured = load_part(world, job, plan, specs, offload)
    return Loaded(offload, loaded, described, captured, _blocks(world, job, plan, specs, loaded.model, offload))


def _owners(world: World, plan: Plan, specs: Sequence[BlockSpec]) -> dict[tuple[Peer, ...] | None, Owners]:
    """`BlockSpec.owners` → `Owners`. Buckets with the same owners share the object."""
    epoch = world.members.epoch
    return {spec.owners: Owners(epoch, spec.owners or world.peers, island=plan.island) for spec in specs}


def _shapes(world: World, plan: Plan, specs: Sequence[BlockSpec]) -> list[Block]:
    """The local buckets in timing mode."""
    groups, cost = _owners(world, plan, specs), plan.costs.update_bytes_per_element
    return [Block.shape_only(spec, groups[spec.owners], update_bytes_per_element=cost) for spec in specs]


def _blocks(
    world: World, job: Job, plan: Plan, specs: Sequence[BlockSpec], model: nn.Module, offload: OffloadManager
) -> list[Block]:
    return make_blocks(
        model,
        specs,
        _owners(world, plan, specs),
        partial(_optimizer, job),
        update_bytes_per_element=plan.costs.update_bytes_per_element,
        home=offload.home,
    )


def _optimizer(job: Job, flat: nn.Parameter, decay: bool) -> torch.optim.Optimizer:
    return optim.build(
        job.optimizer.name,
        [flat],
        lr=job.optimizer.lr,
        weight_decay=job.optimizer.weight_decay if decay else 0.0,
        options=job.optimizer.extra,
    )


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
        engine=engine(),
        checkpoints=tuple(checkpoints),
        model=tuple(parts.described),
        held=Held(parts.loaded.model, parts.blocks, parts.described),
    )


def _mixing(world: World, job: Job, plan: Plan, blocks: list[Block], gate: Gate, loaded: LoadedJob | None) -> Mixing:
    """The synchronisation algorithm for all buckets, or one for each parameter group."""
    parts: list[tuple[str, Mixing, Sequence[Block]]] = []
    for sync in plan.sync:
        name, _ = registry.split(sync.mixing)
        options = (
            job.options.get("mixing")
            if sync.mixing == job.mixing.name and not job.mixing.group
            else registry.options("mixing", sync.mixing)
        )
        context = Context(
            world=world,
            blocks=[block for block in blocks if block.spec.name in sync.blocks],
            gate=gate,
            topology=None if sync.topology is None else topology.make(sync.topology),
            options=options or registry.NoOptions(),
            idle=plan.idle,
            samples=1 if loaded is None else len(loaded.corpus.train),
            steps=job.run.steps,
            batch=plan.route_of(world.me).share,
            loaded=loaded,
        )
        parts.append((name, registry.strategy("mixing", name)(context), context.blocks))
    return parts[0][1] if len(parts) == 1 else Groups(parts)


def same_stages(parts: Parts, plan: Plan, me: Peer) -> bool:
    """Whether the model and buckets of `parts` can be reused under `plan`."""
    if me not in plan.peers or plan.splits:
        return False
    before, after = [stage.segment for stage in parts.trainer.pipeline.stages.values()], plan.segments_of(me)
    kept = [[(s.name, s.ops, s.span, s.memory, s.blocks) for s in segments] for segments in (before, after)]
    specs = {spec.name: replace(spec, owners=None) for spec in plan.blocks}
    return kept[0] == kept[1] and all(replace(b.spec, owners=None) == specs.get(b.spec.name) for b in parts.blocks)
