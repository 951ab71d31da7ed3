"""The cost of synchronising replicas: ring all-reduces at the end of a step."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from shoal.core.graph.opgraph import LinearMap
from shoal.core.network import ring_rounds
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.planners.costs.collectives import ring_links
from shoal.planners.costs.links import busy_seconds
from shoal.planners.costs.tensor_parallel import Teams


def exchange(teams: Teams, draft: Draft) -> Score:
    """The time, traffic and memory that synchronising replicated parameters adds to a score.

    Layers held by the same n devices form one ring, in name order. Every device sends ``2(n-1)/n`` of their bytes in
    `ring_rounds` rounds. A device serves its rings one after another and a link carries all rings that cross it; the
    busiest device or link sets the time. Gradient factors add memory, and sharded optimizer state saves some.
    """
    busy: dict[str, float] = defaultdict(float)
    sent: dict[str, float] = defaultdict(float)
    crossed: dict[str, float] = defaultdict(float)
    memory: dict[str, float] = defaultdict(float)
    problem, rings = teams.chain.problem, _shared(teams, [stages for _, stages in draft.routes])
    for ring, nbytes in rings.items() if problem.sharded.vectors else ():
        for device in ring:  # shards differ by at most one bucket
            memory[device] -= (
                problem.sharded.vectors * max(0.0, nbytes - problem.sharded.block_bytes) * (1 - 1 / len(ring))
            )
    held, read = holders(draft) if draft.factors else {}, set[tuple[int, str]]()
    for one in draft.factors:
        nbytes = problem.batch * one.rows * one.item_bytes * (one.outputs + one.inputs * (one.input not in read))
        ring = held[one.layer]
        read.add(one.input)
        rings[ring] += nbytes / 2.0 - one.nbytes  # all-gather is half an all-reduce
        seconds = multiplying_s(problem, one, ring)
        for device in ring:
            busy[device] += seconds
            memory[device] += nbytes
    for ring, nbytes in rings.items():
        ways, share = ring_links(teams.wires, ring), 2.0 * (len(ring) - 1) / len(ring) * nbytes
        loads = busy_seconds((way, share) for way in ways)
        lasts = ring_rounds(len(ring)) * max([way.latency_s for way in ways]) + max([0.0, *loads.values()])
        for device in ring:
            busy[device] += lasts
            sent[device] += share
        for name, seconds in loads.items():
            crossed[name] += seconds
    step_s = max([0.0, *busy.values(), *crossed.values()])
    return Score(step_s=step_s, compute_s={}, send_s=busy, sent_bytes=sent, memory=memory)


def multiplying_s(problem: Problem, one: LinearMap, ring: Sequence[str]) -> float:
    """Seconds that the slowest device of `ring` takes to compute a step's gradient from its factors."""
    flops = 2.0 * problem.batch * one.rows * one.inputs * one.outputs
    return max(problem.cluster.device(name).seconds(flops, one.nbytes) for name in ring)


def holders(draft: Draft) -> dict[int, tuple[str, ...]]:
    """Layer → the sorted devices that hold it, in a candidate without tensor parallelism."""
    found: dict[int, set[str]] = defaultdict(set)
    for stage in {stage for _, stages in draft.routes for stage in stages}:
        for layer in stage.layers:
            found[layer].add(stage.device)
    return {layer: tuple(sorted(names)) for layer, names in found.items()}


def _shared(teams: Teams, routes: Sequence[Sequence[Stage]]) -> dict[tuple[str, ...], float]:
    """Devices of different replicas that hold the same parameters → the trainable bytes that they share."""
    chain = teams.chain
    owners: list[dict[tuple[str, ...], None]] = [{} for _ in range(chain.count)]
    for stages in routes if len(routes) > 1 else ():
        for stage in stages:
            team = stage.devices
            for layer in stage.layers:
                owners[layer][team] = None
    found: dict[tuple[str, ...], float] = defaultdict(float)
    divided: dict[tuple[tuple[str, ...], ...], list[int]] = defaultdict(list)
    for layer, owning in enumerate(owners):
        if len(owning) > 1 and chain.trained_bytes[layer] > 0.0:
            if any(len(team) > 1 for team in owning):
                divided[tuple(owning)].append(layer)
            else:
                found[tuple(sorted(team[0] for team in owning))] += chain.trained_bytes[layer]
    for owning, layers in divided.items():
        for devices, nbytes in teams.owners(owning, layers):
            found[tuple(sorted(devices))] += nbytes
    return found
