"""The first answer of ``shoal plan --compare``: what each policy chooses for a data-parallel job, beside the job's own
algorithm and one machine alone. Unlike the forecasts of all algorithms, these are compared at equal loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.analysis.predict.choices import Choice, plan_of
from shoal.analysis.predict.dollars import dollars_of, even_traffic
from shoal.analysis.predict.forecast import Forecast, Objective, best_alone, forecast_of
from shoal.analysis.predict.policy import formula_cost, with_policy
from shoal.analysis.predict.workload import Workload
from shoal.cluster import Cluster
from shoal.core.plan import Plan, Prediction
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.tables import Mix
from shoal.mixing.pricing.explanation import description
from shoal.mixing.pricing.group_links import Group, Sizes
from shoal.mixing.pricing.job_prices import methods_for, parameter_groups, steps_of, written_method
from shoal.mixing.pricing.loss_costs import CODECS
from shoal.mixing.pricing.prices import POLICY_OPTIONS, Deltas, Method
from shoal.planners import planning
from shoal.planners.costs.replica_links import network_of
from shoal.utils.progress import Tell

OWN = "as written"
"""The name of the entry for the job's own algorithm."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One way to run the job.

    Args:
        name: a policy, or `OWN`.
        steps: the steps that make the progress of one exact step; None if the algorithm has no price in loss.
    """

    name: str
    method: str
    forecast: Forecast
    steps: float | None

    def to_json(self) -> dict[str, Any]:
        return {"name": self.name, "method": self.method, "steps": self.steps, **self.forecast.to_json()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Shortlist:
    """The job's own policy comes first, or else "fastest".

    Args:
        refused: the name of an entry → why there is none.
        alone: as in `Forecasts`.
    """

    entries: Sequence[Entry]
    refused: Mapping[str, str]
    alone: Mapping[Objective, tuple[Peer, Forecast]]


def shortlist(
    job: Job, cluster: Cluster, plan: Plan, *, rehearse: bool = True, progress: Tell = lambda *_: None
) -> Shortlist:
    """For a job with the data-parallel `plan`. Without `rehearse`, formulas choose the methods and predict them."""
    policies = sorted(map(str, POLICY_OPTIONS), key=lambda name: name != (job.mixing.policy or "fastest"))
    entries = []
    refused = {}
    for name in policies if job.mixing.undecided else [*policies, OWN]:
        try:
            if name == OWN:
                progress(0, 0, f"simulating {job.mixing.name}")
                entries.append(_as_written(job, cluster, plan, rehearse=rehearse))
            elif rehearse:
                entries.append(_simulated(name, job, cluster, progress))
            else:
                entries.append(_estimated(name, job, cluster, plan))
        except UserError as error:
            refused[name] = error.problem
    return Shortlist(entries=entries, refused=refused, alone=best_alone(job, cluster, plan))


def _as_written(job: Job, cluster: Cluster, plan: Plan, *, rehearse: bool) -> Entry:
    choice = Choice.of(job)
    plan = plan_of(job, cluster, plan, choice)
    return _entry(OWN, job, plan, forecast_of(job, cluster, plan, choice, "rehearsal" if rehearse else "formula"))


def _simulated(policy: str, job: Job, cluster: Cluster, progress: Tell) -> Entry:
    mixing = Mix.model_validate({"policy": policy, "bucket": job.mixing.bucket})
    job = job.with_values({"mixing": mixing})
    fitted = planning.fit(with_policy(job, cluster, progress=progress), cluster)
    forecast = forecast_of(fitted.job, cluster, fitted.plan, Choice.of(fitted.job), "rehearsal")
    return _entry(policy, fitted.job, fitted.plan, forecast)


def _estimated(policy: str, job: Job, cluster: Cluster, plan: Plan) -> Entry:
    """Only the methods of an elastic run have formulas."""
    passes = Workload.of(job, cluster, plan).micros.values()
    group = Group(
        sizes=Sizes(plan.blocks),
        network=network_of(cluster, plan.peers),
        shares=[route.share for route in plan.routes],
        stride=1,
        compute_s=max(map(sum, passes)),
        last_pass_s=min(seconds[-1] for seconds in passes),
    )

    def rank(method: Method) -> float:
        return formula_cost(job, cluster, plan, group, method) * method.margin

    method = min(methods_for(job, POLICY_OPTIONS[policy], group), key=rank)
    job = job.with_values({"mixing": Mix.model_validate(method.table)})
    workers = len(plan.peers)
    sent_bytes = method.sent_bytes(group.sizes, workers)
    step_s = method.step_s(group)
    forecast = Forecast(
        choice=Choice.of(job),
        formula=None,
        prediction=Prediction(step_s=step_s, source="rough formula", loads={}),
        compute_s=group.compute_s,
        sent_bytes=workers * sent_bytes,
        every=method.options.get("period", 1),
        dollars=dollars_of(cluster, plan, step_s, even_traffic(plan.peers, sent_bytes)),
    )
    return _entry(policy, job, plan, forecast)


def _entry(name: str, job: Job, plan: Plan, forecast: Forecast) -> Entry:
    method = description(job, plan)
    if isinstance(written_method(job), Deltas):
        method = f"streamed deltas: {method}"
    is_priced = all(_has_price(group.method) for group in parameter_groups(job, plan))
    return Entry(name=name, method=method, forecast=forecast, steps=steps_of(job, plan) if is_priced else None)


def _has_price(method: Method | None) -> bool:
    return method is not None and method.options.get("codec", "none") in CODECS
