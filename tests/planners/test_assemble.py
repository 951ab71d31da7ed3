"""Routes written out: every operator in one segment, and an edge for every value that another segment reads."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest

from planners.graphs import chain, cluster, draft, transformer
from shoal.core.plan import Edge
from shoal.planners import Draft, Estimator, Problem, Stage, routes_of


def test_segments_hold_their_operators_and_work() -> None:
    graph = chain([1.0, 2.0, 4.0], parameters=[3, 5, 7], saved=[10.0, 20.0, 40.0])
    made = Problem(
        graph=graph, cluster=cluster([1.0] * 2), batch=4, micro=1, recompute=True,
        efficiency={("layer01", "d01"): 0.5, ("layer02", "d01"): 0.5}, state_bytes_per_element=12.0,
    )  # fmt: skip
    (route,) = routes_of(made, draft(("d00", range(1)), ("d01", range(1, 3)), batch=4))
    assert route.name == "route-0" and route.share == 4
    first, second = route.segments
    assert (first.name, first.device, first.ops, first.layers) == ("stage-0", "d00", ("op0",), ("layer00",))
    assert second.ops == ("op1", "op2") and second.recompute
    assert second.work is not None and asdict(second.work) == {
        "forward_flops": 6.0,
        "backward_flops": 12.0,
        "weight_flops": 0.0,
        "touched_bytes": 0.0,
        "saved_bytes": 60.0,
        "state_bytes": 144.0,
        "efficiency": 0.5,
        "timed": None,
        "recomputed": 1.0,
    }


def test_what_crosses_is_an_edge_once_with_all_its_readers() -> None:
    graph = chain([1.0] * 4, out=[8.0, 4.0, 2.0, 1.0], skips=[(0, 2), (0, 3)], tied=(0, 3), tied_numel=100)
    made = Problem(graph=graph, cluster=cluster([1.0] * 3), batch=4, micro=1)
    stages = (Stage("d00", (0,)), Stage("d01", (1,)), Stage("d02", (2,)), Stage("d01", (3,)))
    (route,) = routes_of(made, Draft(routes=((4, stages),), micro=1))
    same = {"dtype": "float32", "gradient": True}
    assert route.edges == (
        Edge(value="table", source=0, targets=(3,), per_sample=0.0, fixed=100.0, per_step=True, **same),
        Edge(value="op0", source=0, targets=(1, 2, 3), per_sample=8.0, fixed=0.0, **same),
        Edge(value="op1", source=1, targets=(2,), per_sample=4.0, fixed=0.0, **same),
        Edge(value="op2", source=2, targets=(3,), per_sample=2.0, fixed=0.0, **same),
    )


@pytest.mark.parametrize("stages", [1, 2, 5])
def test_all_operators_but_the_batch_are_somewhere(stages: int) -> None:
    graph = transformer(4)
    made = Problem(graph=graph, cluster=cluster([1.0] * stages), batch=4, micro=1)
    bounds = [len(graph.layers) * k // stages for k in range(stages + 1)]
    plan = draft(*((f"d{k:02d}", range(bounds[k], bounds[k + 1])) for k in range(stages)), batch=4)
    (route,) = routes_of(made, plan)
    listed = [name for segment in route.segments for name in segment.ops]
    assert sorted(listed) == sorted(op.name for op in graph.ops if op.kind != "placeholder")
    assert all(edge.value != "tokens" for edge in route.edges)
    json.dumps(asdict(route))


def test_edges_say_the_bytes_that_the_estimate_counts() -> None:
    """One target per value and a device per stage: what each stage sends in a step, from the edges alone."""
    graph = transformer(3, width=8, vocab=16, positions=4)
    made = Problem(graph=graph, cluster=cluster([1e9] * 4), batch=6, micro=2)
    plan = draft(*((f"d{k:02d}", range(2 * k, 2 * k + 2)) for k in range(4)), batch=6, micro=2)
    (route,) = routes_of(made, plan)
    sent = [0.0] * 4
    for edge in route.edges:
        times = 1 if edge.per_step else 3
        for target in edge.targets:
            sent[edge.source] += 4 * times * edge.numel(2)
            sent[target] += 4 * times * edge.numel(2) * edge.gradient
    assert list(Estimator(made)(plan).sent_bytes.values()) == sent
