"""Find the bucket sizes that minimise a job's step time."""

from __future__ import annotations

from functools import cache, partial

from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.buckets._sums import Sums
from shoal.analysis.predict.formula import REDUCES
from shoal.analysis.predict.step import has_formula, step_time
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.tables import USUAL_BUCKET as USUAL
from shoal.planners import planning
from shoal.utils.progress import Tell

EVEN = [2**k for k in range(14, 27, 2)]
"""The uniform bucket sizes to try, 16 KiB to 64 MiB."""
FEW = 2
"""If there is a formula, only this many of them are simulated."""

Bucket = int | list[int]


def find(job: Job, cluster: Cluster, *, progress: Tell = lambda done, total, what: None) -> Bucket:
    """The best ``mixing.bucket`` for `job` on `cluster`, ignoring its current value.

    Raises:
        UserError: the job cannot be planned, or works with none of the sizes.
    """
    progress(0, 0, "searching for the best bucket sizes")
    job = with_bucket(job, 1)
    plan = planning.plan(job, cluster)
    groups, sizes = Groups(plan), list[Bucket](EVEN)
    if job.mixing.name in REDUCES and has_formula(job, plan) and len(plan.peers) > 1:
        sums = Sums(job, cluster, plan, groups)
        sizes = [sums.searched(EVEN), *sorted(EVEN, key=sums.estimated)[:FEW], USUAL]
    cost, unfit = dict[int, float](), UserError("there is nothing to train")
    rehearsed = cache(partial(_rehearsed, job, cluster, plan, groups))  # several sizes may give the same buckets
    for k, size in enumerate(sizes):
        progress(k, len(sizes), "simulating bucket sizes")
        try:
            cost[k] = rehearsed(groups.blocks(size))
        except UserError as error:  # some algorithms need a minimum number of buckets
            unfit = error
    if not cost:
        raise unfit
    return sizes[min(cost, key=cost.__getitem__)]  # ties go to the first


def with_bucket(job: Job, bucket: Bucket) -> Job:
    """`job` with ``mixing.bucket`` set to `bucket`."""
    return job.with_values({"mixing.bucket": bucket})


def _rehearsed(job: Job, cluster: Cluster, plan: Plan, groups: Groups, blocks: tuple[BlockSpec, ...]) -> float:
    """The simulated step time, plus message handling."""
    plan = planning.with_blocks(job, cluster, plan, blocks)
    return step_time(job, cluster, plan, "rehearsal").step_s + groups.handling(blocks)
