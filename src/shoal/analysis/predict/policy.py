"""Resolve ``mixing.policy``: choose the algorithm, codec and bucket size of each group of tensors.

Candidates are simulated in timing mode, and ranked by the time that they need for the progress of one exact step. That
is their step time, times the steps that a codec, a late sum or local steps cost (`shoal.mixing.pricing.prices`). A
group pays for its codec in proportion to its elements. The search is made for a data-parallel job, and for the replicas
that `shoal.planners.joint` finds for ``plan.name = "auto"``. It has three rounds:

1. one method for all tensors;
2. other bucket sizes for the best methods;
3. a more exact method for the tensors that can afford it: those whose gradients are ready first, and so have the most
   time to travel, and those whose factors are smaller than their gradient.

With ``plan.objective = "dollars"``, the price of a step's time and traffic takes the place of its time.

A candidate is not simulated if its computation or its bytes alone make it slower than the best one so far.
"""

from __future__ import annotations

import glob
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any

from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.dollars import LinkBytes, even_traffic, step_cost
from shoal.analysis.predict.step import step_time
from shoal.cluster import Cluster
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state.layout import block_bytes, join_blocks
from shoal.job import AUTO, Job
from shoal.job.tables import Mix
from shoal.mixing.pricing.explanation import description, explanation
from shoal.mixing.pricing.group_links import Group
from shoal.mixing.pricing.job_prices import margin_of, method_steps, methods_for, steps_of
from shoal.mixing.pricing.loss_costs import CODECS
from shoal.mixing.pricing.prices import FACTORS, POLICY_OPTIONS, RING, Deltas, Gradients, Method
from shoal.planners import planning, sync
from shoal.planners._bytes import state_bytes_per_element
from shoal.planners._whole_replicas import StepBounds, bucket_sizes
from shoal.planners.joint import Comparison, compare
from shoal.simulation.jobs.evaluator import judge, rehearsed
from shoal.simulation.jobs.steady_state import CROWDED, messages
from shoal.utils.progress import Tell

MARGIN = 0.005
"""A candidate must be faster by this fraction to replace an earlier one, which is simpler or more exact."""
FINALISTS, NEAR = 3, 1.2
"""Bucket sizes are tuned for at most this many methods, if they cost at most this multiple of the best."""
EARLY_SHARES = (0.25, 0.5, 0.75)
"""The shares of the elements, in the order of their gradients, that are tried with a more exact codec."""
OTHER_PLANNER = 'other choices need plan.name = "auto" or "data-parallel"'
STEPS = (2, 2)
"""Measured and warm-up steps of a simulation without jitter."""


@dataclass(frozen=True, slots=True)
class Policy:
    """A method and a bucket size for the model. The parameters in `apart` use the method `other` instead."""

    method: Method
    bucket: int | tuple[int, ...]
    apart: frozenset[str] = frozenset()
    other: Gradients = RING

    def method_of(self, parameter: str) -> Method:
        return self.other if parameter in self.apart else self.method

    def job(self, job: Job, **keys: Any) -> Job:
        """`job` with this policy as its ``mixing`` table, and further `keys` of that table."""
        table = {**self.method.table, "bucket": self.bucket if isinstance(self.bucket, int) else list(self.bucket)}
        if self.apart:
            table["group"] = [{"parameters": sorted(map(glob.escape, self.apart)), **self.other.table}]
        return job.model_copy(update={"mixing": Mix.model_validate(table | keys)})


