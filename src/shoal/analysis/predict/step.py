"""How long a step of a plan takes: the one answer that every command gives.

A rehearsal gives the number. A formula, where the mixing has one, explains it, and is there at once. (Planners compare
thousands of drafts, by an estimate of their own; the last few are rehearsed.)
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
    """How long a step of `plan` takes under the mixing that `job` names, and what each device does in it.

    Args:
        made: what `formula_of` gives, if the caller has it already.

    Raises:
        UserError: there is no formula.
        ShoalError: the rehearsal failed.
    """
    if how == "rehearsal" and messages(plan) <= MOST_MESSAGES:
        return rehearsed(job, cluster, plan)
    made = made or formula_of(job, cluster, plan)
    if how == "rehearsal" and not (made and (made.sharp or job.mixing.name == "direct-all-reduce")):
        return rehearsed(job, cluster, plan)
    if made is None:
        raise UserError("has no formula: rehearse it", key="mixing.name", value=job.mixing.name)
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
    """What the formula says of a step, if there is one for the plan and its mixing.

    Args:
        alone: as if every worker waited for nobody, whatever the mixing.
    """
    mixing = "none" if alone else job.mixing.name
    if plan.pipelined or plan.experts or not (alone or has_formula(job, plan)):
        return None
    steps, warmup = measured_steps(job, plan)
    work, shape = Workload.of(job, cluster, plan), None if alone else shape_of(plan)
    return formula(work, mixing, shape, steps=steps, warmup=warmup, jitter=jitter(job))


def has_formula(job: Job, plan: Plan) -> bool:
    """Is there one for the mixing that `job` names?"""
    whole = not plan.pipelined and not plan.experts
    return whole and job.mixing.name in KNOWN and len(plan.sync) == 1 and Choice.of(job).plain


def at_once(job: Job, cluster: Cluster, plan: Plan) -> Prediction | None:
    """What `shoal plan` says of `plan`, if that takes but a moment; otherwise the formula's answer, where there is one.

    Raises:
        ShoalError: the rehearsal failed.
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
