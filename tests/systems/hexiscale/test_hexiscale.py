"""HexiScale: unlike pipelines beside equal ones, and how much is estimated where there are many devices."""

from __future__ import annotations

from itertools import product

import pytest

from planners.graphs import cluster as islands
from planners.graphs import transformer, with_regions
from shoal import cluster
from shoal.cluster import Cluster
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem, check
from shoal.systems.hexiscale.hexiscale import Options, hexiscale
from shoal.systems.megatron.megatron import Options as Degrees
from shoal.systems.megatron.megatron import megatron
from soak import some

pytestmark = pytest.mark.system


def boxes(*cards: tuple[int, int, int], between: str = "10 Gbps", inside: str = "200 Gbps") -> Cluster:
    """Hosts with so many cards of so many TFLOP/s and GiB each."""
    ways = (("host", "0.01 ms", inside), ("island", "0.1 ms", between))
    text = "".join(f'[defaults.within_{of}]\nlatency = "{late}"\nbandwidth = "{wide}"\n' for of, late, wide in ways)
    text += "".join(f'[[host]]\nname = "box{n}"\n' for n in range(len(cards)))
    for n, (count, speed, memory) in enumerate(cards):
        text += f'[[device]]\nname = "card{n}"\nhost = "box{n}"\ncount = {count}\nkind = "cuda"\n'
        text += f'speed = "{speed} TFLOP/s"\nmemory = "{memory} GiB"\n'
    return cluster.parse(text)


def problem(where: Cluster, blocks: int = 6, batch: int = 16) -> Problem:
    graph = transformer(blocks, width=1024, vocab=8192, positions=512)
    return Problem(
        graph=with_regions(graph, dict.fromkeys(range(1, 2 * blocks + 1), 8)), cluster=where, batch=batch, micro=1
    )


def planned(made: Problem, pipelines: int | None = None) -> Draft:
    score = Estimator(made)
    draft = hexiscale(made, Options(pipelines=pipelines), score)
    check(made.graph, made.cluster, draft, batch=made.batch, memory=score(draft).memory)
    return draft


CLUSTERS = [
    [(3, 150, 80), (3, 80, 24), (2, 35, 24)],
    [(4, 10, 8), (1, 20, 8), (1, 5, 8)],
    [(2, 100, 3), (2, 30, 2)],
]


@pytest.mark.quick_cases("cards0-100 Gbps")
@pytest.mark.parametrize(("cards", "between"), some(list(product(CLUSTERS, ["100 Gbps", "1 Gbps", "100 Mbps"])), 3))
def test_never_slower_than_equal_degrees(cards: list[tuple[int, int, int]], between: str) -> None:
    made = problem(boxes(*cards, between=between))
    score = Estimator(made)
    assert score(planned(made)).step_s <= score(megatron(made, Degrees(), score)).step_s * (1 + 1e-9)


def test_pipelines_are_unlike_where_devices_are() -> None:
    """Copies on a box of four slow cards and on a fast one alone: the fast one takes more samples."""
    made = problem(boxes((4, 10, 2), (1, 80, 8), between="100 Gbps", inside="900 Gbps"))
    draft = planned(made, pipelines=2)
    shares = {tuple(sorted(name for s in stages for name in s.devices)): share for share, stages in draft.routes}
    assert shares[("card1",)] > shares[("card0-0", "card0-1", "card0-2", "card0-3")]


def test_a_far_island_is_left_out() -> None:
    where = islands([2e12] * 6 + [1e12] * 6, islands=[0] * 6 + [1] * 6, inside=1e11, between=1e5)
    assert {stage.device for _, stages in planned(problem(where)).routes for stage in stages} <= {*where.peers[:6]}


def test_more_pipelines_than_devices_are_refused() -> None:
    with pytest.raises(UserError, match="too few for this many pipelines"):
        planned(problem(boxes((2, 10, 8))), pipelines=3)


@pytest.mark.slow
def test_twice_the_devices_take_no_more_than_twice_the_estimates(monkeypatch: pytest.MonkeyPatch) -> None:
    """A part is planned first, and pipelines that are alike are estimated once."""
    counted: dict[int, int] = {}
    route = Estimator.route

    def count(self: Estimator, *what: object) -> object:
        counted[len(made.cluster.devices)] = counted.get(len(made.cluster.devices), 0) + 1
        return route(self, *what)  # type: ignore[arg-type]

    monkeypatch.setattr(Estimator, "route", count)
    for size in (12, 24):
        made = problem(boxes(*[(4, 100, 40), (4, 30, 24)] * size), blocks=2, batch=8 * size)
        planned(made)
    assert counted[8 * 24] <= 2 * counted[8 * 12]