class Search:
    """The search for one job. `plan` is data parallel, and has one bucket per parameter."""

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, progress: Tell = lambda *_: None) -> None:
        self._job, self._cluster, self.plan, self._progress = job, cluster, plan, progress
        self._numel = {single.slices[0].name: single.slices[0].numel for single in plan.blocks}
        self._total = sum(self._numel.values()) or 1
        self._factored = frozenset(single.slices[0].name for single in plan.blocks if single.rows)
        self._bounds = StepBounds(job, cluster, plan)
        sizes = bucket_sizes(job, sum(map(block_bytes, plan.blocks)))
        self.buckets = [tuple(size) if isinstance(size, list) else size for size in sizes]
        """The bucket sizes that are tried."""
        self.step_s: dict[Policy, float] = {}
        """The step time of each simulated candidate."""
        self._link_bytes: dict[Policy, LinkBytes] = {}
        self._plans: dict[Policy, Plan] = {}
        self._factors: dict[Policy, float] = {}

    def best(self, *, lossy: bool, can_stream: bool = True) -> Policy:
        """The policy with the lowest `rank` that was found."""
        first, *others = self.buckets
        self.rank(Policy(RING, first))
        policies = [Policy(method, first) for method in self.methods(lossy=lossy, can_stream=can_stream)]
        best = self._cheapest(Policy(RING, first), policies, slack=NEAR)
        summed = sorted((each for each in policies if each in self.step_s and _is_summed(each)), key=self.rank)
        near = [each for each in summed if self.rank(each) <= NEAR * self.rank(best)]
        best = self._cheapest(best, [replace(each, bucket=size) for each in near[:FINALISTS] for size in others])
        coded = [each for each in self.step_s if lossy and _is_divisible(each)]
        return self._cheapest(best, list(self._split(min(coded, key=self.rank)))) if coded else best

    def refined(self, *, lossy: bool, can_stream: bool, rival_s: float) -> Mix | None:
        """As `shoal.planners.joint.Refiner`. Its rivals are ranked without the CPU time of their messages."""
        policies = [Policy(method, self.buckets[0]) for method in self.methods(lossy=lossy, can_stream=can_stream)]
        if min(map(self._least_s, policies)) >= (1.0 - MARGIN) * rival_s:
            return None
        best = self.best(lossy=lossy, can_stream=can_stream)
        if self.step_s[best] * self._factor(best) >= (1.0 - MARGIN) * rival_s:
            return None
        return best.job(self._job).mixing

    def methods(self, *, lossy: bool, can_stream: bool = True) -> list[Method]:
        """The methods that fit, the more exact ones first. The formulas choose the period of streamed deltas."""
        fixed = POLICY_OPTIONS["fastest" if lossy else "lossless"]
        allowed = [*methods_for(self._job, fixed, self._bounds.group, elastic=False)] if self.plan.blocks else [RING]
        cost = partial(formula_cost, self._job, self._cluster, self.plan, self._bounds.group)
        streamed = sorted((each for each in allowed if can_stream and isinstance(each, Deltas)), key=cost)
        methods = [*(each for each in allowed if isinstance(each, Gradients)), *streamed[:1]]
        return sorted(filter(self._fits, methods), key=lambda each: each.margin)

    def rank(self, policy: Policy) -> float:
        """The simulated `step_cost` of the progress of one exact step, with the margin in favour of exact methods."""
        if policy not in self.step_s:
            job = policy.job(self._job)
            plan = self.plan_of(policy)
            is_short = job.simulate.jitter == "none" and messages(plan) <= CROWDED
            if is_short and _is_summed(policy):
                prediction = rehearsed(job, self._cluster, plan, STEPS)
            else:
                prediction = step_time(job, self._cluster, plan, "rehearsal")
            self.step_s[policy] = prediction.step_s
            self._link_bytes[policy] = prediction.link_bytes
        return self.ranked(policy, self.step_s[policy], self._link_bytes[policy])

    def ranked(self, policy: Policy, step_s: float, link_bytes: LinkBytes) -> float:
        """The `rank` of `policy` if its step takes `step_s`, plus the CPU time of its messages."""
        plan = self.plan_of(policy)
        blocks = plan.blocks if _is_summed(policy) else plan.blocks[:1]  # a round of deltas spans all buckets
        step_s += Groups(plan).handling(blocks)
        return step_cost(self._job, self._cluster, plan, step_s, link_bytes) * self._factor(policy)

    def bound(self, policy: Policy) -> float:
        """A lower bound of `rank`."""
        return self.ranked(policy, self._bounds.step_s(policy.job(self._job), self.plan_of(policy)), {})

    def plan_of(self, policy: Policy) -> Plan:
        if policy in self._plans:
            return self._plans[policy]
        job = policy.job(self._job)

        def group_of(single: BlockSpec) -> tuple[bool, str]:
            return single.slices[0].name in policy.apart, single.name if single.rows else ""

        singles = [
            single if self._by_factors(policy, single) else replace(single, rows=()) for single in self.plan.blocks
        ]
        blocks = join_blocks(singles, job.mixing.bucket_bytes, group_of=group_of)
        self._plans[policy] = replace(self.plan, blocks=blocks, sync=sync.syncs(job, self._cluster, blocks))
        return self._plans[policy]

    def reason(self, policy: Policy) -> str:
        """The choice and its predicted effect, for the user."""
        job = policy.job(self._job)
        plan = self.plan_of(policy)
        plain_s = min(seconds for each, seconds in self.step_s.items() if each.method == RING)
        return explanation(
            description(job, plan),
            step_s=self.step_s[policy],
            compute_s=self._bounds.compute_s,
            steps=steps_of(job, plan),
            rivals={} if policy.method == RING else {"with plain all-reduce": plain_s},
        )

    def _cheapest(self, best: Policy, candidates: Sequence[Policy], *, slack: float = 1.0) -> Policy:
        """The cheapest of `best` and `candidates`. All that may cost less than `slack` times its cost are simulated."""
        least = self.rank(best)
        bounds = {policy: self.bound(policy) for policy in candidates}
        for k, policy in enumerate(sorted(bounds, key=bounds.__getitem__)):
            self._progress(k, len(candidates), "choosing how gradients are sent")
            if bounds[policy] < (1.0 - MARGIN) * least * (slack if policy.method.is_exact else 1.0):
                least = min(least, self.rank(policy))
        simulated = (each for each in (best, *candidates) if each in self.step_s)
        return next(each for each in simulated if self.rank(each) <= (1.0 + MARGIN) * least)

    def _factor(self, policy: Policy) -> float:
        """Its steps per exact step, times its margin."""
        if policy not in self._factors:
            job = policy.job(self._job)
            self._factors[policy] = steps_of(job, self.plan_of(policy)) * margin_of(job, self.plan_of(policy))
        return self._factors[policy]

    def _least_s(self, policy: Policy) -> float:
        """A lower bound of the step times the `_factor` of `policy`, and of each `_split` of it."""
        factor = 1.0 if _is_divisible(policy) else self._factor(policy)
        if _is_divisible(policy) and 0 < len(self._factored) < len(self._numel):
            policy = replace(policy, apart=self._factored, other=FACTORS)
        return factor * self._bounds.step_s(policy.job(self._job), self.plan_of(policy))

    def _by_factors(self, policy: Policy, single: BlockSpec) -> bool:
        return bool(single.rows) and policy.method_of(single.slices[0].name) == FACTORS

    def _split(self, policy: Policy) -> Iterator[Policy]:
        """`policy` with a more exact method for some tensors."""
        assert isinstance(policy.method, Gradients)
        exacter = list(CODECS)[: list(CODECS).index(policy.method.codec)]
        ready = dict(zip(self._numel, accumulate(self._numel.values()), strict=True))
        for share in EARLY_SHARES:
            if early := frozenset(name for name, numel in ready.items() if numel <= share * self._total):
                yield from (replace(policy, apart=early, other=replace(policy.method, codec=each)) for each in exacter)
        if 0 < len(self._factored) < len(self._numel):
            yield replace(policy, apart=self._factored, other=FACTORS)

    def _fits(self, method: Method) -> bool:
        """Whether `method` applies to the model, and its vectors fit into the memory that the plan leaves free."""
        if method == RING:
            return True
        if method == FACTORS:
            return bool(self._factored)
        with_it, without = (state_bytes_per_element(Policy(each, 1).job(self._job)) for each in (method, RING))
        extra, costs = (with_it - without) * self._total, self.plan.costs
        return all(costs.memory_of(p) + extra <= self._cluster.device(p).memory_bytes for p in self.plan.peers)


