"""Resolve ``mixing.policy`` for ``plan.name = "auto"``: choose placement, codecs and synchronisation together.

Plans are ranked by their time for the progress of one exact step, with the prices of an elastic run. The candidates are

1. the exact plan of ``auto``;
2. equal replicas, with the methods of an elastic run;
3. pipelines, and equal replicas of pipelines, with each codec at their cuts, unless the job names one, and with
   schedules that hide the transfers;
4. the best replicas that hold the whole model, and all devices with equal shares, refined by the search of the
   data-parallel planner over all methods, bucket sizes and groups of tensors.

The result is a job with the chosen ``[mixing]``, ``[compress]`` and schedule. It names no device: ``auto`` finds the
placement again, also on the cluster of a resumed run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.devices.heap import rare_collections
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.job.tables import Compression, Mix
from shoal.mixing.pricing.cut_costs import CUT_CODECS, codec_steps, coded_cuts
from shoal.mixing.pricing.explanation import description, explanation
from shoal.mixing.pricing.job_prices import margin_of, methods_for, steps_of, written_method
from shoal.mixing.pricing.prices import ADAPTIVE, FACTORS, POLICY_OPTIONS, Deltas
from shoal.planners._attempts import Attempts, Solution
from shoal.planners._candidates import tried
from shoal.planners._equal_replicas import Replicas
from shoal.planners._fastest import (
    ANY_DEPTH,
    CUT,
    alone,
    among_sites,
    cost_s,
    equal_replicas,
    promising_shares,
    whole_replicas,
)
from shoal.planners._scoring import Judge
from shoal.planners._whole_replicas import Shares, bucket_sizes, whole_solution

CUTTER = "op-fence"
"""The planner that tries the codecs, if the cluster is small enough for it."""
SCHEDULES = ("1f1b", "eager-1f1b", "deep-1f1b")
"""The default, and those that are tried in its place, because they hide transfers at the cost of memory."""
SCHEDULE_GAIN = 1.5
"""The most that another schedule is assumed to gain."""


class Refiner(Protocol):
    """The search over methods, bucket sizes and groups of tensors for one data-parallel plan."""

    def refined(self, *, lossy: bool, can_stream: bool, rival_s: float) -> Mix | None:
        """The best ``[mixing]``, with streamed deltas only if it `can_stream`; None unless it ranks below `rival_s`."""
        ...


RefinerOf = Callable[[Job, Cluster, Plan], Refiner]
"""Takes a plan with one bucket per parameter, which sends factors where they are fewer bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """What a policy has chosen, and from what.

    Args:
        job: with the choice, and the reason for it.
        exact: the best plan with exact gradients, and with no codec but one that the job names.
        alone: the plan of the best single device; None if the model fits into none, or the cluster has only one.
        layouts: all equal replicas that were priced.
    """

    job: Job
    chosen: Solution
    exact: Solution
    alone: Solution | None
    layouts: Sequence[Replicas]


@rare_collections()
def compare(
    job: Job,
    cluster: Cluster,
    *,
    judge: Judge | None,
    refiner_of: RefinerOf | None = None,
    progress: Callable[[str], None] = lambda doing: None,
) -> Comparison:
    """Make the choice of the job's policy.

    Args:
        judge, refiner_of: both simulate. Without them the formulas choose.

    Raises:
        UserError: the job cannot be planned.
    """
    is_lossy = job.mixing.policy == "fastest"
    chooses_codec = is_lossy and _leaves_codec_open(job)
    plain = job.with_values({"mixing": Mix(bucket=job.mixing.bucket)})
    if chooses_codec:
        plain = plain.with_values({"compress": Compression(name="none", both_losses=job.compress.both_losses)})
    attempts = Attempts(plain, cluster, None, judge, progress=progress)
    single = alone(attempts)
    search = _Search(attempts, among_sites(attempts, single), refiner_of)
    search.try_replicas(plain, POLICY_OPTIONS["lossless"])
    search.try_whole_replicas(lossy=False)
    exact = search.best
    if is_lossy:
        search.try_replicas(plain, POLICY_OPTIONS["fastest"])
        codecs = [codec.compression(job) for codec in CUT_CODECS if chooses_codec]
        jobs = [*(plain.with_values({"compress": each}) for each in codecs), plain]
        search.tune(search.try_replicated_pipelines, jobs)
        search.tune(search.try_pipelines, jobs)
        search.try_whole_replicas(lossy=True)  # last, since a strong rival saves its many simulations
    chosen = search.best
    if chosen.job.plan.whole_replicas and margin_of(chosen.job, chosen.plan) == 1:
        exact = chosen
    values = {
        "mixing": chosen.job.mixing,
        "mixing.policy": job.mixing.policy,
        "mixing.reason": _reason(chosen, exact, single),
        "compress": chosen.job.compress,
        "plan.schedule": chosen.job.plan.schedule,
        "plan.whole_replicas": chosen.job.plan.whole_replicas,
    }
    return Comparison(job=job.with_values(values), chosen=chosen, exact=exact, alone=single, layouts=search.layouts)


