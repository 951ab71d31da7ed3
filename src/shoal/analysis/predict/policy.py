"""Resolve ``mixing.policy``: choose the algorithm, codec and bucket size of each group of tensors.

Candidates are simulated in timing mode, and ranked by the time that they need for the progress of one exact step. That
is their step time, times the steps that a codec, a late sum or local steps cost (`shoal.mixing.prices`). A group pays
for its codec in proportion to its elements. `shoal.planners.joint` chooses for ``plan.name = "auto"``. For a
data-parallel job, the search has three rounds:

1. one method for all tensors;
2. other bucket sizes for the best methods;
3. a more exact method for the tensors that can afford it: those whose gradients are ready first, and so have the most
   time to travel, and those whose factors are smaller than their gradient.

A candidate is not simulated if its computation or its bytes alone make it slower than the best one so far.
"""

from __future__ import annotations

import glob
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import Any

from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.step import step_time
from shoal.analysis.predict.workload import Workload
from shoal.cluster import Cluster
from shoal.compress import parse
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state.layout import block_bytes, join_blocks
from shoal.job import AUTO, Job
from shoal.job.tables import USUAL_BUCKET, Mix
from shoal.mixing import prices
from shoal.mixing.group_links import Group, Sizes
from shoal.mixing.loss_costs import CODECS
from shoal.mixing.prices import ADAPTIVE, method_steps, methods_for
from shoal.planners import planning, sync
from shoal.planners._bytes import state_bytes_per_element
from shoal.planners._collectives import DirectAllReduce, per_byte_s
from shoal.planners._equal_replicas import MOST_REPLICAS
from shoal.planners._links import LinkCosts
from shoal.planners._replica_links import ReplicaLinks
from shoal.planners.joint import Comparison, compare
from shoal.simulation.jobs.evaluator import judge, rehearsed
from shoal.simulation.jobs.steady_state import CROWDED, messages
from shoal.utils.units import show_seconds

Progress = Callable[[int, int, str], None]

MARGIN = 0.005
"""A candidate must be faster by this fraction to replace an earlier one, which is simpler or more exact."""
FINALISTS, NEAR = 3, 1.2
"""Bucket sizes are tuned for at most this many methods, if they cost at most this multiple of the best."""
BUCKET_COUNTS = (8, 1, 2, 4, 16, 32)
"""The model is divided into about this many buckets; the first count is used to compare methods."""
EARLY_SHARES = (0.25, 0.5, 0.75)
"""The shares of the elements, in the order of their gradients, that are tried with a more exact codec."""
OTHER_PLANNER = 'other choices need plan.name = "auto" or "data-parallel"'
STEPS = (2, 2)
"""Measured and warm-up steps of a simulation without jitter."""


@dataclass(frozen=True, slots=True)
class Method:
    """How the gradients of a group of tensors are summed. The last fields are options of `ADAPTIVE`."""

    name: str
    codec: str = "none"
    hops: int = 2
    late: bool = False
    period: int = 0
    momentum: float = 0.0

    @property
    def price(self) -> prices.Method:
        """The method of an elastic run that has the same effect on the loss."""
        if self.period:
            return prices.Deltas(self.period, momentum=self.momentum)
        return prices.Gradients(self.codec, self.hops, self.late)

    @property
    def table(self) -> dict[str, Any]:
        """Its keys in a job's ``mixing`` table."""
        if self.name == ADAPTIVE:
            return {"name": self.name, **self.price.options}
        return {"name": self.name} | ({} if self.codec == "none" else {"codec": self.codec})

    def __str__(self) -> str:
        if self.period:
            return self.price.description
        route = ("one hop", "two hops")[self.hops - 1] if self.name == ADAPTIVE else self.name
        values = "exact gradients" if self.codec == "none" else f"gradients in {self.codec}"
        return f"{values} ({route})" + ", applied one step late" * self.late


RING, FACTORS = Method("all-reduce"), Method("poseidon")
EXACT = (RING, Method("direct-all-reduce"), Method(ADAPTIVE, hops=1), FACTORS, Method("caramel"))
LOSSY = (
    *(each for codec in list(CODECS)[1:] for each in (Method("all-reduce", codec), Method(ADAPTIVE, codec, hops=1))),
    *(Method(ADAPTIVE, codec, hops, late=True) for codec in CODECS for hops in (1, 2)),
)


