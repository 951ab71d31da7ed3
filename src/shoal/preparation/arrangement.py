"""Plans one job for given machines, whole or in stages, and predicts its step time.

Each candidate is planned as for a hosted run, which needs at least the memory of any other.
"""

from __future__ import annotations

import math
import warnings
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property

from shoal.cluster import Cluster, Device
from shoal.core import loading
from shoal.core.checks import without_unreachable_losses
from shoal.core.graph.fake_tensors import has_fake_parameters
from shoal.core.pass_times import micro_batch_seconds, micro_batch_sizes, update_s
from shoal.core.plan import Plan, Segment
from shoal.core.rows import passes_per_step
from shoal.core.streaming import offloads_in_passes
from shoal.data.packing import DYNAMIC, fill_of
from shoal.devices import kernels
from shoal.elastic.stages import pool_plans
from shoal.errors import Notice
from shoal.job import AUTO, Job
from shoal.planners import planning
from shoal.preparation.defaults import POOLING, open_defaults
from shoal.preparation.precision import own_precision, with_members_precision
from shoal.preparation.resources import less_launcher, less_overhead

REPLAYED = 16
"""The most full micro-batches of a step that are replayed."""


class Replica:
    """Predicts the steps of a device that holds the whole model, by replaying their passes and transfers.

    Args:
        fill: the length of an average sample, as a share of the planned length.
    """

    def __init__(self, job: Job, plan: Plan, device: Device, fill: float) -> None:
        self.device = device
        self._job = job
        self._plan = plan
        self._fill = fill
        self._micro = plan.micro or job.batch.micro
        self._replayed_s = cache(self._replay)

    @property
    def speed(self) -> float:
        """Samples per second, if it computes the whole batch."""
        return self._job.batch.size / self.seconds(self._job.batch.size)

    @cached_property
    def update_s(self) -> float:
        return update_s(self.device, self._plan, self.segment)

    @property
    def segment(self) -> Segment:
        (segment,) = self._plan.route_of(self.device.name).segments
        return segment

    def passes(self, samples: float) -> float:
        """The mean number of passes for these samples."""
        return passes_per_step(self._job, self._plan, self.device.name, self.device.kind, samples)

    def seconds(self, samples: float) -> float:
        """The mean time of a step in which it computes these samples."""
        if self._job.data.pack != DYNAMIC or not samples:
            return self._accumulated_s(math.ceil(samples))
        passes = self.passes(samples)
        fewer = math.floor(passes)
        chances = {fewer: fewer + 1 - passes, fewer + 1: passes - fewer}
        return sum(chance * self._replayed_s(*[samples / count] * count) for count, chance in chances.items() if chance)

    def _accumulated_s(self, samples: int) -> float:
        """A step of full micro-batches and a rest. Beyond the first few, every further one takes the same time."""
        skipped = max(0, samples // self._micro - REPLAYED)
        seconds = self._replayed_s(*micro_batch_sizes(samples - skipped * self._micro, self._micro))
        if not skipped:
            return seconds
        full = [self._micro] * REPLAYED
        return seconds + skipped * (self._replayed_s(*full) - self._replayed_s(*full[1:]))

    def _replay(self, *sizes: float) -> float:
        """A step with micro-batches of these sizes, and its update."""
        passes_s = micro_batch_seconds(self.device, self._plan, self.segment, sizes, self._micro, fill=self._fill)
        return sum(passes_s) + self.update_s


@dataclass(frozen=True, slots=True)
class Arrangement:
    """A job with a plan that fits, and the predicted time of an average step. A plan in stages has no `replicas`."""

    job: Job
    plan: Plan
    step_s: float
    replicas: tuple[Replica, ...] = ()

    @property
    def segments(self) -> list[Segment]:
        return [segment for route in self.plan.routes for segment in route.segments]

    @property
    def offloads(self) -> bool:
        return any(map(offloads_in_passes, self.segments))

    @property
    def is_constrained(self) -> bool:
        """Whether the whole model does not fit on each device."""
        return self.offloads or self.plan.pipelined


def pooled_job(job: Job) -> Job:
    """`job` as a pool would run it."""
    settings = {"plan.name": POOLING} if job.plan.name == "data-parallel" else {}
    if job.source.value(("memory", "name")) is None:
        settings["memory.name"] = "resident"
    return without_unreachable_losses(with_members_precision(open_defaults(job.with_values(settings))))


class Arranger:
    """Plans one job for given machines in several ways.

    Args:
        elsewhere: the machines are not this one, so they are assumed to have bitsandbytes.
    """

    def __init__(self, job: Job, *, elsewhere: bool = False) -> None:
        loaded = loading.preview(job)
        self.job = job
        self._elsewhere = elsewhere
        self._fill = fill_of(loaded.corpus)
        self.model = loaded.model
        self._new_model = loaded if job.model.pretrained is None and has_fake_parameters(loaded.model) else None
        """It is built and measured once for all machines."""
        self.tokens_per_step = round(job.batch.size * self._fill * loaded.corpus.tokens_per_sample)

    def whole(self, job: Job, machine: Cluster, precision: str = "") -> Arrangement | None:
        """Each device of `machine` holds the whole model, and offloads if it must. None if that does not fit."""
        with warnings.catch_warnings(action="ignore", category=Notice), suppress(planning.DoesNotFit):
            hosted = with_members_precision(open_defaults(job))
            if hosted.run.precision == AUTO:
                hosted = hosted.with_values({"run.precision": precision or own_precision(hosted, machine)})
            machine = self._as_installed(job, machine)
            fitted = planning.fit(
                hosted, less_launcher(machine), loaded=self._new_model if job.model == self.job.model else None
            )
            plan = fitted.plan
            replicas = tuple(Replica(fitted.job, plan, machine.device(peer), self._fill) for peer in plan.peers)
            step_s = max(each.seconds(plan.route_of(each.device.name).share) for each in replicas)
            return Arrangement(fitted.job, plan, step_s, replicas)
        return None

    def in_stages(self, job: Job, cluster: Cluster) -> Arrangement | None:
        """The plan that the devices of `cluster` would take as a pool. None if their memory is too small."""
        with warnings.catch_warnings(action="ignore", category=Notice), suppress(planning.DoesNotFit):
            pooled = pooled_job(job)
            cluster = self._as_installed(job, cluster)
            plan = pool_plans.planned(pooled, less_overhead(cluster))
            return Arrangement(pooled, plan, float(pool_plans.step_s(plan, cluster)))
        return None

    def _as_installed(self, job: Job, cluster: Cluster) -> Cluster:
        """`cluster` without the dequantising kernel if it cannot be imported. That is tried only where it matters."""
        matters = job.model.adapt.frozen == "nf4" and any(device.kind == "cuda" for device in cluster.devices)
        if self._elsewhere or not matters or kernels.import_bitsandbytes():
            return cluster
        return replace(cluster, devices=tuple(replace(device, lacks_bitsandbytes=True) for device in cluster.devices))
