"""Predicts a plan's step time by simulation, as a check on a planner's estimate."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import replace

from shoal.cluster import Cluster
from shoal.core.plan import Load, Plan, Prediction
from shoal.job import Job
from shoal.simulation.jobs.simulate import rehearse
from shoal.simulation.jobs.steady_state import measured_steps
from shoal.utils.intervals import common, length, union
from shoal.utils.trace import Span, Trace

FOREVER_S = 1e9
"""A deadline longer than any transfer of interest. The simulation still detects deadlocks."""
BACKGROUND_LANES = ("send", "serve", "update")


def judge(job: Job, cluster: Cluster, plan: Plan) -> Plan:
    """The plan evaluator: `plan` with the prediction of `rehearsed`. Raises as that function does."""
    return replace(plan, prediction=rehearsed(job, cluster, plan))


def rehearsed(job: Job, cluster: Cluster, plan: Plan, counts: tuple[int, int] | None = None) -> Prediction:
    """Simulate a few steps of `plan` in timing mode (see `measured_steps`). Memory estimates are kept as they are.

    The step time is the mean over the workers after the warm-up. If stages train on local losses it is that of the
    slowest worker, since the others run ahead. Transfers never time out.

    Args:
        counts: the measured and the warm-up steps, instead of those of `measured_steps`.

    Raises:
        ShoalError: the simulation failed.
    """
    steps, warmup = counts or measured_steps(job, plan)
    short = job.with_values({"run.steps": warmup + steps, "run.threads": 1, "run.wait_deadline": FOREVER_S})
    rehearsal = rehearse(short, cluster, plan, timing=True).or_raise()
    loads, seconds, ways, computed = {}, [], Counter[tuple[str, str]](), list[Span]()
    hidden_s: dict[str, float] = {}
    starts = _collective_starts(rehearsal.traces.values())
    for peer, trace in rehearsal.traces.items():
        ends = [event.at for event in trace.events if event.kind == "step"]
        seconds.append((ends[-1] - ends[warmup - 1]) / steps)
        spans = [span for span in trace.spans if span.stop > ends[warmup - 1]]
        computing = [span for span in spans if span.lane == "compute"]
        sent = [s for s in trace.spans if s.lane == "send" and warmup <= s.args["step"] < warmup + steps]
        for span in sent:
            ways[peer, span.args["to"]] += span.args["bytes"]
        estimated = plan.prediction.loads.get(peer) if plan.prediction else None
        loads[peer] = Load(
            compute_s=sum(s.stop - s.start for s in computing) / steps,
            send_s=length(union((s.start, s.stop) for s in spans if s.lane == "send")) / steps,
            sent_bytes=sum(s.args["bytes"] for s in sent) / steps,
            memory_bytes=estimated.memory_bytes if estimated else plan.costs.memory_of(peer),
        )
        background = union(_active(span, starts) for span in spans if span.lane in BACKGROUND_LANES)
        hidden_s[peer] = length(common(union((s.start, s.stop) for s in computing), background)) / steps
        if plan.pipelined:
            computed += [span for span in computing if span.start >= ends[-2]]
    ahead = any(edge.local for route in plan.routes for edge in route.edges)
    return Prediction(
        step_s=max(seconds) if ahead else sum(seconds) / len(seconds),
        source="rehearsal",
        loads=loads,
        link_bytes={way: nbytes / steps for way, nbytes in ways.items()},
        spans=tuple(computed),
        hidden_s=hidden_s,
    )


def _collective_of(span: Span) -> Hashable:
    """What the spans of one collective have in common; None for any other span."""
    return (span.name, span.args["step"], *span.args.get("part", ())) if "ring" in span.args else None


def _collective_starts(traces: Iterable[Trace]) -> dict[Hashable, float]:
    """When the last peer has joined each collective."""
    starts: dict[Hashable, float] = {}
    for trace in traces:
        for span in trace.spans:
            if (collective := _collective_of(span)) is not None:
                starts[collective] = max(span.start, starts.get(collective, 0.0))
    return starts


def _active(span: Span, starts: Mapping[Hashable, float]) -> tuple[float, float]:
    """The interval of `span`, without its wait for the other peers of a collective."""
    return min(span.stop, starts.get(_collective_of(span), span.start)), span.stop
