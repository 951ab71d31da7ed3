"""The sizes of a job's blocks with which a step is shortest."""

from __future__ import annotations

from collections.abc import Callable

from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.buckets._sums import Sums
from shoal.analysis.predict.formula import REDUCES
from shoal.analysis.predict.step import has_formula, step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.tables import USUAL_BUCKET as USUAL
from shoal.planners import planning

EVEN = [2**k for k in range(14, 27, 2)]
"""One size for all blocks: these are looked at, 16 KiB to 64 MiB."""
FEW = 2
"""Of them so many are rehearsed, if there is a formula."""

Progress = Callable[[int, int, str], None]
Bucket = int | list[int]


def find(job: Job, cluster: Cluster, *, progress: Progress = lambda done, total, what: None) -> Bucket:
    """What to write for the ``mixing.bucket`` of `job` on `cluster`; what it says itself does not matter.

    Raises:
        UserError: the job cannot be planned, or run with blocks of any size.
    """
    progress(0, 0, "looking for the best blocks")
    job = with_bucket(job, 1)
    plan = planning.plan(job, cluster)
    groups, sizes = Groups(plan), list[Bucket](EVEN)
    if job.mixing.name in REDUCES and has_formula(job, plan) and len(plan.peers) > 1:
        sums = Sums(job, cluster, plan, groups)
        sizes = [sums.searched(EVEN), *sorted(EVEN, key=sums.estimated)[:FEW], USUAL]
    cost, unfit = dict[int, float](), UserError("there is nothing to train")
    for k, size in enumerate(sizes):
        progress(k, len(sizes), "rehearsing blocks of several sizes")
        try:
            cost[k] = _rehearsed(job, cluster, plan, groups, size)
        except UserError as error:  # some mixings want so many blocks at least
            unfit = error
    if not cost:
        raise unfit
    return sizes[min(cost, key=cost.__getitem__)]  # of equals the first


def with_bucket(job: Job, bucket: Bucket) -> Job:
    """`job` with blocks of this size, or these."""
    return job.model_copy(update={"mixing": job.mixing.model_copy(update={"bucket": bucket})})


def _rehearsed(job: Job, cluster: Cluster, plan: Plan, groups: Groups, bucket: Bucket) -> float:
    """Seconds of a step, and what handling its messages takes."""
    blocks = groups.blocks(bucket)
    plan = planning.with_blocks(job, cluster, plan, blocks)
    return step_time(job, cluster, plan, "rehearsal").step_s + groups.handling(blocks)
