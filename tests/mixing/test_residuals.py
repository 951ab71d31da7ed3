"""When a worker fails during an exchange, error-feedback residuals are as if nothing had been sent."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch
from torch import Tensor, nn

from core.state.building import specs_of
from mixing.harness import number, owned_by
from shoal.core.state import Block, Gate, make_blocks
from shoal.core.world import Peer, World
from shoal.errors import PeerLost
from shoal.mixing import Context
from shoal.mixing._residuals import PENDING, Residuals, step_number
from shoal.simulation.virtual.faults import Crash
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.registry import load
from worlds.clusters import flat

pytestmark = pytest.mark.system

SIZE, STEPS, STEP_S, LATENCY_S, LR = 16, 12, 0.01, 0.002, 0.1
LOST = "p0002"
ROUNDS = {"outer_lr": 1.0, "outer_momentum": 0.0, "nesterov": False}
MIXINGS: dict[str, tuple[dict[str, Any], float]] = {
    "all-reduce": ({"codec": "int4/4"}, -LR),
    "local-sgd": ({"codec": "int4/4", "period": 2}, 1.0),
    "diloco": ({"codec": "int4/4", "period": 2, **ROUNDS}, -1.0),
    "sparse-loco": ({"codec": "top-signs/2/8", "period": 2, "decay": 1.0, "over": "workers", **ROUNDS}, -1.0),
}
"""Options, and the share of the residual by which the parameters will move."""


def slope(peer: Peer) -> Tensor:
    """A worker's gradient, everywhere and always."""
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(number(peer)))


async def trained(world: World, name: str) -> tuple[int, Block]:
    """The steps in which a worker failed, and the final state."""
    model, kind = nn.Linear(SIZE, 1, bias=False), load("mixing", name)
    nn.init.zeros_(model.weight)
    (block,) = make_blocks(
        model, specs_of(model), owned_by(world.members, 1), lambda flat, decay: torch.optim.SGD([flat], lr=LR)
    )
    t = broken = 0

    async def go_on(gate: Gate) -> None:
        nonlocal t
        options = kind.Options(**MIXINGS[name][0])
        mixing = kind.strategy(Context(world=world, blocks=[block], gate=gate, topology=None, options=options))
        while t < STEPS:
            await world.regroup(t)
            await mixing.begin(t)
            await world.sleep(STEP_S * (2 if world.me == LOST else 1))
            (model.weight * slope(world.me)).sum().backward()
            block.seal(1.0)
            await mixing.update(block, t)
            t += 1
        await mixing.settle()

    while t < STEPS:
        members, gate = await world.regroup(t), Gate(world, [block])
        block.owners = owned_by(members, 1)
        try:
            await world.attempt(go_on(gate))
        except PeerLost:
            block.drop()
            t, broken = t + (gate.decided is not None and gate.decided[0] == t), t
    return broken, block


@pytest.mark.quick_cases("all-reduce")
@pytest.mark.parametrize("name", MIXINGS)
def test_a_sum_that_came_to_nothing_changes_no_memory(name: str) -> None:
    """All progress of the two survivors is in the shared model or in a residual, exactly once."""
    options, unit = MIXINGS[name]
    ends = options.get("period", 1)
    crash = Crash(LOST, (ends + 0.5) * STEP_S)  # the others have sent it what they had, and wait
    simulation = Simulation(flat(3, latency=LATENCY_S), faults=[crash], open=True, peer_deadline=0.1)
    found = simulation.run(lambda world: trained(world, name), return_exceptions=True)
    left = [found[peer] for peer in ("p0000", "p0001")]
    assert [broken for broken, _ in left] == [ends - 1] * 2
    there, owed = (torch.stack([what(block) for _, block in left]).sum(0) for what in (lambda block: block.x, _owed))
    learnt = -LR * STEPS * (slope("p0000") + slope("p0001"))
    assert owed.abs().max() > 1e-3
    torch.testing.assert_close(there + unit * owed, learnt)


def _owed(block: Block) -> Tensor:
    """The residuals of the last exchange, including that of the sum."""
    state = block.mixing_state
    names = [key for key in state if key.startswith(("error.", "sparse-loco.memory"))]
    return sum((state.get(PENDING + name, state[name]) for name in names), torch.zeros(SIZE))


@pytest.mark.parametrize("elastic", [False, True])
def test_every_piece_of_an_exchange_keeps_its_residual(elastic: bool) -> None:
    block: Any = SimpleNamespace(key=("b",), g=torch.zeros(4), mixing_state={})
    residuals = Residuals(cast(World, SimpleNamespace(open=elastic)), step_number)
    residuals.begin(block, 0)
    residuals.keep(block, "error", torch.tensor([1.0, 2.0]), slice(0, 2))
    residuals.keep(block, "error", torch.tensor([3.0]), slice(3, 4))
    residuals.begin(block, 1)
    assert residuals.of(block, "error").tolist() == [1.0, 2.0, 0.0, 3.0]
