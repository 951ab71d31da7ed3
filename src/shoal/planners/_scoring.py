"""Score a planner's candidates, by the cost model and by simulation."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial

from torch import nn

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.planners._protocol import Draft, Problem, Score
from shoal.planners._write_out import check_job, write_out
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.teams import as_run

Judge = Callable[[Job, Cluster, Plan], Plan]
"""An evaluator: returns the plan with a prediction."""
Judged = dict[Draft, tuple[Score, Plan]]
HOPELESS = 2.5
"""No run is this many times faster than its estimate, unless it replaces the all-reduce that estimates assume.
Overlapping the all-reduce with the passes gains a factor of two at most."""


class Scoring:
    """Scores candidates: memory by the cost model, and step time by `judge` if there is one.

    Args:
        rival_s: the step of a plan that the caller has already. Candidates that cannot beat it are only estimated.
        known: the candidates that have been simulated, if that was for the same job and memory settings.
    """

    def __init__(
        self,
        job: Job,
        problem: Problem,
        model: nn.Module,
        judge: Judge | None,
        *,
        rival_s: float = math.inf,
        known: Judged | None = None,
    ) -> None:
        self._job = job
        self._problem = problem
        self._judge = judge
        self._rival_s = rival_s
        self._write_out = partial(write_out, job, problem, model=model, digest=loading.model_digest(model))
        self._as_run = cache(partial(as_run, Estimator(problem)))
        self._known: Judged = {} if known is None else known

    def __call__(self, draft: Draft) -> Score:
        """Raises `UserError` if the job cannot run with this candidate, though it may with another."""
        written, score = self._as_run(draft)
        check_job(self._job, self._problem.graph, written)
        return self._judged(draft)[0] if self._is_judged(draft) and not score.overfull else score

    def plan(self, draft: Draft) -> Plan:
        return self._judged(draft)[1] if self._is_judged(draft) else self._write_out(*self._as_run(draft))

    def _is_judged(self, draft: Draft) -> bool:
        mixing = self._job.mixing
        is_as_estimated = len(draft.routes) == 1 or (mixing.chosen == {"name": "all-reduce"} and not mixing.group)
        is_hopeless = is_as_estimated and self._as_run(draft)[1].step_s > HOPELESS * self._rival_s
        return self._judge is not None and not is_hopeless

    def _judged(self, draft: Draft) -> tuple[Score, Plan]:
        if draft not in self._known:
            assert self._judge is not None
            written, score = self._as_run(draft)
            judged = self._judge(self._job, self._problem.cluster, self._write_out(written, score))
            assert judged.prediction is not None
            self._known[draft] = replace(score, step_s=judged.prediction.step_s), judged
        return self._known[draft]
