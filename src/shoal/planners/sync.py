"""Configure a plan's synchronisation algorithms, and check that they are compatible with the plan."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from functools import partial

from torch import Tensor

from shoal import mixing as mixings
from shoal import topology
from shoal.cluster import Cluster
from shoal.core.network import underlay_of
from shoal.core.plan import BlockSpec, Plan, Route, Sync
from shoal.job import AUTO, Job
from shoal.job.job import with_recorded_options
from shoal.job.model import CLIP, CLIP_LOSS
from shoal.mixing import Setting, Traits, unfit
from shoal.optim.gradient_window import AccumOptions
from shoal.planners.costs.collectives import HANDLING_S
from shoal.planners.costs.replica_links import network_of
from shoal.tensors import slices
from shoal.utils import registry, schema
from shoal.utils.registry import Chosen
from shoal.utils.text import plural

WHOLE = 'leave it out, or write plan.name = "data-parallel"'


def has_decay(name: str, parameter: Tensor) -> bool:
    """Weight decay applies to matrices, not to biases, norms or other vectors."""
    return parameter.ndim >= 2


def topology_of(job: Job, cluster: Cluster, owner_sets: Collection[tuple[str, ...]]) -> Chosen | None:
    """The job's topology, resolved identically for every worker and validated for each set of bucket owners.

    Raises:
        UserError: the topology is invalid or does not suit the algorithm.
    """
    traits, chosen = traits_of(job), job.mixing.topology
    if chosen is None:
        return None
    chosen = with_recorded_options(job, "topology", chosen)
    if traits.islands:
        on = {peer: cluster.island_of(peer) for peer in cluster.peers}
        owner_sets = [topology.heads(owners, on) for owners in owner_sets]
    settled = [
        topology.settle(chosen, base=job.base, peers=owners, underlay=partial(underlay_of, cluster, owners))
        for owners in owner_sets
    ]
    if any(other != settled[0] for other in settled):
        name = registry.split(chosen)[0]
        problem = f"{name} is designed for one set of owners, but this plan's buckets have {len(settled)} that differ"
        raise job.error("mixing.topology", problem, hint="write another topology", shown=False)
    for owners in owner_sets:
        island = {peer: cluster.island_of(peer) for peer in owners}
        shape = topology.make(settled[0])
        topology.check(shape, owners, island, push_sum=traits.push_sum)
        weights = partial(topology.matrix, shape, owners, island)
        _refuse_unfit(job, Setting(period=shape.period(owners, island), weights=weights))
    return settled[0] if settled else chosen


def traits_of(job: Job) -> Traits:
    """The traits of the job's synchronisation algorithm with its options."""
    return mixings.traits_of(job.mixing.name, job.options.get("mixing"))


def takes_factors(job: Job) -> bool:
    """Whether gradients may be sent as factors. A codec, which has the same purpose, rules that out."""
    plain = job.mixing.extra.get("codec", "none") == "none"
    return plain and not job.mixing.group and traits_of(job).factors