def formula_cost(job: Job, cluster: Cluster, plan: Plan, group: Group, method: Method) -> float:
    """The `step_cost` of the progress of one exact step, by the formulas of `method` for the `group` of `plan`."""
    sent_bytes = method.sent_bytes(group.sizes, len(plan.peers))
    link_bytes = even_traffic(plan.peers, sent_bytes) if job.plan.objective == "dollars" else {}
    return step_cost(job, cluster, plan, method.step_s(group), link_bytes) * method_steps(job, method, group.shares)


def _is_summed(policy: Policy) -> bool:
    return isinstance(policy.method, Gradients)


def _is_divisible(policy: Policy) -> bool:
    """Whether some tensors could use its method with a more exact codec."""
    method = policy.method
    return isinstance(method, Gradients) and method.codec != "none" and not method.late and not policy.apart


def search_of(job: Job, cluster: Cluster, progress: Tell = lambda *_: None) -> Search:
    """The search for a data-parallel `job` on several devices.

    Raises:
        UserError: the job cannot be planned.
    """
    fitted = planning.fit(Policy(FACTORS, 1).job(job), cluster)
    return Search(fitted.job.with_values({"mixing": job.mixing}), cluster, fitted.plan, progress)


def chooses_placement(job: Job, cluster: Cluster) -> bool:
    """Whether the job's policy has yet to choose, and does so together with its planner."""
    return job.mixing.undecided and job.plan.name == AUTO and len(cluster.peers) > 1


def joint_comparison(job: Job, cluster: Cluster, progress: Tell, *, rehearse: bool = True) -> Comparison:
    """For a job that `chooses_placement`. Raises `UserError` if it cannot be planned."""
    if not rehearse:
        return compare(job, cluster, judge=None, progress=partial(progress, 0, 0))
    refiner_of = partial(Search, progress=progress)
    return compare(job, cluster, judge=judge, refiner_of=refiner_of, progress=partial(progress, 0, 0))


def with_policy(job: Job, cluster: Cluster, *, progress: Tell = lambda *_: None) -> Job:
    """`job` with the settings that its ``mixing.policy`` chooses, and the reason for them.

    Raises:
        UserError: the job cannot be planned.
    """
    name = job.mixing.policy
    if chooses_placement(job, cluster):
        return joint_comparison(job, cluster, progress).job
    if job.plan.name != "data-parallel" or len(cluster.peers) == 1:
        why = "there is one worker" if len(cluster.peers) == 1 else OTHER_PLANNER
        return job.with_values({"mixing.reason": f"{RING.description}: {why}"})
    search = search_of(job, cluster, progress)
    best = search.best(lossy=name == "fastest")
    return best.job(job, policy=name, reason=search.reason(best))
