"""Plans whole replicas on the unequal GPUs of one machine: each worker for its own card, with a share by its speed."""

from __future__ import annotations

import heapq
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache

from shoal.cluster import Cluster, Device
from shoal.core import loading
from shoal.core.plan import MemorySettings, Plan, Segment
from shoal.core.streaming import offloads_in_passes
from shoal.data.packing import fill_of
from shoal.errors import Notice
from shoal.job import Job
from shoal.planners.planning import Fitted
from shoal.preparation.arrangement import Replica
from shoal.utils.text import size
from shoal.worlds.fast_links import priced

Fit = Callable[[Job, Cluster], Fitted]
"""Plans a job for a cluster, with the first memory settings that fit."""
GRADIENT_BYTES = 4


def fit_each(job: Job, cluster: Cluster, fit: Fit) -> Fitted:
    """A data-parallel plan with `Plan.own` settings, unless the cards are equal.

    The job gets the least frugal of their settings, since a resumed run plans every card from the job's downwards.

    Raises:
        UserError: as `fit`, for any of the cards.
    """
    if len({hardware_of(device) for device in cluster.devices}) == 1:
        return fit(job, cluster)
    fits = fits_by_card(job, cluster, fit)
    largest = max(cluster.devices, key=lambda device: device.memory_bytes)
    chosen = fits[largest.name].job
    settings = {"batch.micro": chosen.batch.micro, "plan.recompute": chosen.plan.recompute}
    shared = fit(job.with_values(settings), _all_like(largest, cluster))
    micro = max(each.job.batch.micro for each in fits.values())
    recompute = all(each.job.plan.recompute for each in fits.values())
    stored = shared.job.with_values({"batch.micro": micro, "plan.recompute": recompute})
    own = {peer: settings_of(each, peer, stored) for peer, each in fits.items()}
    plan = replace(shared.plan, own=own)
    shares = _shares(job.batch.size, _replicas(stored, plan, cluster))
    routes = tuple(replace(plan.for_worker(peer).route_of(peer), share=shares[peer]) for peer in plan.peers)
    peak_bytes = max(each.memory_bytes for each in own.values())
    smaller = {peer: each.memory_bytes for peer, each in own.items() if each.memory_bytes < peak_bytes}
    plan = replace(plan, routes=routes, costs=replace(plan.costs, memory_bytes=peak_bytes, smaller=smaller))
    asked = Segment(name="", device="", recompute=job.plan.recompute)
    notes = [savings_text(settings_of(fits[each.name], each.name, job), asked, each) for each in cluster.devices]
    return Fitted(stored, plan, (*shared.notes, *filter(None, notes)))


def fits_by_card(job: Job, cluster: Cluster, fit: Fit) -> dict[str, Fitted]:
    """Worker → the plan that it would have if all cards were like its own, and if each had the whole batch.

    Raises:
        UserError: as `fit`, for any of the cards.
    """
    job = job.with_values({"batch.size": job.batch.size * len(cluster.devices)})
    fit_once = cache(lambda device: fit(job, _all_like(device, cluster)))
    alike = {hardware_of(device): device for device in cluster.devices}
    with warnings.catch_warnings(action="ignore", category=Notice):  # they are about another batch
        return {device.name: fit_once(alike[hardware_of(device)]) for device in cluster.devices}


def settings_of(fitted: Fitted, peer: str, job: Job) -> MemorySettings:
    """Those of `peer` in `fitted`, for a run of `job`."""
    micro = fitted.job.batch.micro
    return MemorySettings.of(fitted.plan, peer, 0 if micro == job.batch.micro else micro)


def savings_text(settings: MemorySettings, asked: Segment, device: Device, who: str = "") -> str:
    """What a worker does to fit into its `device`, beyond what the run has `asked` for; empty if nothing."""
    chosen: list[str] = []
    if settings.micro:
        chosen.append(f"micro-batches of {settings.micro}")
    if settings.recompute and not asked.recompute:
        chosen.append("activation checkpointing")
    if offloads_in_passes(settings) and not offloads_in_passes(asked):
        chosen.append("offloading")
    return (
        f"to fit into {size(device.memory_bytes)}, {who or device.name} uses {' and '.join(chosen)}" if chosen else ""
    )


def as_served(plan: Plan) -> Plan:
    """`plan` with the settings of its least frugal worker on every route, from which joining machines begin."""
    return plan.for_worker(max(plan.own, key=lambda peer: plan.own[peer].memory_bytes))


def predicted_step_s(job: Job, plan: Plan, cluster: Cluster) -> float:
    """A step of whole replicas on one machine: the slowest worker's passes, and then the sum of the gradients."""
    replicas = _replicas(job, plan, cluster)
    passes_s = max(replica.seconds(plan.route_of(peer).share) for peer, replica in replicas.items())
    if len(plan.peers) == 1:
        return passes_s
    link = priced(job, cluster).link(*plan.peers[:2])
    nbytes = GRADIENT_BYTES * sum(piece.numel for block in plan.blocks for piece in block.slices)
    hops = 2 * (len(plan.peers) - 1)
    return passes_s + hops * (link.latency_s + nbytes / len(plan.peers) / link.bandwidth_bytes_per_s)


def _replicas(job: Job, plan: Plan, cluster: Cluster) -> dict[str, Replica]:
    fill = fill_of(loading.load_corpus(job))
    return {peer: Replica(job, plan.for_worker(peer), cluster.device(peer), fill) for peer in plan.peers}


def _shares(batch: int, replicas: Mapping[str, Replica]) -> dict[str, int]:
    """Each worker gets one sample, and every further one goes to the worker that would finish it first."""
    shares = dict.fromkeys(replicas, 1)

    def with_one_more(peer: str) -> tuple[float, int, str]:
        return replicas[peer].seconds(shares[peer] + 1), shares[peer], peer

    queue = sorted(map(with_one_more, replicas))
    for _ in range(batch - len(replicas)):
        peer = queue[0][-1]
        shares[peer] += 1
        heapq.heapreplace(queue, with_one_more(peer))
    return shares


def hardware_of(device: Device) -> Device:
    """Equal for cards that get the same plan."""
    return replace(device, name="", gpu="")


def _all_like(device: Device, cluster: Cluster) -> Cluster:
    return replace(cluster, devices=tuple(replace(device, name=each.name) for each in cluster.devices))
