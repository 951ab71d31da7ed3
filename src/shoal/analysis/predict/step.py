"""The predicted step time of a plan, as every command reports it.

The time comes from a simulation. A formula, if the synchronisation algorithm has one, explains it and is much faster.
Planners have their own cost model for thousands of candidates, and simulate only the finalists.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import Literal

from shoal.analysis.predict.choices import Choice, shape_of
from shoal.analysis.predict.formula import KNOWN, Formula, formula
from shoal.analysis.predict.workload import Workload
from shoal.cluster import Cluster
from shoal.core.plan import Load, Plan, Prediction
from shoal.errors import UserError
from shoal.job import Job
from shoal.simulation.jobs.evaluator import rehearsed
from shoal.simulation.jobs.simulate import jitter
from shoal.simulation.jobs.steady_state import CROWDED, MOST_MESSAGES, measured_steps, messages

How = Literal["rehearsal", "formula"]


def step_time(job: Job, cluster: Cluster, plan: Plan, how: How, *, made: Formula | None = None) -> Prediction:
    """The step time of `plan` and each device's load, under the job's synchronisation algorithm.

    Args:
        made: the result of `formula_of`, if the caller has it already.

    Raises:
        UserError: there is no formula.
        ShoalError: the simulation failed.
    """
    if how == "rehearsal" and messages(plan) <= MOST_MESSAGES:
        return rehearsed(job, cluster, plan)
    made = made or formula_of(job, cluster, plan)
    if how == "rehearsal" and not (made and (made.sharp or job.mixing.name == "direct-all-reduce")):
        return rehearsed(job, cluster, plan)
    if made is None:
        raise UserError("has no formula: simulate it", key="mixing.name", value=job.mixing.name)
    work, sent, sending = (
        Workload.of(job, cluster, plan),
        defaultdict[str, float](float),
        defaultdict[str, float](float),
    )
    for (src, dst), nbytes in made.link_bytes.items():
        sent[src] += nbytes
        sending[src] += nbytes / cluster.link(src, dst).bandwidth_bytes_per_s  # one after another
    loads = {
        peer: Load(
            compute_s=sum(work.micros[peer]),
            send_s=sending[peer],
            sent_bytes=sent[peer],
            memory_bytes=plan.costs.memory_of(peer),
        )
        for peer in work.peers
    }
    source = "formula" if made.sharp else "rough formula"
    return Prediction(step_s=made.step_s, source=source, loads=loads, link_bytes=made.link_bytes)


def formula_of(job: Job, cluster: Cluster, plan: Plan, *, alone: bool = False) -> Formula | None:
    """The formula's result, or None if the plan or its algorithm has no formula.

    Args:
        alone: ignore communication, whatever the algorithm.
    """
    mixing = "none" if alone else job.mixing.name
    if plan.pipelined or plan.experts or not (alone or has_formula(job, plan)):
        return None
    steps, warmup = measured_steps(job, plan)
    work, shape = Workload.of(job, cluster, plan), None if alone else shape_of(plan)
    return formula(work, mixing, shape, steps=steps, warmup=warmup, jitter=jitter(job))


def has_formula(job: Job, plan: Plan) -> bool:
    """Whether there is a formula for `plan` under the job's algorithm."""
    whole = not plan.pipelined and not plan.experts
    return whole and job.mixing.name in KNOWN and len(plan.sync) == 1 and Choice.of(job).plain


def at_once(job: Job, cluster: Cluster, plan: Plan) -> Prediction | None:
    """The prediction of `shoal plan` if it is quick to compute; otherwise the formula's, if there is one.

    Raises:
        ShoalError: the simulation failed.
    """
    if plan.prediction is not None:
        return plan.prediction
    if messages(plan) <= CROWDED:
        return step_time(job, cluster, plan, "rehearsal")
    return estimated(job, cluster, plan).prediction


def estimated(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """`plan` with the formula's prediction; without one where there is no formula."""
    made = formula_of(job, cluster, plan)
    return plan if made is None else replace(plan, prediction=step_time(job, cluster, plan, "formula", made=made))