@dataclass(frozen=True, slots=True)
class Policy:
    """A method and a bucket size for the model. The parameters in `apart` use the method `other` instead."""

    method: Method
    bucket: int | tuple[int, ...]
    apart: frozenset[str] = frozenset()
    other: Method = RING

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

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, progress: Progress = lambda *_: None) -> None:
        self._job, self._cluster, self.plan, self._progress = job, cluster, plan, progress
        self._numel = {single.slices[0].name: single.slices[0].numel for single in plan.blocks}
        self._total = sum(self._numel.values()) or 1
        self._factored = frozenset(single.slices[0].name for single in plan.blocks if single.rows)
        direct = DirectAllReduce.among(cluster, plan.peers).sending_s(1.0)
        self._per_byte_s = min(direct, per_byte_s(LinkCosts(cluster), plan.peers))
        self.compute_s = max(map(sum, Workload.of(job, cluster, plan).micros.values()))
        self.step_s: dict[Policy, float] = {}
        """The step time of each simulated candidate, with the CPU time of its messages."""

    def best(self, *, lossy: bool, buckets: Sequence[int | tuple[int, ...]]) -> Policy:
        """The cheapest policy found. `buckets` are the sizes to try."""
        methods = [*EXACT, *LOSSY, *self._streamed()] if lossy else EXACT
        methods = [method for method in methods if method == RING or self._fits(method)]
        best = Policy(RING, buckets[0])
        self.cost_s(best)
        best = self._cheapest(best, [Policy(method, buckets[0]) for method in methods], slack=NEAR)
        near = [each for each in sorted(self.step_s, key=self.cost_s) if self.cost_s(each) <= NEAR * self.cost_s(best)]
        best = self._cheapest(best, [replace(each, bucket=size) for each in near[:FINALISTS] for size in buckets[1:]])
        coded = [each for each in self.step_s if each.method.codec != "none" and not each.method.late]
        return self._cheapest(best, list(self._split(min(coded, key=self.cost_s)))) if coded else best

    def cost_s(self, policy: Policy) -> float:
        """Predicted seconds for the progress of one exact step."""
        if policy not in self.step_s:
            job, plan = policy.job(self._job), self.plan_of(policy)
            short = job.simulate.jitter == "none" and messages(plan) <= CROWDED and not policy.method.period
            cluster = self._cluster
            found = rehearsed(job, cluster, plan, STEPS) if short else step_time(job, cluster, plan, "rehearsal")
            self.step_s[policy] = found.step_s + Groups(plan).handling(plan.blocks)
        return self.step_s[policy] * self.steps(policy)

    def steps(self, policy: Policy) -> float:
        """The steps that `policy` needs for the progress of one exact step."""
        shares = [route.share for route in self.plan.routes]
        prices_of = {method: method.price for method in (policy.method, policy.other)}
        steps = {method: price.margin * method_steps(self._job, price, shares) for method, price in prices_of.items()}
        return sum(numel * steps[policy.method_of(name)] for name, numel in self._numel.items()) / self._total

    def plan_of(self, policy: Policy) -> Plan:
        job = policy.job(self._job)

        def group_of(single: BlockSpec) -> tuple[bool, str]:
            return single.slices[0].name in policy.apart, single.name if single.rows else ""

        singles = [
            single if self._by_factors(policy, single) else replace(single, rows=()) for single in self.plan.blocks
        ]
        blocks = join_blocks(singles, job.mixing.bucket_bytes, group_of=group_of)
        return replace(self.plan, blocks=blocks, sync=sync.syncs(job, self._cluster, blocks))

    def reason(self, policy: Policy) -> str:
        """The choice and its predicted effect, for the user."""
        text, step_s = str(policy.method), self.step_s[policy]
        if policy.apart:
            share = sum(self._numel[name] for name in policy.apart) / self._total
            text = f"{policy.other} for {len(policy.apart)} tensors ({share:.0%} of the elements), else {text}"
        text += f": a step takes {show_seconds(step_s)} and computes for {show_seconds(self.compute_s)}"
        if policy.method == RING:
            return f"{text}; nothing else is predicted to be faster"
        plain_s = min(seconds for each, seconds in self.step_s.items() if each.method == RING)
        text += f"; with plain all-reduce it would take {show_seconds(plain_s)}"
        extra = self.steps(policy) - 1.0
        return f"{text}; the choice allows for {extra:.0%} more steps to the same loss" if extra > 1e-9 else text

    def _cheapest(self, best: Policy, candidates: Sequence[Policy], *, slack: float = 1.0) -> Policy:
        """The cheapest of `best` and `candidates`. All that may cost less than `slack` times its cost are simulated."""
        least_s = self.cost_s(best)
        bounds = {policy: self.bound_s(policy) for policy in candidates}
        for k, policy in enumerate(sorted(bounds, key=bounds.__getitem__)):
            self._progress(k, len(candidates), "choosing how gradients are sent")
            if bounds[policy] < (1.0 - MARGIN) * least_s * (slack if self.steps(policy) == 1.0 else 1.0):
                least_s = min(least_s, self.cost_s(policy))
        simulated = (each for each in (best, *candidates) if each in self.step_s)
        return next(each for each in simulated if self.cost_s(each) <= (1.0 + MARGIN) * least_s)

    def bound_s(self, policy: Policy) -> float:
        """A lower bound of `cost_s`."""
        codecs = {method.codec: parse(method.codec) for method in (policy.method, policy.other)}
        nbytes = sum(
            codecs[policy.method_of(piece.name).codec].nbytes(piece.numel, 4)
            for single in self.plan.blocks
            for piece in single.slices
            if not self._by_factors(policy, single)
        )
        if policy.method.period:
            nbytes = 0  # `_streamed` has chosen a period that the links carry
        plan = self.plan_of(policy)
        return (max(self.compute_s, nbytes * self._per_byte_s) + Groups(plan).handling(plan.blocks)) * self.steps(
            policy
        )

    def _streamed(self) -> list[Method]:
        """Local steps with the period that an elastic run would choose for these workers."""
        peers = self.plan.peers
        shares = [route.share for route in self.plan.routes]
        if not self.plan.blocks or len(peers) > MOST_REPLICAS:
            return []
        links = ReplicaLinks(LinkCosts(self._cluster), [[peer] for peer in peers], [1.0])
        group = Group(
            sizes=Sizes(self.plan.blocks),
            network=links.network(peers, {}),
            shares=shares,
            stride=1,
            compute_s=self.compute_s,
            last_pass_s=0.0,
        )
        streamed = [each for each in methods_for(self._job, {}, group) if isinstance(each, prices.Deltas)]
        best = min(streamed, key=lambda each: each.step_s(group) * method_steps(self._job, each, shares))
        return [Method(ADAPTIVE, period=best.period, momentum=best.momentum)]

    def _by_factors(self, policy: Policy, single: BlockSpec) -> bool:
        return bool(single.rows) and policy.method_of(single.slices[0].name).name == FACTORS.name

    def _split(self, policy: Policy) -> Iterator[Policy]:
        """`policy` with a more exact method for some tensors."""
        exacter = list(CODECS)[: list(CODECS).index(policy.method.codec)]
        ready = dict(zip(self._numel, accumulate(self._numel.values()), strict=True))
        for share in EARLY_SHARES:
            if early := frozenset(name for name, numel in ready.items() if numel <= share * self._total):
                yield from (replace(policy, apart=early, other=replace(policy.method, codec=each)) for each in exacter)
        if 0 < len(self._factored) < len(self._numel):
            yield replace(policy, apart=self._factored, other=FACTORS)

    def _fits(self, method: Method) -> bool:
        """Whether `method` applies to the model, and its vectors fit into the memory that the plan leaves free."""
        if method == FACTORS:
            return bool(self._factored)
        with_it, without = (state_bytes_per_element(Policy(each, 1).job(self._job)) for each in (method, RING))
        extra, costs = (with_it - without) * self._total, self.plan.costs
        return all(costs.memory_of(p) + extra <= self._cluster.device(p).memory_bytes for p in self.plan.peers)


