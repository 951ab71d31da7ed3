"""Who holds which layers, as a run's log and its page show it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from shoal.analysis.explain.change import has_stages
from shoal.analysis.report.planning import stages_held
from shoal.core.plan import Plan
from shoal.elastic.stages.placement import layers_of
from shoal.utils.text import Table, plural

WHOLE = "the whole model"
MOST_LINES = 16
_HEAD = "worker", "layers", "samples a step"


def plan_headline(plan: Plan) -> str:
    """The kind of parallelism, in a few words."""
    replicas = len(plan.routes)
    if plan.experts is not None:
        return f"the experts are divided among {plural(len(plan.peers), 'worker')}, and each holds all other layers"
    if not has_stages(plan):
        return replicas_headline(replicas)
    stages = sorted({len({*route.stages}) for route in plan.routes})
    depth = plural(stages[0], "stage") if len(stages) == 1 else f"{stages[0]} to {stages[-1]} stages"
    kind = f"{'a pipeline' if replicas == 1 else f'{replicas} pipelines'} of {depth}"
    if any(segment.team is not None for route in plan.routes for segment in route.segments):
        kind += " with tensor parallelism"
    return f"{kind}; {plan.schedule or '1f1b'}, micro-batches of {plan.micro}"


def replicas_headline(replicas: int) -> str:
    return f"one worker holds {WHOLE}" if replicas == 1 else f"{replicas} replicas of {WHOLE}"


def plan_table(plan: Plan) -> Table:
    """The workers in the order of their replicas and stages."""
    samples = Counter[str]()
    for route in plan.routes:
        samples.update(dict.fromkeys(route.devices, route.share))
    return Table(_HEAD, [(peer, _layers(plan, peer), f"{count:,}") for peer, count in samples.items()])


def replica_table(shares: Mapping[str, int]) -> Table:
    """`plan_table` for workers that each hold the whole model."""
    return Table(_HEAD, [(peer, WHOLE, str(share)) for peer, share in shares.items()])


def plan_log_lines(plan: Plan) -> list[str]:
    """The plan at the start of a run's log; a single line if all workers do the same."""
    table, headline = plan_table(plan), f"plan: {plan_headline(plan)}"
    if len({tuple(row[1:]) for row in table.rows}) == 1 and not has_stages(plan):
        return [headline]
    return [headline, *(f"  {line}" for line in table.first(MOST_LINES).lines())]


def _layers(plan: Plan, peer: str) -> str:
    route = plan.route_of(peer)
    if plan.experts is not None:
        homes = [home for layer in plan.experts.layers for home in layer.homes]
        return f"{homes.count(peer)} of {plural(len(homes), 'expert')}"
    if len({*route.devices}) == 1 and not plan.shared:
        return WHOLE
    if any(segment.team is not None for segment in route.segments):
        return "; ".join(stages_held(plan, route, peer))
    return layers_of(plan, peer)