def check(job: Job, *, whole: bool, flows: bool = False, experts: bool = False, split: bool = False) -> None:
    """Check that the job's synchronisation, batch and codec settings suit the kind of plan.

    Args:
        whole: every device holds the whole model.
        flows: micro-batches are routed individually through pools of devices.
        experts: experts are distributed among the devices.
        split: layers are sharded across devices.

    Raises:
        UserError: a setting does not; says what to write instead.
    """
    for part in job.by_mixing:
        named = part.mixing.topology is not None
        _refuse_unfit(part, Setting(topology=named), shown=named)
        _refuse_unfit(part, Setting(stages=not whole, pools=flows, grouped=part is not job))
        if not whole and getattr(part.options.get("mixing"), "late", None) == "auto":
            problem = '"auto" is only available for data-parallel plans'
            raise part.error("mixing.late", problem, hint="write a fraction, such as 0.2", shown=False)
    if job.mixing.name == "feddtl":
        _check_two_towers(job)
    if split and getattr(registry.load("optim", job.optimizer.name), "matrices", False):
        problem, hint = "it needs whole matrices, but this plan shards some across devices", 'write "adamw"'
        raise job.error("optimizer.name", problem, hint=hint)
    batch, compress = job.batch, job.compress
    if whole and (compress.name not in ("none", AUTO) or compress.policy != "uniform"):
        key = "compress.policy" if compress.name == "none" else "compress.name"
        problem = "a data-parallel plan sends no activations"
        raise job.error(
            key, problem, hint='leave it out; to compress what workers exchange, write mixing.codec = "int8"'
        )
    if flows and compress.every:
        hint = "leave it out; flows themselves avoid slow links"
        raise job.error(
            "compress.every", "codecs are chosen for a fixed pipeline, but a micro-batch may take any link", hint=hint
        )
    if not whole and batch.adapt_every:
        raise job.error("batch.adapt_every", "the stages of a pipeline compute the same samples", hint=WHOLE)
    if not whole and batch.drop_after is not None:
        raise job.error("batch.drop_after", "in a pipeline other stages wait for every micro-batch", hint=WHOLE)
    if experts and job.memory.name not in (AUTO, "resident"):
        hint = 'write "resident", or add devices: each then holds fewer experts'
        raise job.error("memory.name", "experts can be called at any time, so they cannot be offloaded", hint=hint)
    if experts and batch.drop_after is not None:
        hint = "leave it out; plan.grace sets how long to wait for late experts"
        raise job.error("batch.drop_after", "with experts, several micro-batches are in flight at once", hint=hint)


def _check_two_towers(job: Job) -> None:
    """FedDTL runs the towers of its own model between steps."""
    if (job.model.factory, job.model.loss, job.model.adapt.name) != (CLIP, CLIP_LOSS, "none"):
        problem = "it trains only CLIP, with its own adapters and loss"
        hint = 'use --recipe feddtl without model.adapt, or write "federated"'
        raise job.error("mixing.name", problem, hint=hint)
    if job.memory.name not in (AUTO, "resident"):
        raise job.error("memory.name", "feddtl runs the model between steps, too", hint='write "resident"')


def check_open(job: Job) -> None:
    """Raise `UserError` if the job's synchronisation algorithms do not support elastic runs."""
    for part in job.by_mixing:
        _refuse_unfit(part, Setting(open=True))


def check_optimizer(job: Job) -> None:
    """Raise `UserError` if the job's synchronisation algorithm needs another optimizer or other optimizer options."""
    _refuse_unfit(job, Setting(optimizers=[(job.optimizer.name, job.optimizer.extra)]))


def optimizer_notes(job: Job) -> list[str]:
    """A warning for each algorithm that was designed for SGD and gets another optimizer, and one for AccumAdam in a
    run that is too short for it."""
    notes = [
        f"{part.mixing.name} is designed for SGD; with {job.optimizer.name} it may need twice as many steps"
        for part in job.by_mixing
        if traits_of(part).assumes_sgd and job.optimizer.name != "sgd"
    ]
    options = job.options.get("optim")
    if isinstance(options, AccumOptions) and options.window > 1 and job.run.steps < options.least_steps:
        notes.append(
            f"{job.optimizer.name} is designed for runs of {options.least_steps:,.0f} steps or more; in"
            f" {plural(job.run.steps, 'step')}, optimizer.window = 1 will probably reach a lower loss"
        )
    return notes


def has_common_count(job: Job, plan: Plan) -> bool:
    """Whether the workers claim their batches from one queue, as AD-PSGD can."""
    return _wants_common_count(job, plan) and not _common_count_obstacle(job, plan)


def count_notes(job: Job, plan: Plan) -> list[str]:
    """A warning if the job asks for a common count, and cannot have it."""
    if _wants_common_count(job, plan) and (obstacle := _common_count_obstacle(job, plan)):
        return [f'mixing.count = "common" is not used with {obstacle}: every worker takes all steps']
    return []


def _wants_common_count(job: Job, plan: Plan) -> bool:
    return len(plan.routes) > 1 and any(traits_of(part).common_count for part in job.by_mixing)


def _common_count_obstacle(job: Job, plan: Plan) -> str:
    """The feature that needs every worker in every step, or ""."""
    obstacles = {
        "pipelines": plan.pipelined,
        "experts": plan.experts is not None,
        "workers without samples": plan.idle,
        "mixing.group": job.mixing.group,
        "batch.adapt_every": job.batch.adapt_every,
        "batch.drop_after": job.batch.drop_after is not None,
    }
    return next((name for name, applies in obstacles.items() if applies), "")


