"""Resolve ``plan.fuse = "auto"``: choose the compiled regions and the gradient buckets together.

Compiling a block shortens it, but holds back its gradients until all are complete, which changes the best buckets and
may expose their transfer. One backtracking search (`_backtrack`) therefore moves bucket boundaries and switches the
model's repeated blocks on and off. It minimises the step time plus the compile time per step; blocks of one kind are
compiled once. For algorithms without a formula it compares all blocks with none, by simulation.

A CPU also runs its own transfers, so overlap is not free there: each bucket delays the gradients after it.

Source: Yi et al., "Optimizing DNN Compilation for Distributed Training With Joint OP and Tensor Fusion" (DisCo), IEEE
Transactions on Parallel and Distributed Systems, 2022. Instead of its learned cost model, the gain is measured once
for the job's model (`shoal.analysis.probe.fusion`).
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import replace

import torch

from shoal.analysis.predict.buckets._backtrack import Space, State, search
from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.buckets._sums import FLOWS, TRIES, Sums
from shoal.analysis.predict.buckets.find import EVEN, Bucket, with_bucket
from shoal.analysis.predict.formula import REDUCES, reduced_s
from shoal.analysis.predict.step import has_formula, step_time
from shoal.analysis.predict.traffic import TransferModel
from shoal.analysis.predict.workload import Workload
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.fusion import allows_fusion, block_kinds, can_compile
from shoal.core.plan import Plan
from shoal.job import AUTO, Job
from shoal.planners import planning
from shoal.planners.costs.fusion import fused

TRANSFER_BYTE_S = 1e-9
"""One core's time for a byte that an all-reduce sends or receives over plain TCP (``benchmarks/transfer_cpu.py``)."""


def with_transfer_time(work: Workload, byte_s: float) -> Workload:
    """`work` with an all-reduce's CPU time in the last pass of each CPU worker, if the slowest worker is one.

    Args:
        byte_s: the computing time that a worker loses for each byte that it sends or receives.
    """
    slowest = max(work.peers, key=lambda peer: sum(work.micros[peer]))
    cpus = {peer: micros for peer, micros in work.micros.items() if work.cluster.device(peer).kind == "cpu"}
    if slowest not in cpus:
        return work
    pass_s = cpus[slowest][-1]
    gradient_byte_s = byte_s * 4 * (1 - 1 / len(work.peers))  # two phases, in both directions
    transfer_s = gradient_byte_s * sum(part.wire_bytes for part in work.parts)
    parts = []
    delay_s = 0.0
    for part in sorted(work.parts, key=lambda part: part.ready):
        parts.append(replace(part, ready=(part.ready * pass_s + delay_s) / (pass_s + transfer_s)))
        delay_s += gradient_byte_s * part.wire_bytes
    longer = {peer: (*micros[:-1], micros[-1] + transfer_s) for peer, micros in cpus.items()}
    return replace(work, parts=parts, micros={**work.micros, **longer})


class JointSearch:
    """The search for one job. A state holds bucket boundaries, and after them one position per compiled region.

    Args:
        plan: data parallel, with one bucket per parameter and without fusion.
        kinds: each possible region → what it shares its compiled code by.
    """

    def __init__(self, job: Job, cluster: Cluster, plan: Plan, kinds: Mapping[str, Hashable]) -> None:
        self._job, self._cluster, self._plan, self._kinds = job, cluster, plan, kinds
        self._groups, self._roads = Groups(plan), TransferModel(cluster)
        self._order = [single.slices[0].name for single in plan.blocks]
        self._regions = dict(enumerate(kinds, start=len(plan.blocks) + 1))
        self._by_formula = job.mixing.name in REDUCES and has_formula(job, plan) and len(plan.peers) > 1
        self._moves_buckets = self._by_formula and job.mixing.bucket == AUTO

    def best(self) -> tuple[list[str], Bucket | None]:
        """The regions to compile, and the bucket sizes that go with them; None if those were not searched."""
        job, groups, everything = self._job, self._groups, frozenset(self._regions)
        compute_s = max(map(sum, Workload.of(job, self._cluster, self._plan).micros.values()))
        if job.plan.fuse_gain * compute_s * job.run.steps <= job.plan.fuse_time:
            return [], None
        lines, starts = [[len(self._plan.blocks), *self._regions]], [frozenset[int]()]
        if self._moves_buckets:
            unfused = groups.begins(Sums(job, self._cluster, self._plan, groups).searched(EVEN))
            firsts = [next((k for k, n in enumerate(self._order) if n.startswith(f"{r}.")), 0) for r in self._kinds]
            lines, starts = [*groups.lines, *lines], [unfused, groups.cut(firsts, groups.lines)]
        begin = [start | regions for start in starts for regions in (frozenset[int](), everything)]
        tries = min(TRIES, FLOWS // len(self._plan.peers)) if self._by_formula else 0
        rng = torch.Generator().manual_seed(job.run.seed)
        state, _ = search(Space(lines), begin, lambda state: self.cost_s(*self._settings(state)), tries=tries, rng=rng)
        return self._settings(state)

    def cost_s(self, regions: list[str], bucket: Bucket | None) -> float:
        """The step time with the transfers' CPU time, plus a step's share of the compile time."""
        job, cluster = self._job, self._cluster
        blocks = self._groups.blocks(bucket or job.mixing.bucket_bytes)
        if self._by_formula:
            plan = fused(replace(self._plan, blocks=blocks), self._order, regions, job.plan.fuse_gain)
            work = with_transfer_time(Workload.of(job, cluster, plan), TRANSFER_BYTE_S / (job.run.threads or 1))
            step_s = reduced_s(work, job.mixing.name, self._roads)
        else:
            plan = fused(
                planning.with_blocks(job, cluster, self._plan, blocks), self._order, regions, job.plan.fuse_gain
            )
            step_s = step_time(with_regions(job, regions), cluster, plan, "rehearsal").step_s
        compile_s = job.plan.fuse_time * len({self._kinds[region] for region in regions})
        return step_s + self._groups.handling(blocks) + compile_s / job.run.steps

    def _settings(self, state: State) -> tuple[list[str], Bucket | None]:
        regions = [region for place, region in self._regions.items() if place in state]
        return regions, self._groups.sizes(state) if self._moves_buckets else None


def joint_search(job: Job, cluster: Cluster) -> JointSearch | None:
    """The search for `job`; None if its plan allows no fusion.

    Raises:
        UserError: the job cannot be planned.
    """
    if job.plan.name != "data-parallel":
        return None

    fitted = planning.fit(with_bucket(with_regions(job, None), 1), cluster)
    if not allows_fusion(fitted.plan):
        return None
    job = job.model_copy(update={"batch": fitted.job.batch})
    return JointSearch(job, cluster, fitted.plan, loading.inspect_job(job, lambda loaded: block_kinds(loaded.model)))


def with_fusion(job: Job, cluster: Cluster) -> Job:
    """`job` with the best ``plan.fuse``, and with the bucket sizes that were found along with it.

    Raises:
        UserError: the job cannot be planned.
    """
    found = joint_search(job, cluster) if can_compile(job.plan.fuse_backend) else None
    regions, bucket = ([], None) if found is None else found.best()
    return with_regions(with_bucket(job, bucket) if regions and bucket else job, regions)


def with_regions(job: Job, regions: list[str] | None) -> Job:
    """`job` with ``plan.fuse`` set to `regions`."""
    return job.with_values({"plan.fuse": regions})
