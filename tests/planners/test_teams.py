"""Several devices that compute a stage together: what it costs, by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from planners.graphs import FAST, chain, cluster, with_regions
from shoal.analysis.report.planning import plan_lines
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import group
from shoal.core.plan import Costs, Plan
from shoal.planners import Draft, Estimator, Problem, Stage, as_run, routes_of
from shoal.planners._write_out import prediction
from shoal.planners.costs.split import over

pytestmark = pytest.mark.system

LAYERS = tuple(range(4))


def divisible(units: int = 4) -> OpGraph:
    """Layers of 1, 4, 4 and 1 GFLOP forward, with 1 MB of parameters each, that hand on 1 MB a sample."""
    graph = chain([1e9, 4e9, 4e9, 1e9], out=2.5e5, parameters=250_000, saved=[1e6] * 4)
    return with_regions(graph, {1: units, 2: units})


def estimator(speeds: list[float], *, inside: float = FAST, latency: float = 0.0, units: int = 4) -> Estimator:
    where = cluster(speeds, inside=inside, latency=latency)
    return Estimator(Problem(graph=divisible(units), cluster=where, batch=1, micro=1))


@pytest.mark.quick
def test_a_pass_waits_for_the_slowest_share_and_its_ways() -> None:
    made = estimator([1e9, 3e9], inside=1e6, latency=0.5)
    part = made.part(Stage("d00", LAYERS, ("d01",)))
    # The rest at d00: 2 s. Of 8 GFLOP it has one unit of four, 2 s; d01 has three, 2 s. Each region is two ways.
    ways = 2 * (2 * 0.5 + 2 * 1.0)
    assert part.forward_s == pytest.approx(2 + 2 + ways)
    assert part.backward_s == pytest.approx(2 * 2 + 2 * 2 + ways)


def test_equal_members_halve_what_can_be_divided() -> None:
    made = estimator([1e9, 1e9])
    alone, together = made.part(Stage("d00", LAYERS)), made.part(Stage("d00", LAYERS, ("d01",)))
    assert (alone.forward_s, together.forward_s) == pytest.approx((10, 6))
    assert [member.forward_s for member in together.members] == pytest.approx([6, 4])


def test_the_holder_gets_less_of_layers_that_are_not_all_shared_out() -> None:
    """Of two blocks of 5 s, 4 s can be divided: both are busy for 5 s if the holder does 3 s of 8."""
    graph = chain([1e9, 4e9, 1e9, 4e9], backward=[0.0] * 4)
    layers = tuple(group([graph.by_name[f"op{k}"], graph.by_name[f"op{k + 1}"]], f"block{k}") for k in (0, 2))
    graph = replace(with_regions(graph, {1: 8, 3: 8}), layers=layers)
    graph = replace(graph, regions=tuple(replace(region, layer=k) for k, region in enumerate(graph.regions)))
    made = Estimator(Problem(graph=graph, cluster=cluster([1e9, 1e9]), batch=1, micro=1))
    assert made.teams.sizes(("d00", "d01"), 8) == (3, 5)
    assert [member.forward_s for member in made.part(Stage("d00", (0, 1), ("d01",))).members] == [5.0, 5.0]


def test_who_gets_no_unit_has_nothing_to_do() -> None:
    made = estimator([1e9, 1e6], units=2, latency=1.0)
    alone, together = made.part(Stage("d00", LAYERS)), made.part(Stage("d00", LAYERS, ("d01",)))
    assert together.forward_s == alone.forward_s
    assert together.members[1].forward_s == 0.0 and together.inside == ((), ())


def test_members_hold_their_shares() -> None:
    made = estimator([1e9, 3e9])
    alone = made.part(Stage("d00", LAYERS)).kept
    own, other = (member.kept for member in made.part(Stage("d00", LAYERS, ("d01",))).members)
    assert (own.state, other.state) == pytest.approx((alone.state * (1 / 2 + 1 / 8), alone.state * 3 / 8))
    assert own.saved + other.saved > alone.saved  # both have what they hand each other


def test_unlike_teams_agree_piece_by_piece() -> None:
    made = estimator([1e9] * 7, units=4)
    teams = ("d00", "d01"), ("d02", "d03", "d04", "d05"), ("d06",)
    assert made.teams.sizes(teams[0], 4) == (2, 2)
    found = dict(made.teams.owners(teams, (1,)))
    pieces = {("d00", "d02", "d06"), ("d00", "d03", "d06"), ("d01", "d04", "d06"), ("d01", "d05", "d06")}
    assert {holders for holders, nbytes in found.items() if nbytes} == pieces
    assert sum(found.values()) == pytest.approx(1e6)


def test_a_draft_with_teams_is_scored() -> None:
    made = estimator([1e9] * 6, inside=1e9)
    routes = (2, (Stage("d00", (0, 1), ("d01",)), Stage("d02", (2, 3)))), (1, (Stage("d03", LAYERS, ("d04", "d05")),))
    score = made(Draft(routes=routes, micro=1))
    assert set(score.compute_s) == set(score.memory) == {f"d0{k}" for k in range(6)}
    assert all(score.sent_bytes[f"d0{k}"] > 0 for k in range(6))


def test_the_picture_has_a_line_for_each_member() -> None:
    made = estimator([1e9, 1e9, 2e9])
    draft = Draft(routes=((2, (Stage("d00", (0, 1), ("d01",)), Stage("d02", (2, 3)))),), micro=1)
    written, score = as_run(made, draft)
    assert [(stage.device, stage.team) for stage in written.routes[0][1]] == [
        *((device, 0) for device in ("d00", "d00", "d01", "d00")),
        ("d02", None),
    ]
    assert written.splits == (("region1", (2, 2)),)
    routes = routes_of(over(made.problem, written.splits), written)
    assert routes[0].link_bytes(1) == {("d00", "d02"): 1e6, ("d02", "d00"): 1e6}  # parts are not compressed
    costs = Costs(forward_flops=0.0, backward_flops=0.0)
    plan = Plan(
        routes=routes, blocks=(), sync=(), island={}, costs=costs, model_digest="", schedule="1f1b", micro=1,
        prediction=prediction(score, "estimate"),
    )  # fmt: skip
    lines = plan_lines(plan, made.problem.cluster)
    told = [line.split()[:5] for line in lines[2:5]]
    assert told[:2] == [["d00", "60%", "of", "layer00,", "layer01"], ["d01", "40%", "of", "layer00,", "layer01"]]
    assert told[2][:3] == ["d02", "layer02,", "layer03"]
    assert [line.split()[:2] for line in lines[6:9]] == [["d00", "0"], ["d01", "0"], ["d02", "1"]]