def _refuse_unfit(job: Job, to: Setting, *, shown: bool = True) -> None:
    """Raise `UserError` if the job's synchronisation algorithm is incompatible with `to`."""
    for reason in unfit(job.mixing.name, traits_of(job), to):
        raise job.error(reason.key, reason.why, hint=reason.mend, shown=shown)


def servers(job: Job, peers: Sequence[str]) -> int:
    """The number of leading devices that are parameter servers and compute nothing."""
    if not traits_of(job).servers:
        return 0
    count = int(getattr(job.options["mixing"], "servers", 0))
    if count >= len(peers):
        raise job.error(
            "mixing.servers", f"none of the {len(peers)} devices would be left to compute", hint="write fewer"
        )
    return count


def check_batch(job: Job, routes: Sequence[Route]) -> None:
    """Check that ``batch.adapt_every`` and ``batch.drop_after``, if set, can work with these shares."""
    batch = job.batch
    if batch.drop_after is not None and all(route.share <= batch.micro for route in routes):
        problem = "no worker has more than one micro-batch in a step, so none can be left out"
        raise job.error("batch.drop_after", problem, hint=f"write a batch.micro below {batch.micro}")
    if batch.adapt_every or batch.drop_after == "auto":
        _refuse_unfit(job, Setting(times="batch.adapt_every" if batch.adapt_every else "batch.drop_after"))


def groups_of(job: Job, names: Iterable[str]) -> dict[str, int]:
    """Parameter → the index of its synchronisation algorithm in `Job.by_mixing`.

    Raises:
        UserError: an algorithm has no parameters.
    """
    *groups, rest = job.by_mixing
    patterns = [group.patterns for group in job.mixing.group or ()]
    fits = {
        name: [k for k, some in enumerate(patterns) if any(fnmatchcase(slices.whole(name), one) for one in some)]
        for name in names
    }
    found = {name: min(ks, default=len(groups)) for name, ks in fits.items()}
    for k, part in enumerate(groups):
        if k not in found.values():
            some = any(k in ks for ks in fits.values())
            problem = "earlier groups already match all of these" if some else "no trainable parameter has such a name"
            hint = "write this group before them" if some else schema.nearest(patterns[k][0], list(found))
            raise part.error("mixing.parameters", problem, hint=hint)
    if groups and len(groups) not in found.values():
        raise rest.error(
            "mixing.name", "its groups leave no parameter to it", hint="write the last group's algorithm here"
        )
    return found


def syncs(job: Job, cluster: Cluster, blocks: Sequence[BlockSpec]) -> tuple[Sync, ...]:
    """One `Sync` for each of the job's synchronisation algorithms.

    Raises:
        UserError: see `sync_of`.
    """
    group = groups_of(job, [piece.name for block in blocks for piece in block.slices])
    return tuple(
        sync_of(part, cluster, [block for block in blocks if group[block.slices[0].name] == k])
        for k, part in enumerate(job.by_mixing)
    )


def sync_of(job: Job, cluster: Cluster, blocks: Sequence[BlockSpec]) -> Sync:
    """The `Sync` of `blocks`.

    Raises:
        UserError: the topology is invalid, or the algorithm needs another optimizer.
    """
    owner_sets = sorted(
        {spec.owners or cluster.peers for spec in blocks if spec.owners is None or len(spec.owners) > 1}
    )
    chosen = topology_of(job, cluster, owner_sets)
    check_optimizer(job)
    options = job.options.get("mixing")
    given = {} if options is None else options.model_dump(mode="json", exclude_defaults=True)
    if getattr(options, "unit", None) == AUTO and len(cluster.peers) > 1:
        per_byte_s = network_of(cluster, cluster.peers).workers.all_reduce_s(1.0)
        given |= {"unit": math.ceil(2 * (len(cluster.peers) - 1) * HANDLING_S / per_byte_s)} if per_byte_s else {}
    mixing = {"name": job.mixing.name, **given} if given else job.mixing.name
    return Sync(blocks=tuple(b.name for b in blocks), mixing=mixing, topology=chosen)