def search_of(job: Job, cluster: Cluster, progress: Progress = lambda *_: None) -> Search:
    """The search for a data-parallel `job` on several devices.

    Raises:
        UserError: the job cannot be planned.
    """
    fitted = planning.fit(Policy(FACTORS, 1).job(job), cluster)
    return Search(fitted.job, cluster, fitted.plan, progress)


def bucket_sizes(job: Job, plan: Plan) -> list[int | tuple[int, ...]]:
    """The bucket sizes to try: the job's own, if it sets any."""
    given = job.mixing.bucket
    if given not in (AUTO, USUAL_BUCKET):
        return [tuple(given) if isinstance(given, list) else int(given)]
    nbytes = max(1, sum(map(block_bytes, plan.blocks)))
    return [1 << math.ceil(math.log2(max(1.0, nbytes / count))) for count in BUCKET_COUNTS]


def chooses_placement(job: Job, cluster: Cluster) -> bool:
    """Whether the job's policy has yet to choose, and does so together with its planner."""
    return job.mixing.undecided and job.plan.name == AUTO and len(cluster.peers) > 1


def joint_comparison(job: Job, cluster: Cluster, progress: Progress, *, rehearse: bool = True) -> Comparison:
    """For a job that `chooses_placement`. Raises `UserError` if it cannot be planned."""
    return compare(job, cluster, judge=judge if rehearse else None, progress=partial(progress, 0, 0))


def with_policy(job: Job, cluster: Cluster, *, progress: Progress = lambda *_: None) -> Job:
    """`job` with the settings that its ``mixing.policy`` chooses, and the reason for them.

    Raises:
        UserError: the job cannot be planned.
    """
    name = job.mixing.policy
    if chooses_placement(job, cluster):
        return joint_comparison(job, cluster, progress).job
    if job.plan.name != "data-parallel" or len(cluster.peers) == 1:
        why = "there is one worker" if len(cluster.peers) == 1 else OTHER_PLANNER
        return job.with_values({"mixing.reason": f"{RING}: {why}"})
    search = search_of(job, cluster, progress)
    best = search.best(lossy=name == "fastest", buckets=bucket_sizes(job, search.plan))
    return best.job(job, policy=name, reason=search.reason(best))
