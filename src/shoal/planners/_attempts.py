"""Run a job's planner with the first memory settings that fit.

If a job leaves the settings open, smaller micro-batches are tried first, since they cost no additional computation;
then checkpointing, again with the largest micro-batches first; and offloading last. A job that suits lean state takes
the fastest form of that, if one fits. Planning takes seconds, so settings
that cannot fit are ruled out beforehand. A GPU's remaining memory then goes to longer rows of packed records.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace

from torch import nn

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan
from shoal.core.streaming import LEAN, refusal
from shoal.data.packing import fill_of
from shoal.devices.torch_private import BatchNormBase
from shoal.job import AUTO, Job
from shoal.planners import sync
from shoal.planners._check import DoesNotFit
from shoal.planners._counted import with_traffic
from shoal.planners._problem import has_flag, micro_size, pose_cut, pose_whole, with_memory
from shoal.planners._protocol import Problem
from shoal.planners._rows import with_long_rows, within_longest_row
from shoal.planners._scoring import Judge, Judged, Scoring
from shoal.planners._tied_head import with_tied_head
from shoal.planners._write_out import for_mean_sample
from shoal.planners.memory.lean_state import lean_choices, obstacle, usual_step_s
from shoal.planners.search.shortage import explained, may_fit, state_fits
from shoal.utils import registry
from shoal.utils.registry import Chosen

LEAST_NORMALISED = 8
"""No smaller micro-batch is chosen for a model with batch normalisation, whose statistics it would spoil."""

Refusal = tuple[DoesNotFit, Job, Problem]


@dataclass(frozen=True, slots=True)
class Solution:
    """A plan, the job with the settings that it needs, the problem that it solves, and notes for the user."""

    job: Job
    plan: Plan
    problem: Problem
    notes: tuple[str, ...] = ()

    @property
    def step_s(self) -> float:
        """Infinite if the plan has no prediction."""
        return math.inf if self.plan.prediction is None else self.plan.prediction.step_s


class Attempts:
    """Plans of one job with different memory settings; the model is built once.

    Args:
        loaded, judge, progress, selective, row_limit: as for `planning.plan` and `planning.fit`.
        is_open: the memory settings that the job does not set may be changed.
        may_recompute: they may include activation checkpointing.
    """

    def __init__(
        self,
        job: Job,
        cluster: Cluster,
        loaded: LoadedJob | None,
        judge: Judge | None,
        *,
        is_open: bool = True,
        may_recompute: bool = True,
        progress: Callable[[str], None] = lambda doing: None,
        selective: bool = False,
        row_limit: int = 0,
    ) -> None:
        self._is_whole = has_flag(job, "whole")
        self._spreads = has_flag(job, "spreads")
        sync.check(job, whole=self._is_whole)
        if job.memory.name == LEAN and (lacking := obstacle(job)):
            raise job.error("memory.name", f"lean state needs {lacking}", hint='write "auto"')
        if job.memory.name != AUTO:
            for kind in {device.kind for device in cluster.devices}:
                if (refused := refusal(job, job.memory.chosen, kind)) is not None:
                    raise refused
        self.job = job
        self.cluster = cluster
        """The devices that plans may use."""
        self.judge = None if self._is_whole else judge
        self.progress = progress
        self._is_open = is_open
        self._may_recompute = may_recompute
        self._selective = selective
        self._row_limit = row_limit
        self._pose = pose_whole if self._is_whole else pose_cut
        self._all_devices = cluster
        self._known: dict[tuple[int, bool, str], Problem] = {}
        seen = loading.inspect_job(job, self._inspect) if loaded is None else self._inspect(loaded)
        self.loaded = replace(seen, most_flops=math.inf)
        self._judged: dict[tuple[int, bool, str], Judged] = {}
        """For each memory setting. A site and the whole cluster have many candidates in common."""

    def _inspect(self, loaded: LoadedJob) -> LoadedJob:
        """Pose the first problem that will be needed, which shows whether the model must be measured in another way."""
        self._lean = lean_choices(self.job, self.cluster, loaded.model)
        job = _with_memory(self.job, self._lean[0]) if self._lean else self.job
        seen, self._known[_key(job)] = self._pose(job, self.cluster, loaded)
        return seen

    def within(self, part: Cluster) -> Attempts:
        """For some of the devices, if the planner cuts the model."""
        attempts = copy(self)
        attempts.cluster = part
        return attempts

    def of(self, job: Job, *, may_recompute: bool = True) -> Attempts:
        """For another job with the same model and data."""
        return Attempts(
            job,
            self.cluster,
            self.loaded,
            self.judge,
            is_open=self._is_open,
            may_recompute=may_recompute and self._may_recompute,
            progress=self.progress,
            selective=self._selective,
            row_limit=self._row_limit,
        )

    def posed(self, job: Job) -> Problem:
        key = _key(job)
        if key not in self._known:
            self._known[key] = self._pose(job, self._all_devices, self.loaded)[1]
        problem = self._known[key]
        return replace(problem, cluster=self.cluster, selective=self._selective, may_recompute=self._may_recompute)

    def first_to_fit(self, rival_s: float = math.inf) -> Solution:
        """The plan for the first of the `settings` that has one.

        Args:
            rival_s: as for `Scoring`.

        Raises:
            UserError: none has a plan; a memory error describes the most frugal settings.
        """
        refusals: list[Refusal] = []
        for recompute in (False, True):
            lean = (self._first_of(self._lean_settings(each, recompute), rival_s, refusals) for each in self._lean)
            if solutions := [*filter(None, lean)]:
                fastest = min(solutions, key=lambda each: usual_step_s(each.job, self.cluster, each.plan))
                return replace(fastest, job=fastest.job.with_values({"memory": self.job.memory}))
        if self.job.memory.name != LEAN and (solution := self._first_of(self.settings(), rival_s, refusals)):
            return solution
        raise explained(*refusals[-1])

    def _first_of(
        self, settings: Iterable[tuple[Job, Problem]], rival_s: float, refusals: list[Refusal]
    ) -> Solution | None:
        """The solution for the first of `settings` that fits. Adds to `refusals` for the others."""
        for job, problem in settings:
            try:
                best = self._best(job, problem, rival_s)
            except DoesNotFit as error:
                refusals.append((error, job, problem))
                continue
            if self._is_whole:
                micro = micro_size(self.job, self.cluster)
                best = with_long_rows(job, problem, self.loaded, best, micro=micro, limit=self._row_limit)
                best = with_tied_head(best, self.loaded, job.batch.micro)
                best = with_traffic(job, self._all_devices, self.loaded, best)
            return Solution(job, for_mean_sample(best, self.loaded.corpus), problem)
        return None

    def _lean_settings(self, chosen: Chosen, recompute: bool) -> Iterator[tuple[Job, Problem]]:
        """As `settings`, for one form of lean state. The last is always tried only if the job names it."""
        jobs, _ = self._resident_and_offloading()
        alike = [_with_memory(job, chosen) for job in jobs if job.plan.recompute == recompute]
        possible = may_fit(self.posed(_with_memory(self.job, chosen)), 0)
        for job in alike:
            if (job is alike[-1] and self.job.memory.name == LEAN) or (possible and self._may_fit(job, alike)):
                yield job, self.posed(job)

    def settings(self) -> Iterator[tuple[Job, Problem]]:
        """The settings that may fit, and always the last, whose error reports how much memory is lacking."""
        jobs, offloading = self._resident_and_offloading()
        possible = state_fits(self.posed(self.job))
        screened = self.posed(self.job).graph.of_modules  # else tensor parallelism may fit where no pipeline does
        for job in jobs:
            last = job is jobs[-1] and not offloading
            if last or (possible and ((job is jobs[0] and not screened) or self._may_fit(job, jobs))):
                yield job, self.posed(job)
        if offloading and not state_fits(replace(self.posed(self.job), memory=AUTO)):
            offloading = offloading[-1:]
        for job in offloading:
            yield job, with_memory(job, self.cluster, self.loaded, self.posed(job), AUTO)

    def _resident_and_offloading(self) -> tuple[Sequence[Job], Sequence[Job]]:
        """The job with each of its memory settings. It offloads only if it leaves its memory to "auto"."""
        job = self.job
        may_offload = job.memory.name == AUTO and not self._spreads
        if not self._is_open:
            return [job], [job] if may_offload else []
        largest = micro_size(job, self.cluster) if self._is_whole else job.batch.micro
        sizes = _smaller_micro_batches(job, self.loaded.model, largest)
        recomputes = self._may_recompute and not self._spreads
        again = [each for size in sizes for each in _checkpointed(size)] if recomputes else []
        offloading = within_longest_row(sizes, self.cluster, self.loaded) if self._is_whole else sizes
        return [*sizes, *again], offloading if may_offload else []

    def _may_fit(self, job: Job, jobs: Sequence[Job]) -> bool:
        largest = next(each for each in jobs if each.plan.recompute == job.plan.recompute)
        samples = micro_size(largest, self.cluster) if self._is_whole else largest.batch.micro
        return may_fit(replace(self.posed(largest), micro=samples), min(samples, job.batch.micro))

    def _best(self, job: Job, problem: Problem, rival_s: float) -> Plan:
        phase = f"planning micro-batches of {job.batch.micro}"
        if problem.memory == AUTO:
            phase += " with offloading"
        elif problem.recompute:
            phase += " with checkpointing"
        self.progress(phase)
        problem = replace(problem, progress=lambda doing: self.progress(f"{phase}: {doing}"))
        full_length_s = rival_s / fill_of(self.loaded.corpus)  # candidates are scored for samples of full length
        known = self._judged.setdefault((job.batch.micro, problem.recompute, repr(problem.memory)), {})
        scoring = Scoring(job, problem, self.loaded.model, self.judge, rival_s=full_length_s, known=known)
        options = job.options.get("planners") or registry.NoOptions()
        draft = registry.strategy("planners", job.plan.name)(problem, options, scoring)
        return replace(scoring.plan(draft), found_by=draft.found_by)


def _key(job: Job) -> tuple[int, bool, str]:
    return job.batch.micro, job.plan.recompute, repr(job.memory.chosen) if job.memory.name == LEAN else ""


def _with_memory(job: Job, chosen: Chosen) -> Job:
    name, options = registry.split(chosen)
    return job.with_values({"memory": type(job.memory).model_validate({"name": name, **options})})


def _smaller_micro_batches(job: Job, model: nn.Module, largest: int) -> list[Job]:
    """`job`, followed by copies with micro-batches of `largest` / 2, / 4, … unless it sets ``batch.micro``."""
    variants = [job]
    micro = largest // 2
    normalises = any(isinstance(module, BatchNormBase) and module.training for module in model.modules())
    least = LEAST_NORMALISED if normalises else 1
    while micro >= least and "micro" not in job.batch.model_fields_set:
        variants.append(job.with_values({"batch.micro": micro}))
        micro //= 2
    return variants


def _checkpointed(job: Job) -> list[Job]:
    """`job` with activation checkpointing; empty if it sets ``plan.recompute``."""
    if "recompute" in job.plan.model_fields_set:
        return []
    return [job.with_values({"plan.recompute": True})]
