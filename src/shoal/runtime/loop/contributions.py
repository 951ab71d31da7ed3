"""What each member of an elastic run contributes, and the work that one machine would have to do instead."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.runtime.loop.report_fields import ContributionFields
from shoal.runtime.step.evaluate import batch_count
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline


def contribution(since: Tally) -> list[float]:
    """What a member adds to a progress report."""
    return [since.flops, since.computing_s, since.seconds, since.extra_flops]


def contribution_fields(rows: Mapping[Peer, Sequence[float]], me: Peer) -> ContributionFields:
    """The fields of a progress report, from every member's `contribution`; none if no work was counted."""
    flops = {peer: max(0.0, row[0]) for peer, row in rows.items()}
    total = sum(flops.values())
    together_s = max(row[2] for row in rows.values())
    if not 0 < total < float("inf") or not together_s > 0:
        return {}
    computing_s = {peer: row[1] for peer, row in rows.items()}
    extra_flops = {peer: row[3] for peer, row in rows.items()}
    alone_s = computing_s[me] * total / (flops[me] + extra_flops[me]) if flops[me] else None
    return {
        "flops": flops,
        "extra_flops": extra_flops,
        "computing_s": computing_s,
        "together_s": together_s,
        "alone_s": alone_s,
    }


def workload(plan: Plan, pipeline: Pipeline) -> dict[str, float]:
    """The field ``workload`` of a progress report: the FLOPs of an average step and of an evaluation, whoever computes
    them. A task that generates has none, since a larger batch decodes faster per token by an unknown factor."""
    if pipeline.generates:  # rollouts
        return {}
    works = [plan.work(segment) for segment in pipeline.route.segments]
    forward_flops = sum(work.forward_flops for work in works)
    backward_flops = sum(work.backward_flops for work in works)
    step_flops = pipeline.job.batch.size * (forward_flops + backward_flops)
    return {"step": step_flops, "evaluation": _evaluated_amount(pipeline) * forward_flops}


def _evaluated_amount(pipeline: Pipeline) -> float:
    if pipeline.loaded is None or not len(pipeline.loaded.corpus.held_out):
        return 0.0
    samples = min(len(pipeline.loaded.corpus.held_out), batch_count(pipeline) * pipeline.job.batch.micro)
    return pipeline.amount(range(samples), train=False)
