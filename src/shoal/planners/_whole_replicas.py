"""Data-parallel plans for ``auto``: each device that is used holds the whole model, and has its own share of the batch.

They can do what replicas of a captured graph cannot: send gradient factors, sum during the next forward pass, and save
memory block by block.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property

from shoal.cluster import Cluster
from shoal.compress import parse
from shoal.core.pass_times import micro_batch_seconds, micro_batch_sizes
from shoal.core.plan import BlockSpec, Plan, Route
from shoal.data.packing import fill_of
from shoal.job import AUTO, Job
from shoal.job.tables import USUAL_BUCKET, Compression
from shoal.mixing.pricing.group_links import Group, Sizes
from shoal.mixing.pricing.job_prices import written_method
from shoal.mixing.pricing.prices import RING, Deltas, Method
from shoal.planners._attempts import Attempts, Solution
from shoal.planners._protocol import Draft, Stage
from shoal.planners._write_out import prediction
from shoal.planners.costs.collectives import per_byte_s
from shoal.planners.costs.estimate import estimate
from shoal.planners.costs.links import LinkCosts
from shoal.planners.costs.replica_links import network_of

WHOLE = "data-parallel"
BUCKET_COUNTS = (8, 1, 2, 4, 16, 32)
"""A worker's parameters are divided into about this many buckets. The first count is used to compare methods."""

Shares = Mapping[str, int]
"""Device → its samples in a step."""


def bucket_sizes(job: Job, nbytes: float) -> list[int | list[int]]:
    """The bucket sizes to try for a worker with `nbytes` of trainable parameters: the job's own, if it sets any."""
    given = job.mixing.bucket
    if given not in (AUTO, USUAL_BUCKET):
        return [given if isinstance(given, list) else int(given)]
    return [1 << math.ceil(math.log2(max(1.0, nbytes / count))) for count in BUCKET_COUNTS]


def whole_solution(attempts: Attempts, job: Job, shares: Shares) -> Solution:
    """The data-parallel plan of `job` with these `shares`, without a prediction. Its problem has only their devices.

    Raises:
        UserError: there is none.
    """
    part = replace(attempts.cluster, devices=tuple(each for each in attempts.cluster.devices if each.name in shares))
    size = job.batch.size
    if min(job.batch.micro, max(shares.values())) > math.ceil(size / len(shares)):
        size = len(shares) * max(shares.values())  # the planner gives memory only to micro-batches of an equal share
    values = {"plan.name": WHOLE, "compress": Compression(), "batch.size": size}
    equal = attempts.within(part).of(job.with_values(values)).first_to_fit()
    batch = equal.job.batch.model_copy(update={"size": job.batch.size})
    job = job.with_values({"batch": batch, "plan.recompute": equal.job.plan.recompute})
    plan = replace(_with_shares(equal.plan, shares), found_by=WHOLE)
    return Solution(job, plan, replace(equal.problem, batch=job.batch.size))


def predicted(attempts: Attempts, whole: Solution) -> Solution:
    """A `whole_solution` with its simulated step; without a judge, with that of the formulas."""
    plan = whole.plan
    if attempts.judge is not None:
        return replace(whole, plan=attempts.judge(whole.job, attempts.cluster, plan))
    routes = tuple((route.share, (Stage(route.devices[0], (0,)),)) for route in plan.routes)
    score = estimate(whole.problem, Draft(routes=routes, micro=whole.problem.micro))
    if len(routes) == 1:
        step_s = score.step_s * fill_of(attempts.loaded.corpus)
    else:
        step_s = main_method(whole.job).step_s(StepBounds(whole.job, attempts.cluster, plan).group)
    return replace(whole, plan=replace(plan, prediction=prediction(replace(score, step_s=step_s), "estimate")))


def main_method(job: Job) -> Method:
    """The method of the parameters that are in no ``mixing.group``."""
    return written_method(job.by_mixing[-1]) or RING


def _with_shares(plan: Plan, shares: Shares) -> Plan:
    routes = sorted(plan.routes, key=lambda route: route.devices)

    def with_rows(block: BlockSpec) -> BlockSpec:
        rows = zip(block.rows, routes, strict=False)
        return replace(block, rows=tuple(count // route.share * shares[route.devices[0]] for count, route in rows))

    return replace(
        plan,
        routes=tuple(replace(route, share=shares[route.devices[0]]) for route in plan.routes),
        blocks=tuple(map(with_rows, plan.blocks)),
    )


class StepBounds:
    """Lower bounds for the step of a data-parallel `plan` under any method, which save most simulations."""

    def __init__(self, job: Job, cluster: Cluster, plan: Plan) -> None:
        self._cluster = cluster
        self._plan = plan
        self.compute_s = max(self._passes_s(route, job.batch.micro) for route in plan.routes)
        direct_s = self.group.network.workers.all_reduce_s(1.0)
        self._per_byte_s = min(direct_s, per_byte_s(LinkCosts(cluster), plan.peers))

    @cached_property
    def group(self) -> Group:
        """The workers, for the formulas of `shoal.mixing.pricing.prices`."""
        return Group(
            sizes=Sizes(self._plan.blocks),
            network=network_of(self._cluster, self._plan.peers),
            shares=[route.share for route in self._plan.routes],
            stride=1,
            compute_s=self.compute_s,
            last_pass_s=0.0,
        )

    def step_s(self, job: Job, plan: Plan) -> float:
        """For the synchronisation of `job`, with which the same workers have this `plan`. Factors count as free."""
        if isinstance(method := written_method(job), Deltas):
            return method.step_s(self.group)
        summed = {block.name: block.slices for block in plan.blocks if not block.rows}
        nbytes = 0
        for part, sync in zip(job.by_mixing, plan.sync, strict=True):
            codec = parse(part.mixing.extra.get("codec", "none"))
            nbytes += sum(codec.nbytes(piece.numel, 4) for name in sync.blocks for piece in summed.get(name, ()))
        return max(self.compute_s, nbytes * self._per_byte_s)

    def _passes_s(self, route: Route, micro: int) -> float:
        (segment,) = route.segments
        sizes = micro_batch_sizes(route.share, micro)
        return sum(micro_batch_seconds(self._cluster.device(segment.device), self._plan, segment, sizes, micro))
