"""Plans one job for given machines, whole or in stages, and predicts its step time.

Each candidate is planned as for a hosted run, which needs at least the memory of any other.
"""

from __future__ import annotations

import math
import warnings
from contextlib import suppress
from dataclasses import dataclass

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.checks import without_unreachable_losses
from shoal.core.plan import Plan, Segment
from shoal.data.packing import fill_of
from shoal.errors import Notice
from shoal.job import AUTO, Job
from shoal.planners import planning
from shoal.planners._estimate import Estimator
from shoal.planners._protocol import Stage
from shoal.runtime.elastic import pool_plans
from shoal.runtime.launch.preparation.defaults import POOLING, open_defaults
from shoal.runtime.launch.preparation.precision import own_precision, with_members_precision
from shoal.runtime.launch.preparation.resources import less_launcher, less_overhead

KERNEL_BYTES = 2.5
PLAIN_BYTES = 10.6
"""The memory traffic of dequantising one weight, with bitsandbytes's kernel and with torch's operators."""


@dataclass(frozen=True, slots=True)
class Arrangement:
    """A job with a plan that fits, and the predicted time of an average step."""

    job: Job
    plan: Plan
    step_s: float

    @property
    def segments(self) -> list[Segment]:
        return [segment for route in self.plan.routes for segment in route.segments]

    @property
    def offloads(self) -> bool:
        return any(segment.memory != "resident" for segment in self.segments)

    @property
    def is_constrained(self) -> bool:
        """Whether the whole model does not fit on each device."""
        return self.offloads or self.plan.pipelined


class Arranger:
    """Plans one job for given machines in several ways."""

    def __init__(self, job: Job) -> None:
        loaded = loading.preview(job)
        parameters = [*loaded.model.parameters()]
        self.job = job
        self._fill = fill_of(loaded.corpus)
        self._frozen_count = sum(parameter.numel() for parameter in parameters if not parameter.requires_grad)
        self.model = loaded.model
        self.tokens_per_step = round(job.batch.size * self._fill * loaded.corpus.tokens_per_sample)

    def whole(self, job: Job, machine: Cluster, precision: str = "") -> Arrangement | None:
        """Each device of `machine` holds the whole model, and offloads if it must. None if that does not fit."""
        with warnings.catch_warnings(action="ignore", category=Notice), suppress(planning.DoesNotFit):
            hosted = with_members_precision(open_defaults(job))
            if hosted.run.precision == AUTO:
                hosted = hosted.with_values({"run.precision": precision or own_precision(hosted, machine)})
            fitted = planning.fit(hosted, less_launcher(machine))
            step_s = self._whole_step_s(fitted)
            return self._arrangement(fitted.job, fitted.plan, machine, step_s)
        return None

    def in_stages(self, job: Job, cluster: Cluster) -> Arrangement | None:
        """The plan that the devices of `cluster` would take as a pool. None if their memory is too small."""
        settings = {"plan.name": POOLING} if job.plan.name == "data-parallel" else {}
        if job.source.value(("memory", "name")) is None:
            settings["memory.name"] = "resident"
        with warnings.catch_warnings(action="ignore", category=Notice), suppress(planning.DoesNotFit):
            pooled = without_unreachable_losses(with_members_precision(open_defaults(job.with_values(settings))))
            plan = pool_plans.planned(pooled, less_overhead(cluster))
            return self._arrangement(pooled, plan, cluster, float(pool_plans.step_s(plan, cluster)))
        return None

    def _whole_step_s(self, fitted: planning.Fitted) -> float:
        """Short records are joined, so a step is like one of fewer samples of full length."""
        assert fitted.problem is not None
        estimator = Estimator(fitted.problem)
        times: list[float] = []
        for route in fitted.plan.routes:
            samples = self._fill * route.share
            rounded = max(1, round(samples))
            stages = [Stage(route.segments[0].device, (0,))]
            times.append(estimator.route(rounded, stages, fitted.problem.micro).step_s * samples / rounded)
        return float(max(times))

    def _arrangement(self, job: Job, plan: Plan, cluster: Cluster, step_s: float) -> Arrangement:
        """The planner counts only matrix products, so the time to dequantise all weights in each pass is added."""
        if job.model.adapt.frozen != "nf4":
            return Arrangement(job, plan, step_s)
        route = max(plan.routes, key=lambda route: route.share)
        device = cluster.device(route.segments[0].device)
        micro_batches = math.ceil(self._fill * route.share / (plan.micro or job.batch.micro))
        passes = micro_batches * (3 if route.segments[0].recompute else 2)
        weight_bytes = KERNEL_BYTES if device.kind == "cuda" else PLAIN_BYTES
        moved_bytes = passes * weight_bytes * self._frozen_count / len(route.segments)
        return Arrangement(job, plan, step_s + device.seconds(0.0, moved_bytes))