class _Search:
    """Keeps the `best` plan so far, and the `layouts` of equal replicas."""

    def __init__(self, attempts: Attempts, best: Solution, refiner_of: RefinerOf | None) -> None:
        self._attempts = attempts
        self._refiner_of = refiner_of
        self._refiners: dict[frozenset[tuple[str, int]], Refiner] = {}
        self.best = best
        self.layouts: list[Replicas] = []

    def try_replicas(self, job: Job, fixed: Mapping[str, Any], *, depths: range = ANY_DEPTH) -> float:
        """Returns the best one's rank without the cost of its codec; by the formulas, if they show that it loses."""
        nbytes = sum(each.nbytes for each in self._attempts.loaded.model.parameters() if each.requires_grad)

        def bucket_of(depth: int) -> int | list[int]:
            return bucket_sizes(job, nbytes / depth)[0]

        try:
            attempts = self._attempts.of(job.with_values({"mixing": Mix(name=ADAPTIVE, bucket=bucket_of(1))}))
        except UserError:
            return math.inf
        methods = partial(methods_for, job, fixed)
        solution, layouts = equal_replicas(
            attempts, methods, depths=depths, rival_s=_rank(self.best), bucket_of=bucket_of
        )
        self.layouts += layouts
        if solution is None:
            return min((each.rank / codec_steps(job, each.depth - 1) for each in layouts), default=math.inf)
        self.best = min(self.best, solution, key=_rank)
        return _rank(solution) / codec_steps(job, coded_cuts(solution.plan))

    def try_whole_replicas(self, *, lossy: bool) -> None:
        """Refine the promising ones. Each result is then planned as its run will plan it.

        Streamed deltas gain nothing from buckets or groups. If they have won, they are not simulated again for one of
        the `layouts`. Otherwise only their formula may have lost.
        """
        attempts = self._attempts
        streams = isinstance(written_method(self.best.job), Deltas)
        for shares in promising_shares(attempts, self.layouts) if self._refiner_of else ():
            is_priced = streams and any(each.depth == 1 and each.shares == shares for each in self.layouts)
            with suppress(UserError):
                refiner = self._refiner(shares)
                mixing = refiner.refined(lossy=lossy, can_stream=not is_priced, rival_s=_rank(self.best))
                if mixing is not None:
                    job = attempts.job.with_values({"mixing": mixing, "plan.whole_replicas": True})
                    self.best = min(self.best, whole_replicas(attempts.of(job)) or self.best, key=_rank)

    def try_replicated_pipelines(self, job: Job) -> float:
        return self.try_replicas(job, POLICY_OPTIONS["fastest"], depths=CUT)

    def try_pipelines(self, job: Job) -> float:
        """The same for plans with summed gradients."""
        if CUTTER in tried(len(self._attempts.cluster.devices))[0]:
            job = job.with_values({"plan.name": CUTTER})
        try:
            solution = self._attempts.of(job).first_to_fit(_rank(self.best))
        except UserError:
            return math.inf
        self.best = min(self.best, solution, key=_rank)
        return _rank(solution) / codec_steps(job, coded_cuts(solution.plan))

    def tune(self, attempt: Callable[[Job], float], jobs: Sequence[Job]) -> None:
        """Make an `attempt` with each schedule, and then with each of `jobs`, for as long as one may yet be the best.

        The first of `jobs` sends the least between its stages, and chooses the schedule for all.
        """
        first, *others = jobs
        schedule = first.plan.schedule
        rank = attempt(first)
        for name in SCHEDULES[1:] if schedule == SCHEDULES[0] else ():
            if rank < SCHEDULE_GAIN * _rank(self.best):
                if (other_rank := attempt(first.with_values({"plan.schedule": name}))) >= rank:
                    break
                schedule, rank = name, other_rank
        for job in others:
            if rank < _rank(self.best):
                attempt(job.with_values({"plan.schedule": schedule}))

    def _refiner(self, shares: Shares) -> Refiner:
        assert self._refiner_of is not None
        key = frozenset(shares.items())
        if key not in self._refiners:
            job = self._attempts.job
            whole = whole_solution(self._attempts, job.with_values({"mixing": Mix(**FACTORS.table, bucket=1)}), shares)
            fitting = whole.job.with_values({"mixing": job.mixing})
            self._refiners[key] = self._refiner_of(fitting, whole.problem.cluster, whole.plan)
        return self._refiners[key]


def _rank(solution: Solution) -> float:
    """Its cost, with the margin in favour of exact gradients."""
    return cost_s(solution) * margin_of(solution.job, solution.plan)


def _reason(chosen: Solution, exact: Solution, single: Solution | None) -> str:
    rivals: dict[str, float] = {}
    if chosen is not exact:
        rivals["in the best exact plan"] = exact.step_s
    if single is not None and single is not chosen and single is not exact:
        rivals["on the best single device"] = single.step_s
    assert chosen.plan.prediction is not None
    return explanation(
        description(chosen.job, chosen.plan),
        step_s=chosen.step_s,
        compute_s=max(load.compute_s for load in chosen.plan.prediction.loads.values()),
        steps=steps_of(chosen.job, chosen.plan),
        rivals=rivals,
    )


def _leaves_codec_open(job: Job) -> bool:
    """Whether ``mixing.policy = "fastest"`` may choose the codec between stages."""
    is_named = job.source.value(("compress", "name")) not in (None, AUTO) or job.compress.gradients is not None
    return not is_named and job.compress.policy == "uniform"
