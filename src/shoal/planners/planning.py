"""Plan a job: build its problem, run its planner with memory settings that fit, and write out the result.

If a job leaves the settings open, smaller micro-batches are tried first, since they cost no additional computation;
then checkpointing, again with the largest micro-batches first. Planning takes seconds, so settings that cannot fit are
ruled out beforehand. A GPU's remaining memory then goes to longer rows of packed records.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

from torch import nn

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.loading import LoadedJob
from shoal.core.plan import BlockSpec, Plan, Segment
from shoal.core.streaming import refusal
from shoal.job import AUTO, Job
from shoal.memory import make
from shoal.planners import _late, data_parallel, sync
from shoal.planners._chain import Chain
from shoal.planners._check import DoesNotFit
from shoal.planners._driver import descend, fastest
from shoal.planners._estimate import Estimator
from shoal.planners._fences import Fences
from shoal.planners._fusion import fusion_notes
from shoal.planners._moves import shifts
from shoal.planners._problem import has_flag, micro_size, pose, pose_cut, pose_whole, problem_of, with_memory
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners._rows import with_long_rows, within_longest_row
from shoal.planners._search import Search
from shoal.planners._squeeze import MANY, squeezed
from shoal.planners._state import Pipe, State, alone
from shoal.planners._teams import as_run
from shoal.planners._tied_head import with_tied_head
from shoal.planners._write_out import check_job, for_mean_sample, prediction, write_out
from shoal.planners.memory_limits import Memory
from shoal.utils import registry
from shoal.utils.text import clock, size
from shoal.utils.torch_private import BatchNormBase

__all__ = [
    "DoesNotFit",
    "Fitted",
    "Judge",
    "fit",
    "plan",
    "pose",
    "prediction",
    "problem_of",
    "under",
    "with_blocks",
    "write_out",
]

Judge = Callable[[Job, Cluster, Plan], Plan]
"""An evaluator: returns the plan with a prediction."""
CLEARLY = 0.9
"""One machine is reported as faster if its step takes at most this fraction of the plan's: estimates are inexact."""
NOTABLE_S = 60.0
"""A run that loses less time than this needs no warning."""


@dataclass(frozen=True, slots=True)
class Fitted:
    """A plan, the job with the settings that it needs, and notes for the user about those and faster alternatives.
    `problem` is the one that the plan solves."""

    job: Job
    plan: Plan
    notes: tuple[str, ...] = ()
    problem: Problem | None = None


def plan(job: Job, cluster: Cluster, *, loaded: LoadedJob | None = None, judge: Judge | None = None) -> Plan:
    """The plan of the job's planner. It is deterministic, so every host computes the same one.

    Args:
        loaded: the job's model, loss and data, if the caller has them already.
        judge: simulates the finalists to choose among them; if None, the cost model chooses.

    Raises:
        UserError: no plan exists, the model cannot be captured, or the model, loss or data cannot be used.
    """
    return _Attempts(job, cluster, loaded, judge).first_to_fit([job], [job])[1]


def fit(
    job: Job,
    cluster: Cluster,
    *,
    judge: Judge | None = None,
    progress: Callable[[str], None] = lambda doing: None,
    selective: bool = False,
    row_limit: int = 0,
) -> Fitted:
    """As `plan`, but ``batch.micro`` and ``plan.recompute`` are chosen to fit into memory if `job` does not set them.
    Offloading is the last resort.

    Args:
        progress: called with the name of each phase.
        selective: the caller gives unused memory to activations, so the cuts are chosen for less recomputation.
        row_limit: a GPU's rows may have this many positions, even if ``batch.micro`` samples have fewer.
    """
    progress("planning: measuring the model's layers")
    attempts = _Attempts(job, cluster, None, judge, selective=selective, row_limit=row_limit)
    sizes = _smaller_micro_batches(
        job, attempts.loaded.model, micro_size(job, cluster) if attempts.whole else job.batch.micro
    )
    again = [] if attempts.spreads else [each for size in sizes for each in _checkpointed(size)]
    offloading = within_longest_row(sizes, cluster, attempts.loaded) if attempts.whole else sizes
    fitting_job, fitting_plan = attempts.first_to_fit([*sizes, *again], offloading, progress)
    policy = [f'mixing.policy = "{job.mixing.policy}": {job.mixing.reason}'] if job.mixing.reason else []
    return Fitted(
        fitting_job,
        fitting_plan,
        (
            *policy,
            *sync.optimizer_notes(job),
            *sync.count_notes(fitting_job, fitting_plan),
            *fusion_notes(fitting_job, fitting_plan),
            *_choice_notes(job, fitting_job, fitting_plan),
            *_faster_alone(attempts.posed(fitting_job), fitting_plan, job.run.steps),
        ),
        attempts.solved,
    )


