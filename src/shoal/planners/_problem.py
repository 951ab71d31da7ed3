"""Build the `Problem` of a job: capture or profile its model, and add its measurements and memory overheads."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch

from shoal.cluster import Cluster
from shoal.core import costs, link_codecs, loading
from shoal.core.graph import OpGraph, fake_tensors
from shoal.core.graph.layers import repeated
from shoal.core.graph.modules.factors import linear_maps
from shoal.core.graph.opgraph import LinearMap
from shoal.core.inputs import largest_token
from shoal.core.loading import LoadedJob
from shoal.core.streaming import LEAN, refusal
from shoal.data.packing import dynamically_packed, fill_of
from shoal.devices import kernels
from shoal.devices.gpu import autocast
from shoal.job import AUTO, Job
from shoal.models.generation.decoding import cache_elements
from shoal.planners import sync
from shoal.planners._blocks import blocks_of
from shoal.planners._bytes import arriving_bytes_per_element, sharded, state_bytes_per_element, unkept_bytes_per_element
from shoal.planners._expert_placement import elsewhere
from shoal.planners._protocol import Problem, Took
from shoal.planners.costs import profile
from shoal.planners.costs.durations import Durations, durations, of_modules, whole
from shoal.planners.memory.lean_state import cast_names, lean_sizes
from shoal.planners.memory.overhead import is_miniature, overhead_of
from shoal.planners.memory.pages import pages_of
from shoal.utils import registry
from shoal.utils.registry import Chosen

if TYPE_CHECKING:
    from shoal.core.graph.choice import Graph

_profiles = WeakKeyDictionary[torch.nn.Module, dict[Hashable, costs.Profile]]()


def has_flag(job: Job, what: str) -> bool:
    """Whether the module of the job's planner sets the flag `what`."""
    return getattr(registry.load("planners", job.plan.name), what, False)


def pose(job: Job, cluster: Cluster, captured: Graph, loaded: LoadedJob | None = None) -> Problem:
    """The problem for a model that is already captured.

    Args:
        loaded: the captured model; required for a graph of modules.

    Raises:
        UserError: the job's profile cannot be used.
    """
    took = _timed(job, cluster, captured, loaded)
    named = profile.named(job)
    return _problem(
        job,
        cluster,
        captured.graph,
        schedule=job.plan.schedule,
        efficiency={} if took else profile.efficiency(job, cluster, captured),
        durations=took,
        blocks=_blocks(captured, loaded),
        linear=captured.linear_maps() if sync.takes_factors(job) else (),
        experience=() if named is None else named[1].cases,
    )


def _timed(job: Job, cluster: Cluster, captured: Graph, loaded: LoadedJob | None) -> Durations:
    from shoal.core.graph.operators.capture import Captured  # torch.export takes a second to import

    if isinstance(captured, Captured):
        return durations(job, cluster, captured)
    operators = partial(loading.capture_operators, job)
    return of_modules(
        job, cluster, captured, lambda: operators(loaded) if loaded else loading.inspect_job(job, operators)
    )


def _blocks(captured: Graph, loaded: LoadedJob | None) -> frozenset[str] | None:
    """For `Problem.blocks`."""
    if loaded is None or not captured.graph.of_modules:
        return None
    blocks = {*repeated(loaded.model)}
    return frozenset(path for path, module in loaded.model.named_modules() if module in blocks)


def pose_cut(job: Job, cluster: Cluster, loaded: LoadedJob) -> tuple[LoadedJob, Problem]:
    with _kernels_of(cluster):
        captured = loading.capture(job, loaded)
    costs.check_tables(captured.tables(), _largest_id(loaded))
    problem = _of_workers(job, pose(job, cluster, captured, loaded), loaded)
    problem = replace(problem, fill=fill_of(loaded.corpus))
    return loaded, problem if job.memory.name in (AUTO, "resident") else replace(problem, memory=job.memory.chosen)


def _of_workers(job: Job, problem: Problem, loaded: LoadedJob, mapped_share: float | None = None) -> Problem:
    """`problem` with the memory overhead and state sharding of real workers."""
    model = loaded.model
    overhead = overhead_of(job, problem.cluster, model, mapped_share)
    if tokens := loaded.task.cached_tokens(loaded.corpus):
        item = loading.DTYPES[job.run.precision].itemsize
        overhead = replace(overhead, cache_bytes=tokens * cache_elements(model) * item)
    return replace(
        problem,
        overhead=overhead,
        nf4_weights=_nf4_weights(job, model),
        sharded=sharded(job, model),
        state_bytes_per_element=problem.state_bytes_per_element + overhead.evaluation_bytes,
        arriving_bytes_per_element=max(problem.arriving_bytes_per_element, overhead.summing_bytes),
    )


