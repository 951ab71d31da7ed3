"""Compare planners on one job by step time, memory, traffic and price."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from shoal.analysis.predict.dollars import dollars_of, no_prices
from shoal.analysis.predict.forecast import Objective
from shoal.analysis.predict.step import estimated, step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan, Prediction
from shoal.errors import UserError
from shoal.job import AUTO, Job
from shoal.planners import planning, tried
from shoal.planners.costs.experience import Guess, guesses
from shoal.simulation.jobs import judge
from shoal.utils.progress import Tell

ASKING = (AUTO, "metainf")
"""Planners that delegate to others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """One planner's plan.

    Args:
        filled: the highest fraction of memory that any device uses.
        dollars: per step; None if the cluster file has no prices.
        guess: the step time predicted from earlier problems, if available.
    """

    planner: str
    plan: Plan
    prediction: Prediction
    filled: float
    dollars: float | None
    guess: Guess | None = None

    @property
    def memory_bytes(self) -> float:
        """The highest peak memory of any device."""
        return max(load.memory_bytes for load in self.prediction.loads.values())

    @property
    def sent_bytes(self) -> float:
        """Bytes sent per step by all devices."""
        return sum(load.sent_bytes for load in self.prediction.loads.values())

    def to_json(self) -> dict[str, Any]:
        """In seconds, bytes and dollars per step."""
        return {
            "planner": self.planner,
            "step_s": self.prediction.step_s,
            "source": self.prediction.source,
            "devices": len(self.plan.peers),
            "memory_bytes": self.memory_bytes,
            "filled": self.filled,
            "sent_bytes": self.sent_bytes,
            "dollars": self.dollars,
            "learned": self.guess and asdict(self.guess),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidates:
    """The plans of several planners.

    Args:
        refused: planner → why it has no plan.
        slow: planners that were skipped because they are too slow for this many devices.
        left: the number of planners skipped after Ctrl-C.
    """

    all: Sequence[Candidate]
    refused: Mapping[str, UserError]
    slow: Sequence[str] = ()
    left: int = 0

    def ranked(self, objective: Objective) -> list[Candidate]:
        """The plans, best first.

        Raises:
            UserError: the objective is dollars and there are no prices.
        """
        found = sorted(self.all, key=lambda each: each.prediction.step_s)
        if objective == "time":
            return found
        if all(each.dollars is None for each in found):
            raise no_prices()
        return sorted(found, key=lambda each: each.dollars or 0.0)


def predicted(job: Job, cluster: Cluster, *, rehearse: bool = True) -> Plan:
    """The job's plan with a prediction, unless `rehearse` is off and there is no formula.

    Raises:
        UserError: there is no plan.
    """
    return with_prediction(job, cluster, planning.plan(job, cluster, judge=judge if rehearse else None), rehearse)


def fitted(
    job: Job, cluster: Cluster, *, rehearse: bool = True, progress: Callable[[str], None] = lambda doing: None
) -> planning.Fitted:
    """As `predicted`, with the memory settings that a run would choose."""
    found = planning.fit(job, cluster, judge=judge if rehearse else None, progress=progress)
    return replace(found, plan=with_prediction(found.job, cluster, found.plan, rehearse))


def with_prediction(job: Job, cluster: Cluster, plan: Plan, rehearse: bool) -> Plan:
    """`plan` with a prediction, unless it has one."""
    if plan.prediction is not None:
        return plan
    return (
        replace(plan, prediction=step_time(job, cluster, plan, "rehearsal"))
        if rehearse
        else estimated(job, cluster, plan)
    )


def candidates(
    job: Job,
    cluster: Cluster,
    names: Sequence[str] = (),
    *,
    rehearse: bool = True,
    progress: Tell = lambda done, total, what: None,
) -> Candidates:
    """The plans of these planners. "auto", the default, means those that it runs, the job's own and data-parallel.

    Raises:
        UserError: none has a plan.
    """
    soon, slow = tried(len(cluster.devices))
    everybody = not names or AUTO in names
    usual = [name for name in ("data-parallel", job.plan.name, *soon) if everybody and name not in ASKING]
    asked = [name for name in dict.fromkeys([*usual, *names]) if name != AUTO]
    found, refused, learned = list[Candidate](), dict[str, UserError](), dict[str, Guess]()
    with suppress(UserError):  # the planners report the error below
        learned = guesses(planning.problem_of(job, cluster), [*soon, *slow])
    try:
        for done, name in enumerate(asked):
            progress(done, len(asked), name)
            try:
                found.append(_candidate(_planned_by(job, name), cluster, learned.get(name), rehearse=rehearse))
            except UserError as error:
                refused[name] = error
    except KeyboardInterrupt:
        if not found:
            raise
    if not found:
        raise refused.get(job.plan.name) or refused[asked[-1]]
    slow = [name for name in slow if everybody and name not in asked]
    return Candidates(all=found, refused=refused, slow=slow, left=len(asked) - len(found) - len(refused))


def _planned_by(job: Job, name: str) -> Job:
    """The job's own planner keeps its options."""
    if name == job.plan.name:
        return job
    table = job.plan.model_dump(exclude={*job.plan.extra}, exclude_unset=True) | {"name": name}
    return job.model_copy(update={"plan": type(job.plan).model_validate(table)})


def _candidate(job: Job, cluster: Cluster, guess: Guess | None, *, rehearse: bool) -> Candidate:
    plan = fitted(job, cluster, rehearse=rehearse).plan
    if (told := plan.prediction) is None:
        raise UserError(f"there is no formula for {job.mixing.name}", hint="leave out --estimate")
    return Candidate(
        planner=job.plan.name,
        plan=plan,
        prediction=told,
        filled=max(load.memory_bytes / cluster.device(name).memory_bytes for name, load in told.loads.items()),
        dollars=dollars_of(cluster, plan, told.step_s, told.link_bytes),
        guess=guess,
    )