def recut(job: Job, cluster: Cluster, before: Plan, *, selective: bool) -> Plan:
    """The pipelines of `before`, with the same devices in the same order, cut for the speeds in `cluster`.

    Args:
        job: has the micro-batch size, schedule and checkpointing of `before`.
        selective: as for `fit`.

    Raises:
        UserError: no cuts were found that fit into memory.
    """
    attempts = _Attempts(job, cluster, None, None, selective=selective)
    problem = attempts.posed(job)
    search = Search(Estimator(problem))
    pipes = [Pipe(route.share, alone([each.device for each in route.segments]), ()) for route in before.routes]
    start = State(tuple(search.recut(pipe, problem.micro) for pipe in pipes), problem.micro)
    draft = descend(start, search.cost, shifts, search.budget).draft
    scoring = _Scoring(job, problem, attempts.loaded.model, None)
    return for_mean_sample(scoring.plan(fastest(problem, [draft], scoring)), attempts.loaded.corpus)


class _Attempts:
    """Plans of one job with different memory settings; the model is built once."""

    def __init__(
        self,
        job: Job,
        cluster: Cluster,
        loaded: LoadedJob | None,
        judge: Judge | None,
        *,
        selective: bool = False,
        row_limit: int = 0,
    ) -> None:
        self.whole = has_flag(job, "whole")
        self.spreads = has_flag(job, "spreads")
        sync.check(job, whole=self.whole)
        if job.memory.name != AUTO:
            for kind in {device.kind for device in cluster.devices}:
                if (refused := refusal(job, job.memory.chosen, kind)) is not None:
                    raise refused
        self._job = job
        self._cluster = cluster
        self._selective = selective
        self._row_limit = row_limit
        self._judge = None if self.whole else judge
        self._pose = pose_whole if self.whole else pose_cut
        pose_it = partial(self._pose, job, cluster)
        seen, problem = loading.inspect_job(job, pose_it) if loaded is None else pose_it(loaded)
        self.loaded = replace(seen, most_flops=math.inf)
        self._known = {(job.batch.micro, job.plan.recompute): problem}
        self.solved: Problem | None = None

    def posed(self, job: Job) -> Problem:
        key = job.batch.micro, job.plan.recompute
        if key not in self._known:
            self._known[key] = self._pose(job, self._cluster, self.loaded)[1]
        return replace(self._known[key], selective=self._selective)

    def first_to_fit(
        self, jobs: Sequence[Job], offloading: Sequence[Job], progress: Callable[[str], None] = lambda doing: None
    ) -> tuple[Job, Plan]:
        """The first of `jobs` that has a plan; else, if memory is left to "auto", the first of `offloading`.

        Raises:
            UserError: none has a plan; a memory error describes the most frugal settings.
        """
        if self._job.memory.name != AUTO or self.spreads:
            offloading = ()
        refused = None
        for job, problem in self._worth_trying(jobs, offloading):
            phase = f"planning micro-batches of {job.batch.micro}"
            if problem.memory == AUTO:
                phase += " with offloading"
            elif problem.recompute:
                phase += " with checkpointing"
            progress(phase)
            reporting = replace(problem, progress=lambda doing, phase=phase: progress(f"{phase}: {doing}"))
            try:
                best = _best(job, reporting, self.loaded.model, self._judge)
            except DoesNotFit as error:
                refused = error, job, problem
            else:
                self.solved = problem
                if self.whole:
                    micro = micro_size(self._job, self._cluster)
                    best = with_long_rows(job, problem, self.loaded, best, micro=micro, limit=self._row_limit)
                    best = with_tied_head(best, self.loaded, job.batch.micro)
                return job, for_mean_sample(best, self.loaded.corpus)
        assert refused is not None
        raise _explained(*refused)

    def _worth_trying(self, jobs: Sequence[Job], offloading: Sequence[Job]) -> Iterator[tuple[Job, Problem]]:
        """The settings that may fit, and always the last, whose error reports how much memory is lacking."""
        possible = _state_fits(self.posed(self._job))
        screened = self.posed(self._job).graph.of_modules  # else tensor parallelism may fit where no pipeline does
        for job in jobs:
            last = job is jobs[-1] and not offloading
            if last or (possible and ((job is jobs[0] and not screened) or self._may_fit(job, jobs))):
                yield job, self.posed(job)
        if offloading and not _state_fits(replace(self.posed(self._job), memory=AUTO)):
            offloading = offloading[-1:]
        for job in offloading:
            yield job, with_memory(job, self._cluster, self.loaded, self.posed(job), AUTO)

    def _may_fit(self, job: Job, jobs: Sequence[Job]) -> bool:
        largest = next(each for each in jobs if each.plan.recompute == job.plan.recompute)
        samples = micro_size(largest, self._cluster) if self.whole else largest.batch.micro
        return _may_fit(replace(self.posed(largest), micro=samples), min(samples, job.batch.micro))


