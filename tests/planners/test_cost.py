"""The cost of a pass is one: planners' estimate and search, worker and picture agree on it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from planners.graphs import chain, cluster
from shoal import compress
from shoal.analysis.report.planning import plan_lines
from shoal.cluster import Cluster
from shoal.core.pass_times import computation_s, work_of
from shoal.core.plan import Costs, Edge, Plan, Route, Segment, Work
from shoal.planners import Draft, Estimator, Problem, Stage, routes_of
from shoal.planners.costs.partition import StageCosts

BOUND = {"computing": (1e9, 1e18), "memory": (1e18, 1e9)}
"""What a device is short of → its FLOP/s and bytes/s."""


def machines(flops: float = 1e9, bandwidth: float = 1e9) -> Cluster:
    """Two devices on a link of 1 GB/s."""
    made = cluster([flops] * 2, inside=1e9)
    devices = tuple(replace(device, memory_bandwidth_bytes_per_s=bandwidth) for device in made.devices)
    return replace(made, devices=devices)


@pytest.mark.parametrize("bound", BOUND)
@pytest.mark.parametrize(
    ("efficiency", "recompute", "forward", "backward"), [(1.0, False, 1, 2), (0.5, False, 2, 4), (0.5, True, 2, 6)]
)
def test_all_say_the_same_seconds(
    bound: str, efficiency: float, recompute: bool, forward: float, backward: float
) -> None:
    """A layer of 1 GFLOP that touches 1 GB, and twice as much on the way back."""
    graph = chain([1e9, 1e9])
    graph = replace(graph, layers=tuple(replace(layer, touched_bytes=1e9) for layer in graph.layers))
    where = machines(*BOUND[bound])
    measured = {(layer.name, device): efficiency for layer in graph.layers for device in where.peers}
    problem = Problem(graph=graph, cluster=where, batch=1, micro=1, recompute=recompute, efficiency=measured)
    draft = Draft(routes=((1, (Stage("d00", (0,)), Stage("d01", (1,)))),), micro=1)

    estimator = Estimator(problem)
    part = estimator.part(Stage("d00", (0,)))
    assert (part.forward_s, part.backward_s) == pytest.approx((forward, backward))
    assert StageCosts(estimator.chain).seconds("d00")[0, 1] == pytest.approx(forward + backward)
    (segment, _), device = routes_of(problem, draft)[0].segments, where.device("d00")
    assert device.seconds(*segment.work.cost("F", 1, segment.recompute)) == pytest.approx(forward)
    assert device.seconds(*segment.work.cost("B", 1, segment.recompute)) == pytest.approx(backward)


@pytest.mark.parametrize(
    ("pass_time_s", "nf4_weights", "recompute", "pass_s"),
    [(0.0, 0, False, 24), (48.0, 0, False, 48), (48.0, 0, True, 64), (0.0, 10**9, False, 24 + 21.2)],
)
def test_stages_share_the_fixed_costs_of_a_pass(
    pass_time_s: float, nf4_weights: int, recompute: bool, pass_s: float
) -> None:
    """Two micro-batches of two samples, on stages with a quarter and three quarters of the FLOPs."""
    where = machines()
    where = replace(where, devices=tuple(replace(device, pass_time_s=pass_time_s) for device in where.devices))
    graph = chain([1e9, 3e9])
    problem = Problem(graph=graph, cluster=where, batch=4, micro=2, recompute=recompute, nf4_weights=nf4_weights)
    draft = Draft(routes=((4, (Stage("d00", (0,)), Stage("d01", (1,)))),), micro=2)
    expected = {"d00": pass_s / 4, "d01": 3 * pass_s / 4}
    assert Estimator(problem)(draft).compute_s == pytest.approx({name: 2 * each for name, each in expected.items()})

    (route,) = routes_of(problem, draft)
    costs = Costs(forward_flops=4e9, backward_flops=8e9, nf4_weights=nf4_weights)
    plan = Plan(routes=(route,), blocks=(), sync=(), island={}, costs=costs, model_digest="")
    for segment in route.segments:
        simulated = [computation_s(where.device(segment.device), work_of(plan, segment, kind, 2)) for kind in "FB"]
        assert sum(simulated) == pytest.approx(expected[segment.device])


def picture(work: Work, codec: str = "none", *, recompute: bool = False, **value: Any) -> list[str]:
    """A step of four samples through two stages of 1 second each, as `shoal plan` draws it."""
    edge = {"per_sample": 1.25e8, "dtype": "float32"} | value
    route = Route(
        name="route-0",
        segments=tuple(Segment(name=d, device=d, ops=(d,), work=work, recompute=recompute) for d in ("d00", "d01")),
        share=4,
        edges=(Edge(value="v", source=0, targets=(1,), fixed=0.0, gradient=True, **edge),),
    )
    plan = Plan(
        routes=(route,),
        blocks=(),
        sync=(),
        island={},
        costs=Costs(forward_flops=2e9, backward_flops=4e9),
        model_digest="",
        schedule="gpipe",
        micro=1,
        codecs={} if codec == "none" else {"d00>d01": codec, "d01>d00": codec},
    )
    return [line for line in plan_lines(plan, machines()) if ">" in line and not line.startswith("lossy")]


def test_the_picture_is_of_what_the_worker_does() -> None:
    whole = Work(forward_flops=1e9, backward_flops=2e9)
    assert len(picture(whole)) == 2
    slow = replace(whole, forward_flops=5e8, backward_flops=1e9, efficiency=0.5)
    assert picture(slow) == picture(whole)
    again = replace(whole, backward_flops=3e9)
    assert picture(whole, recompute=True) == picture(again) != picture(whole)


def test_transfers_are_drawn_as_long_as_their_bytes_take() -> None:
    work = Work(forward_flops=1e9, backward_flops=2e9)
    dense = picture(work)
    assert picture(work, dtype="bfloat16", per_sample=2.5e8) == dense
    assert picture(work, dtype="bfloat16") == picture(work, per_sample=6.25e7) != dense
    coded = compress.parse("int8").nbytes(125_000_000, 4)
    assert picture(work, "int8") == picture(work, per_sample=coded / 4) != dense
