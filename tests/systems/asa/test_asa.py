"""ASA: a place for each layer, beside all choices that there are."""

from __future__ import annotations

from itertools import pairwise, product
from random import Random

import numpy as np
import pytest

from planners.graphs import chain, cluster, random_chain, random_cluster
from shoal.planners import Draft, Estimator, Problem, Stage
from shoal.planners.costs.exchange import holders
from shoal.systems.asa.asa import Table
from shoal.utils import registry
from soak import some

pytestmark = pytest.mark.system

MEMBERS = np.array([[1.0, 1.0, 1.0], [1.0, 1.0, 0.0], [1.0, 0.0, 0.0], [0.0, 0.0, 1.0]])


def planned(name: str, made: Problem) -> Draft:
    return registry.strategy("planners", name)(made, registry.options("planners", name), Estimator(made))


def table(seed: int) -> Table:
    random = np.random.default_rng(seed).random
    moving, crossing = random((4, 4)) * (1 - np.eye(4)), np.array([0.0, *random(5)])
    return Table(seconds=random((6, 4)), crossing=crossing, moving=moving, state=random(6), members=MEMBERS)


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", some(range(40), 6))
def test_the_cheapest_is_that_of_all_choices(seed: int) -> None:
    made = table(seed)

    def seconds(places) -> float:
        moves = sum(made.crossing[k + 1] * made.moving[pair] for k, pair in enumerate(pairwise(places)))
        return moves + sum(made.seconds[each] for each in enumerate(places))

    assert tuple(made.cheapest(np.full(3, np.inf))) == min(product(range(4), repeat=6), key=seconds)


@pytest.mark.parametrize("seed", range(6))
def test_no_device_gets_more_than_it_has_room_for(seed: int) -> None:
    made = table(seed)
    room = np.full(3, 0.8 * made.state.sum())
    assert (made.state @ MEMBERS[made.cheapest(room, 10.0)] <= room).all()
    assert made.cheapest(room / 4) == []


@pytest.mark.parametrize("name", ["asa", "tag"])
def test_work_is_copied_and_parameters_stay_in_one_place(name: str) -> None:
    """As in a convolutional network with a dense end."""
    graph = chain([1e9, 1e9, 1e7, 1e7], out=[1e7, 1e3, 1e3, 1], parameters=[10**3, 10**3, 10**8, 10**8])
    made = Problem(graph=graph, cluster=cluster([1e10] * 4, inside=1e7), batch=16, micro=2)
    held = holders(planned(name, made))
    assert [len(held[layer]) for layer in range(4)] == [4, 4, 1, 1]


def test_stages_are_replicated_if_devices_outnumber_the_layers() -> None:
    """A plain pipeline would leave half of the devices idle, and eight replicas would wait for their sums."""
    graph = chain([1e9] * 4, out=[1e3, 1e3, 1e3, 1], parameters=10**6)
    made = Problem(graph=graph, cluster=cluster([1e10] * 8, inside=4e6), batch=64, micro=1)
    held = holders(planned("asa", made))
    assert [len(held[layer]) for layer in range(4)] == [2, 2, 2, 2]


@pytest.mark.parametrize("name", ["asa", "tag", "zorse"])
def test_what_fits_only_in_parts_is_cut(name: str) -> None:
    where = cluster([1e10, 1e9, 1e9], memory=[40e6, 75e6, 40e6], inside=1e9)
    made = Problem(graph=chain([1e8] * 8, parameters=10**6), cluster=where, batch=8, micro=1)
    assert not Estimator(made)(planned(name, made)).overfull


@pytest.mark.parametrize("seed", some(range(40), 5))
def test_never_worse_than_copies_everywhere_or_one_device_alone(seed: int) -> None:
    random = Random(seed)
    made = Problem(graph=random_chain(random, 8), cluster=random_cluster(random, 4), batch=16, micro=2)
    score, whole = Estimator(made), [(Stage(name, tuple(range(8))),) for name in made.cluster.peers]
    uniform = [tuple((4, each) for each in whole), *(((16, each),) for each in whole)]
    assert score(planned("asa", made)).step_s <= min(score(Draft(routes=r, micro=2)).step_s for r in uniform) * 1.000001