def _best(job: Job, problem: Problem, model: nn.Module, judge: Judge | None) -> Plan:
    scoring = _Scoring(job, problem, model, judge)
    options = job.options.get("planners") or registry.NoOptions()
    draft = registry.strategy("planners", job.plan.name)(problem, options, scoring)
    return replace(scoring.plan(draft), found_by=draft.found_by)


def under(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """A data-parallel `plan` of the same model and devices, with the synchronisation algorithm of `job`.

    Raises:
        UserError: the algorithm is incompatible with the job or the plan.
    """
    sync.check(job, whole=True)
    sync.check_optimizer(job)
    routes = plan.routes
    servers = sync.servers(job, cluster.peers)
    if servers:
        shares = data_parallel.shares(job.batch.size, cluster.peers, servers)
        routes = tuple(replace(route, share=shares[route.name]) for route in routes)
    sync.check_batch(job, routes)
    return _late.settled(job, cluster, replace(plan, routes=routes, sync=sync.syncs(job, cluster, plan.blocks)))


def with_blocks(job: Job, cluster: Cluster, plan: Plan, blocks: Sequence[BlockSpec]) -> Plan:
    """The job's `plan` with its parameters in other buckets. A pipeline loses its gradient factors."""
    blocks = [replace(block, rows=()) if plan.pipelined else block for block in blocks]
    of = {piece.name: block.name for block in plan.blocks for piece in block.slices}

    def holding(segment: Segment) -> Segment:
        held = [block.name for block in blocks if of[block.slices[0].name] in segment.blocks]
        return replace(segment, blocks=tuple(held))

    routes = tuple(replace(route, segments=tuple(map(holding, route.segments))) for route in plan.routes)
    mixed = [block for block in blocks if plan.expert_of(block) is None]
    regrouped = replace(plan, routes=routes, blocks=tuple(blocks), sync=sync.syncs(job, cluster, mixed))
    return _late.settled(job, cluster, regrouped)


class _Scoring:
    """Scores candidates: memory by the cost model, and step time by `judge` if there is one."""

    def __init__(self, job: Job, problem: Problem, model: nn.Module, judge: Judge | None) -> None:
        self._job = job
        self._problem = problem
        self._judge = judge
        self._write_out = partial(write_out, job, problem, model=model, digest=loading.model_digest(model))
        self._as_run = cache(partial(as_run, Estimator(problem)))
        self._known: dict[Draft, tuple[Score, Plan]] = {}

    def __call__(self, draft: Draft) -> Score:
        """Raises `UserError` if the job cannot run with this candidate, though it may with another."""
        written, score = self._as_run(draft)
        check_job(self._job, self._problem.graph, written)
        return score if score.overfull or self._judge is None else self._judged(draft)[0]

    def plan(self, draft: Draft) -> Plan:
        if self._judge is None:
            return self._write_out(*self._as_run(draft))
        return self._judged(draft)[1]

    def _judged(self, draft: Draft) -> tuple[Score, Plan]:
        if draft not in self._known:
            assert self._judge is not None
            written, score = self._as_run(draft)
            judged = self._judge(self._job, self._problem.cluster, self._write_out(written, score))
            assert judged.prediction is not None
            self._known[draft] = replace(score, step_s=judged.prediction.step_s), judged
        return self._known[draft]


def _explained(error: DoesNotFit, job: Job, problem: Problem) -> DoesNotFit:
    """`error`, raised while planning `problem`, with the total and with fixes that apply to `job`."""
    worst = error.shortage
    cluster = problem.cluster
    lacking = sum(error.memory.values()) - sum(device.memory_bytes for device in cluster.devices)
    message = f"{size(worst.lacking)} too little memory: {error.problem}"
    if worst.what == "device" and lacking > 0.0 and len(cluster.devices) > 1 and not problem.graph.whole:
        message = f"all {len(cluster.devices)} devices together lack {size(lacking)}: {error.problem}"
    elif worst.what != "device":
        message = f"weights, gradients and optimizer state take {size(_state_bytes(problem))} in all; {message}"
    *first, last = _fixes(error, job, problem, short=lacking > 0.0)
    hint = f"{', '.join(first)}, or {last}" if first else last
    return DoesNotFit(message, hint=hint, shortage=worst, memory=error.memory)


def _fixes(error: DoesNotFit, job: Job, problem: Problem, *, short: bool) -> Iterator[str]:
    """The applicable fixes. `short` means that the total memory is too small, so no other cut can fit."""
    planner = registry.load("planners", job.plan.name)
    worst = error.shortage
    spreads = getattr(planner, "spreads", False)
    if _state_fits(problem) or (worst.what == "device" and _offloads_state(problem)):
        if problem.micro > 1:
            yield "take smaller micro-batches (batch.micro)"
        if not problem.recompute and problem.memory != AUTO and not spreads:
            yield "turn on plan.recompute"
    if worst.what == "device" and job.memory.name not in (AUTO, "window") and not spreads:
        yield 'allow offloading with memory.name = "auto"'
    if worst.what == "below":
        yield "raise the device's `below` in the cluster file if it has more"
    if job.model.pretrained is not None and job.model.adapt.name == "none":
        yield 'train adapters with model.adapt.name = "lora"'
    elif job.model.adapt.name == "lora" and job.model.adapt.frozen != "nf4":
        yield 'quantise the frozen weights with model.adapt.frozen = "nf4"'
    if problem.graph.whole and not spreads:
        memory = Memory(problem.cluster, problem.overhead)
        peers = problem.cluster.peers
        enough = len(peers) > 1 and _state_bytes(problem) < sum(map(memory.capacity, peers))
        yield f'{"" if enough else "add devices and "}cut the model: plan.name = "op-fence"'
        return
    if not (short or spreads or hasattr(planner, "most_devices") or job.plan.name in (AUTO, "metainf")):
        yield 'give the device fewer layers, as plan.name = "op-fence" does'
    yield "add devices"


def loses_time(step_s: float, alone_s: float, steps: int) -> bool:
    """Whether one machine with steps of `alone_s` would finish a run clearly and notably sooner."""
    return alone_s <= CLEARLY * step_s and (step_s - alone_s) * steps >= NOTABLE_S


def _faster_alone(problem: Problem, plan: Plan, steps: int) -> list[str]:
    """A note for the user if a single device, which may have to offload, would be faster than `plan`."""
    if plan.prediction is None or len(plan.peers) < 2 or problem.graph.whole:
        return []
    planned_s = plan.prediction.step_s
    estimator = Estimator(replace(problem, memory=AUTO))
    layers = tuple(range(len(problem.graph.layers)))
    candidates = []
    for name in dict.fromkeys(estimator.alike.device.values()):
        score = estimator(Draft(routes=((problem.batch, (Stage(name, layers),)),), micro=problem.micro))
        if not score.overfull:
            candidates.append((score.step_s, name, registry.split(score.stays[name].memory)[0]))
    if not candidates or min(candidates)[0] > CLEARLY * planned_s:
        return []
    step_s, name, how = min(candidates)
    figures = f"{name} alone takes about {clock(step_s)} a step instead of {clock(planned_s)}"
    if how != "resident":
        cure = f'train there with memory.name = "{how}" and a cluster of that device'
        return [f"one machine with offloading is faster than this plan: {figures}; {cure}"]
    if loses_time(planned_s, step_s, steps):
        return [f"one machine is faster than this plan: {figures}; train with a cluster of that device"]
    return []


def _smaller_micro_batches(job: Job, model: nn.Module, largest: int) -> list[Job]:
    """`job`, followed by copies with micro-batches of `largest` / 2, / 4, … unless it sets ``batch.micro``."""
    variants = [job]
    micro = largest // 2
    least = 2 if any(isinstance(module, BatchNormBase) for module in model.modules()) else 1
    while micro >= least and "micro" not in job.batch.model_fields_set:
        variants.append(job.with_values({"batch.micro": micro}))
        micro //= 2
    return variants


def _checkpointed(job: Job) -> list[Job]:
    """`job` with activation checkpointing; empty if it sets ``plan.recompute``."""
    if "recompute" in job.plan.model_fields_set:
        return []
    return [job.with_values({"plan.recompute": True})]


def _choice_notes(original: Job, job: Job, plan: Plan) -> list[str]:
    """A note that lists the settings in which `job` differs from `original`, if any."""
    settings: list[str] = []
    if job.batch.micro != original.batch.micro:
        settings.append(f"batch.micro = {job.batch.micro}")
    if job.plan.recompute != original.plan.recompute:
        settings.append("plan.recompute = true (activation checkpointing)")
    if settings and plan.planned_rows:
        settings.append(f"rows of up to {max(plan.planned_rows):,} tokens")
    return [f"chosen to fit into memory: {', '.join(settings)}"] if settings else []


def _state_bytes(problem: Problem) -> float:
    """Bytes of one copy of the weights, gradients and optimizer state."""
    chain = Chain(problem)
    return chain.kept(range(chain.count)).state


def _offloads_state(problem: Problem) -> bool:
    """Whether weights and optimizer state may be offloaded."""
    return problem.memory == AUTO or make(problem.memory).updates_below


def _state_fits(problem: Problem) -> bool:
    """False if no plan fits even without any activations."""
    memory = Memory(problem.cluster, problem.overhead)
    rooms = [memory.capacity(name) for name in problem.cluster.peers]
    if _offloads_state(problem):
        hosts = problem.cluster.hosts
        for k, device in enumerate(problem.cluster.devices):
            limited = device.kind != "cpu" and not hosts[device.host].memory_assumed
            rooms[k] += min(device.below_bytes, hosts[device.host].memory_bytes) if limited else device.below_bytes
    needed = _state_bytes(problem)
    if not problem.graph.whole:
        return needed <= sum(rooms)
    return bool(problem.sharded.vectors) or needed <= min(rooms)


def _may_fit(problem: Problem, micro: int) -> bool:
    """False if micro-batches of `micro` samples, at most `Problem.micro`, are known not to fit."""
    if not _state_fits(problem):
        return False
    if problem.memory != "resident" or problem.sharded.vectors:
        return True
    if problem.graph.whole:  # a part of a pass does not shrink with the samples, so this is a lower bound
        memory = Memory(problem.cluster, problem.overhead)
        passing = (problem.graph.layers[0].saved_fixed_bytes - problem.forgotten_bytes) * micro / problem.micro
        return _state_bytes(problem) + passing <= min(map(memory.capacity, problem.cluster.peers))
    if len(problem.cluster.peers) > MANY:
        return True
    fences = Fences(Estimator(replace(problem, micro=micro)), tolerance=0.0)
    return any(squeezed(fences, problem.batch, micro))