def _nf4_weights(job: Job, model: torch.nn.Module) -> int:
    """A byte of codes holds two."""
    if job.model.adapt.frozen != "nf4":
        return 0
    return 2 * sum(parameter.numel() for parameter in model.parameters() if parameter.dtype == torch.int8)


def _largest_id(loaded: LoadedJob) -> int:
    """The largest token ID in the data; 0 if it is not text."""
    return largest_token(loaded.corpus) or 0


def pose_whole(job: Job, cluster: Cluster, loaded: LoadedJob) -> tuple[LoadedJob, Problem]:
    """The problem for a planner that does not cut the model, whose cost is measured by one pass."""
    is_lean = job.memory.name == LEAN
    servers, kinds = sync.servers(job, cluster.peers), {device.kind for device in cluster.devices}
    seen = profiled(job, cluster, loaded, lean=is_lean)
    share = 1.0
    took = dict[tuple[str, str], Took]()
    if job.plan.profile is not None:
        captured = loading.capture(job, loaded)
        took = whole(_timed(job, cluster, captured, loaded), costs.WHOLE, _blocks(captured, loaded))
        measured = {} if took else profile.by_kind(job, cluster, captured)
        if measured and len(kinds) == 1:  # a plan stores a single cost for the model
            share = profile.of_whole(measured[kinds.pop()], seen.forward_flops + seen.backward_flops)
    spared = elsewhere(loaded.model, len(cluster.peers)) if has_flag(job, "spreads") else 0
    graph = costs.as_graph(loaded.model, seen, share=share, elsewhere=spared)
    problem = _problem(job, cluster, graph, servers=servers, durations=took, linear=_fewer_bytes(job, loaded))
    problem = _of_workers(job, problem, loaded, seen.mapped_share)
    unkept_bytes = unkept_bytes_per_element(job, loaded.model)
    problem = replace(problem, state_bytes_per_element=problem.state_bytes_per_element - unkept_bytes)
    if job.plan.recompute:
        problem = replace(problem, forgotten_bytes=_forgotten(job, cluster, loaded, seen.pass_bytes))
    if is_lean:
        return loaded, replace(problem, memory=job.memory.chosen, lean=lean_sizes(job, loaded.model))
    if job.memory.name in (AUTO, "resident"):
        return loaded, problem
    return loaded, with_memory(job, cluster, loaded, problem, job.memory.chosen)


def _fewer_bytes(job: Job, loaded: LoadedJob) -> tuple[LinearMap, ...]:
    """The linear layers of an uncut model whose factors are fewer bytes than an all-reduce, and are to be sent."""
    seeks = [sync.traits_of(part).seeks_factors for part in job.by_mixing]
    if not any(seeks) or has_flag(job, "spreads"):
        return ()
    dtype, corpus = loading.DTYPES[job.run.precision], loaded.corpus.train
    batch = tuple(t.to(dtype) if t.is_floating_point() else t for t in corpus.batch([0, 1 % len(corpus)]))
    found = linear_maps(loaded.model, loaded.loss, batch, costs.WHOLE)
    group = sync.groups_of(job, [name for name, p in loaded.model.named_parameters() if p.requires_grad])
    return tuple(
        one
        for one in found
        if seeks[group[one.weight]]
        and job.batch.size * one.rows * (one.inputs + one.outputs) < 2 * one.inputs * one.outputs
    )


def _forgotten(job: Job, cluster: Cluster, loaded: LoadedJob, kept: float) -> float:
    """The part of a pass's `kept` bytes that activation checkpointing saves."""
    return max(0.0, kept - profiled(job, cluster, loaded, recompute=True, lean=job.memory.name == LEAN).pass_bytes)


def row_profile(job: Job, cluster: Cluster, loaded: LoadedJob, tokens: int) -> costs.Profile:
    """The profile of a pass over one row of the job's dynamically packed records."""
    train = dynamically_packed(loaded.corpus.train)
    assert train is not None
    return _profile_of(job, cluster, loaded, train.dearest_row(tokens), 1, recompute=job.plan.recompute)


def profiled(job: Job, cluster: Cluster, loaded: LoadedJob, **how: bool) -> costs.Profile:
    """Of a micro-batch. `how` has flags of `costs.profile`, and ``lean`` for the working copies of lean state."""
    dtype, corpus = loading.DTYPES[job.run.precision], loaded.corpus.train
    free = fake_tensors.has_fake_parameters(loaded.model)  # then use a full micro-batch: memory is not linear in it
    samples = [k % len(corpus) for k in range(micro_size(job, cluster) if free else 2)]
    batch = tuple(t.to(dtype) if t.is_floating_point() else t for t in corpus.batch(samples))
    return _profile_of(job, cluster, loaded, batch, micro_size(job, cluster), **how)


