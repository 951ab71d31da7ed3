"""Choose the gradients that are sent as factors (`shoal.mixing._factors`), and bucket their weights.

Sending a weight's factors saves its all-reduce. It costs the transfer of the linear map's output gradient and input,
and a matrix product on every replica. Maps that read the same input share its transfer, so the best choice is a minimum
cut between a source for the gains and a sink for the inputs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace

from shoal.core.graph.opgraph import LinearMap
from shoal.core.plan import BlockSpec, Route
from shoal.planners._protocol import Draft
from shoal.planners.costs.collectives import per_byte_s
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.exchange import holders, multiplying_s

TICKS = 1e12
"""Ticks per second: the minimum cut is exact only with integer capacities."""


def with_factors(estimator: Estimator, draft: Draft) -> Draft:
    """`draft`, which has no tensor parallelism, with the factors that shorten its synchronisation most."""
    problem = estimator.problem
    gains, costs, held = dict[LinearMap, float](), dict[Hashable, float](), holders(draft)
    per_byte = {ring: per_byte_s(estimator.wires, ring) for ring in {held[one.layer] for one in problem.linear}}
    for one in problem.linear:
        if per_byte[ring := held[one.layer]]:
            column = problem.batch * one.rows * one.item_bytes / 2.0  # all-gather is half an all-reduce
            spared = one.nbytes - column * one.outputs
            if spared > 0.0 and (gain := per_byte[ring] * spared - multiplying_s(problem, one, ring)) > 0.0:
                gains[one], costs[one.input] = gain, per_byte[ring] * column * one.inputs
    return replace(draft, factors=tuple(worth(gains, costs, {one: [one.input] for one in gains})))


def worth[T: Hashable](
    gains: Mapping[T, float], costs: Mapping[Hashable, float], needs: Mapping[T, Sequence[Hashable]]
) -> list[T]:
    """The subset of `gains` that maximises total gain minus the cost of its `needs`, each paid once."""
    if not gains:
        return []
    import networkx  # slow import

    flows = networkx.DiGraph()
    flows.add_nodes_from(["source", "sink"])
    for one, gain in gains.items():
        flows.add_edge("source", ("gain", one), capacity=round(gain * TICKS))
        for needed in needs[one]:
            flows.add_edge(("gain", one), ("cost", needed))  # without a capacity it is never cut
            flows.add_edge(("cost", needed), "sink", capacity=round(costs[needed] * TICKS))
    _, (taken, _) = networkx.minimum_cut(flows, "source", "sink")
    return [one for one in gains if ("gain", one) in taken]


def by_input(blocks: Sequence[BlockSpec], factors: Sequence[LinearMap], routes: Sequence[Route]) -> list[BlockSpec]:
    """Merge the buckets of all `factors` weights that read the same input, and set their `rows`.

    Args:
        blocks: no bucket mixes such weights with others.
    """
    of = {one.weight: one for one in factors}
    parts: dict[Hashable, list[BlockSpec]] = defaultdict(list)
    for block in blocks:
        one = of.get(block.slices[0].name)
        parts[block.name if one is None else one.input].append(block)
    found = []
    for *earlier, last in parts.values():
        if (one := of.get(last.slices[0].name)) is None:
            found.append(last)
            continue
        rows: dict[str, int] = defaultdict(int)
        for route in routes:
            rows[next(s.device for s in route.segments if one.op in s.ops or not s.ops)] += route.share * one.rows
        slices = tuple(piece for block in (*earlier, last) for piece in block.slices)
        found.append(replace(last, slices=slices, rows=tuple(rows[owner] for owner in sorted(rows))))
    return sorted(found, key=lambda block: block.name)
