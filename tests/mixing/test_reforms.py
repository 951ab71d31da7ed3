"""Which algorithms survive a worker's failure in mid-step, and how much of its work the others then have."""

from __future__ import annotations

from typing import Any, cast

import pytest

from shoal.core.plan import BlockSpec, ParamSlice
from shoal.core.state import Block, Gate
from shoal.core.world import Owners
from shoal.mixing import Context, Setting, traits_of, unfit
from shoal.simulation.virtual.simulation import Simulation
from shoal.topology import make
from shoal.utils import registry
from worlds.clusters import flat

pytestmark = pytest.mark.system

ABLE = {"all-reduce", "diloco", "gossip"}


@pytest.mark.quick
def test_others_are_refused_with_the_name_of_one_that_can() -> None:
    able = set[str]()
    for name in registry.names("mixing"):
        reasons = list(unfit(name, traits_of(name, None), Setting(open=True)))
        if not reasons:
            able.add(name)
        for reason in reasons:
            assert reason.key == "mixing.name"
            assert reason.mend.removeprefix('write "').removesuffix('"') in ABLE
    assert able >= ABLE


@pytest.mark.parametrize(
    ("mixing", "merged"),
    [
        ({"name": "all-reduce"}, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
        ({"name": "gossip"}, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
        ({"name": "gossip", "order": "adapt-then-combine"}, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
        ({"name": "gossip", "order": "combine-then-adapt"}, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
        ({"name": "choco"}, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
        ({"name": "oldsgd", "period": 3}, [0, 0, 0, 0, 0, 0, 3, 3, 3, 6]),
        ({"name": "local-sgd", "period": 4}, [0, 0, 0, 0, 4, 4, 4, 4, 8, 8]),
        ({"name": "diloco", "period": 4}, [0, 0, 0, 0, 4, 4, 4, 4, 8, 8]),
        ({"name": "diloco", "period": 4, "overlap": 2}, [0, 0, 0, 0, 0, 0, 4, 4, 4, 4]),
        ({"name": "diloco", "period": 4, "fragments": 2}, [0, 0, 0, 0, 0, 0, 4, 4, 4, 4]),
    ],
)
def test_so_much_of_a_lost_worker_is_in_the_others(mixing: dict[str, Any], merged: list[int]) -> None:
    assert merged_steps(mixing, "complete") == merged


@pytest.mark.parametrize(
    ("mixing", "merged"),
    [
        ({"name": "gossip"}, [0, 0, 0, 1, 2, 3, 4, 5, 6, 7]),
        ({"name": "gossip", "order": "adapt-then-combine"}, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
        ({"name": "choco"}, [0, 0, 0, 1, 2, 3, 4, 5, 6, 7]),
        ({"name": "deep-squeeze"}, [0, 0, 1, 2, 3, 4, 5, 6, 7, 8]),
        ({"name": "oldsgd", "period": 3}, [0, 0, 0, 0, 0, 0, 0, 0, 0, 3]),
        ({"name": "local-sgd", "period": 4}, [0, 0, 0, 0, 0, 0, 0, 0, 4, 4]),
        ({"name": "diloco", "period": 4}, [0, 0, 0, 0, 0, 0, 0, 0, 4, 4]),
    ],
)
def test_the_work_of_a_worker_two_hops_away_arrives_an_exchange_later(
    mixing: dict[str, Any], merged: list[int]
) -> None:
    assert merged_steps(mixing, "ring") == merged


def merged_steps(mixing: dict[str, Any], topology: str) -> list[int]:
    """After each of ten steps, those of the third of four workers that the first has."""

    async def program(world: Any) -> list[int]:
        slices = (ParamSlice(name="weight", shape=(4,), dtype="float32"),)
        specs = [BlockSpec(name=name, slices=slices, decay=False, ready=1.0) for name in ("a", "b")]
        blocks = [Block.shape_only(spec, Owners(0, world.peers)) for spec in specs]
        context = Context(
            world=world,
            blocks=blocks,
            gate=cast(Gate, None),
            topology=make(topology),
            options=registry.options("mixing", mixing) or registry.NoOptions(),
        )
        found = registry.strategy("mixing", mixing["name"])(context)
        return [found.merged(done, "p0002") for done in range(10)]

    return Simulation(flat(4), numeric=False).run(program)["p0000"]