def _profile_of(
    job: Job, cluster: Cluster, loaded: LoadedJob, batch: tuple[torch.Tensor, ...], micro: int, **how: bool
) -> costs.Profile:
    """A pass on fake tensors depends only on shapes, so each is measured once for as long as its model exists."""
    measure = partial(_measured, job, cluster, loaded, batch, micro, **how)
    if not fake_tensors.has_fake_parameters(loaded.model):
        return measure()
    kinds = frozenset(device.kind for device in cluster.devices)
    options = frozenset(name for name, wanted in how.items() if wanted)
    key = job.run.precision, kinds, tuple(tensor.shape for tensor in batch), micro, options
    known = _profiles.setdefault(loaded.model, {})
    if key not in known:
        known[key] = measure()
    return known[key]


def _measured(
    job: Job, cluster: Cluster, loaded: LoadedJob, batch: tuple[torch.Tensor, ...], micro: int, **how: bool
) -> costs.Profile:
    is_lean = how.pop("lean", False)
    with _kernels_of(cluster):
        return costs.profile(
            loaded.model,
            loaded.loss,
            batch,
            micro=micro,
            precision=autocast(torch.device("cpu"), job.run.precision),
            most_flops=loaded.most_flops,
            largest=_largest_id(loaded),
            large_apart=not (is_lean or is_miniature(loaded.model)),
            shorten=job.model.uses_transformers,
            skips_masked=job.model.kernels == "fused",
            cast=cast_names(job, loaded.model) if is_lean else (),
            **how,
        )


def _kernels_of(cluster: Cluster) -> AbstractContextManager[None]:
    """Measure a pass as on a GPU if the cluster has one, since it saves more there."""
    return kernels.as_on({device.kind for device in cluster.devices})


def micro_size(job: Job, cluster: Cluster) -> int:
    """The micro-batch size if all workers take equal shares of the batch."""
    workers = len(cluster.peers) - sync.servers(job, cluster.peers)
    return min(job.batch.micro, -(-job.batch.size // workers))


def with_memory(job: Job, cluster: Cluster, loaded: LoadedJob, problem: Problem, chosen: Chosen) -> Problem:
    """`problem` with the offloading strategy `chosen`.

    An uncut model takes further passes, to measure its peak memory when all saved activations are offloaded. A block
    that is recomputed keeps its activations on the device, so checkpointing leaves little to offload.
    """
    if not problem.graph.whole:
        return replace(problem, memory=chosen)
    (layer,), forgotten = problem.graph.layers, problem.forgotten_bytes
    if chosen == AUTO and not problem.recompute:
        forgotten = _forgotten(job, cluster, loaded, layer.saved_fixed_bytes)
    passing = min(profiled(job, cluster, loaded, saved_below=True).pass_bytes, layer.saved_fixed_bytes)
    saved_bytes = layer.saved_fixed_bytes - passing
    recomputed_share = 1.0
    if saved_bytes and (chosen == AUTO or problem.recompute):
        recomputing = profiled(job, cluster, loaded, recompute=True, saved_below=True).pass_bytes
        recomputed_share = max(0.0, layer.saved_fixed_bytes - forgotten - recomputing) / saved_bytes
    order = [name for op in problem.graph.ops for name in op.parameters]
    groups = sync.groups_of(job, order)
    specs = blocks_of(job, loaded.model, order, groups.get)
    pages = pages_of(loaded.model, specs, saved_bytes=saved_bytes / micro_size(job, cluster))
    return replace(problem, memory=chosen, pages=pages, forgotten_bytes=forgotten, recomputed_share=recomputed_share)


def _problem(job: Job, cluster: Cluster, graph: OpGraph, **more: Any) -> Problem:
    return Problem(
        graph=graph,
        cluster=cluster,
        batch=job.batch.size,
        micro=job.batch.micro,
        state_bytes_per_element=max(map(state_bytes_per_element, job.by_mixing)),
        arriving_bytes_per_element=max(map(arriving_bytes_per_element, job.by_mixing)),
        codecs=link_codecs.coded_bytes(job, cluster, graph),
        recompute=job.plan.recompute,
        queue=job.plan.queue,
        refuses=lambda chosen, kind: refusal(job, chosen, kind) is not None,
        **more,
    )
