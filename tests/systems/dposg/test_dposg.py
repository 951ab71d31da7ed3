"""DPOSG against its recurrence and against optimistic Adam; games that spiral without it; contraction; cuts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from mixing.harness import Array, Problem, Setting, Spread, adamw, sgd, train
from mixing.test_gossip import assert_close, assert_same_bits
from mixing.test_local import LR
from shoal.errors import BadMessage, Diverged
from shoal.models.games import adversarial, frozen
from shoal.systems.dposg import dposg
from shoal.systems.dposg.dposg import DPOSG
from shoal.topology import Topology, graph, matrix
from shoal.topology.graph import Graph
from shoal.utils import registry

pytestmark = pytest.mark.system

TOPOLOGIES = [("ring", 5), ("complete", 3), ("one-peer-exponential", 4), ("random-matching", 6)]


def setting(topology: str | Topology, rounds: int, **more: Any) -> Setting:
    return Setting(mixing=DPOSG, options=dposg.Options(rounds=rounds), topology=topology, **more)


def weights(topology: str, n: int, k: int) -> Array:
    peers = [f"p{i:04d}" for i in range(n)]
    return np.array(matrix(registry.strategy("topology", topology)(), peers, dict.fromkeys(peers, 0), k))


def still(params: Any, decay: bool) -> torch.optim.Optimizer:
    return torch.optim.SGD(params, lr=0.0)


@pytest.mark.quick_cases("1-ring-5")
@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), TOPOLOGIES)
@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_it_follows_the_recurrence(topology: str, n: int, rounds: int) -> None:
    """Z(k) = X(k-1) W^r - lr G(Z(k-1)), X(k) = X(k-1) W^r - lr G(Z(k)), as the source writes it."""
    problem = Problem(n, seed=n)
    found = train(problem, setting(topology, rounds, steps=4)).xs
    mixed, last = problem.starts(), np.zeros_like(problem.starts())
    expected = []
    for k in range(4):
        Z = mixed - LR * last
        expected.append(Z)
        last = np.stack([problem.gradient(k, i, Z[i]) for i in range(n)])
        mixed = mixed - LR * last
        for r in range(k * rounds, (k + 1) * rounds):
            mixed = weights(topology, n, r) @ mixed
    expected.append(mixed - LR * last)
    assert_close(found, expected)


@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), TOPOLOGIES)
@pytest.mark.parametrize("rounds", [1, 3])
def test_without_steps_distances_shrink_by_the_product_of_the_rounds(topology: str, n: int, rounds: int) -> None:
    problem = Problem(n, seed=2)
    found = train(problem, setting(topology, rounds, steps=4, optimizer=still, buckets=1)).xs
    X = problem.starts()
    for k, x in enumerate(found[1:]):
        for r in range(k * rounds, (k + 1) * rounds):
            X = weights(topology, n, r) @ X
        np.testing.assert_allclose(x, X, rtol=0, atol=1e-12)


def test_a_constant_graph_contracts_by_its_second_eigenvalue_to_the_power_of_the_rounds() -> None:
    """Workers differ along its eigenvector, on a cycle of six, where it is 1/3 + 2/3 cos(2π/6)."""
    cycle = Graph(graph.Options(edges=tuple((k, (k + 1) % 6) for k in range(6))))
    ways = np.cos(np.arange(6) * np.pi / 3)
    for rounds in (1, 2, 4):
        xs = train(Spread(6, ways=ways.tolist()), setting(cycle, rounds, steps=3, optimizer=still, buckets=1)).xs
        apart = [x - x.mean(0) for x in xs]
        for t in range(1, 4):
            np.testing.assert_allclose(apart[t], (2 / 3) ** (rounds * t) * apart[0], rtol=0, atol=1e-12)


@pytest.mark.each_value_once
@pytest.mark.parametrize(("topology", "n"), TOPOLOGIES)
@pytest.mark.parametrize("rounds", [1, 2])
def test_the_mean_is_one_worker_with_the_mean_loss(topology: str, n: int, rounds: int) -> None:
    """Where gradients are affine and equally steep: z(k+1) = z(k) - 2 lr g(k) + lr g(k-1), whatever the graph."""

    class Parabolas(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return super().terms(t, 0)[0], super().terms(t, i)[1]

    problem = Parabolas(n, seed=n, ripple=0.0)
    found = train(problem, setting(topology, rounds, steps=6, buckets=1)).xs
    z, before = problem.starts().mean(0), np.zeros(14)
    for k, Z in enumerate(found):
        np.testing.assert_allclose(Z.mean(0), z, rtol=0, atol=1e-12)
        steepness = problem.terms(k, 0)[0]
        g = steepness * (z - np.mean([problem.terms(k, i)[1] for i in range(n)], axis=0))
        z, before = z - 2 * LR * g + LR * before, g


def test_alone_it_is_optimistic_adam() -> None:
    """Z(k+1) = Z(k) + 2 D(k) - D(k-1), D(k) what torch's own optimizer does at Z(k)."""
    problem = Problem(1, seed=5)
    for factory in (adamw, sgd):
        found = train(problem, setting("ring", 1, optimizer=factory, steps=8)).xs
        Z, last = problem.start(0).copy(), np.zeros(14)
        p = nn.Parameter(torch.tensor(Z))
        optimizer = factory([p], True)
        for k in range(8):
            np.testing.assert_allclose(found[k][0], Z, rtol=0, atol=1e-12)
            base = Z - last
            with torch.no_grad():
                p.copy_(torch.tensor(base))
            p.grad = torch.tensor(problem.gradient(k, 0, Z))
            optimizer.step()
            last = p.detach().numpy() - base
            Z = p.detach().numpy() + last


def test_equal_workers_on_a_complete_graph_are_one() -> None:
    """Two of them to the bit; a sum over more is rounded."""

    class Same(Problem):
        def terms(self, t: int, i: int) -> tuple[Array, Array]:
            return super().terms(t, 0)

    one = train(Same(1, equal_start=True), setting("complete", 1, optimizer=adamw, steps=3)).xs
    two, five = (train(Same(n, equal_start=True), setting("complete", 2, optimizer=adamw, steps=3)).xs for n in (2, 5))
    assert_same_bits(two, [np.repeat(x, 2, 0) for x in one])
    assert_close(five, [np.repeat(x, 5, 0) for x in one])


@pytest.mark.parametrize(("topology", "n"), [("random-matching", 5), ("ring", 3), ("complete", 3)])
def test_sixteen_bits_travel_in_more_whoever_was_alone_in_a_round(topology: str, n: int) -> None:
    run = train(Problem(n), setting(topology, 3, dtype=torch.bfloat16, steps=4, buckets=1))
    assert len(run.xs) == 5


def test_an_error_names_the_step_not_the_round() -> None:
    s = setting("complete", 3, refuse_nonfinite=False, steps=6)
    with pytest.raises((Diverged, BadMessage), match="at step 3"):
        train(Problem(2, broken={3: 1}), s)


def test_a_run_is_cut_to_the_bit() -> None:
    problem, s = Problem(4, seed=1), setting("random-matching", 2, optimizer=adamw, steps=7)
    first = train(problem, replace(s, steps=3))
    rest = train(problem, replace(s, first=3, steps=4, resume=first.saved))
    assert_same_bits([*first.xs[:-1], *rest.xs], train(problem, s).xs)


class Bilinear(nn.Module):
    """min over u, max over v of u v: the players chase each other around (0, 0)."""

    def __init__(self) -> None:
        super().__init__()
        self.u, self.v = nn.Linear(1, 1, bias=False).double(), nn.Linear(1, 1, bias=False).double()
        nn.init.constant_(self.u.weight, 1.0)
        nn.init.constant_(self.v.weight, 0.5)

    def forward(self, one: torch.Tensor) -> torch.Tensor:
        u, v = self.u(one), self.v(one)
        return (u * frozen(self.v, one) - frozen(self.u, one) * v).sum()


def test_optimism_ends_a_chase_that_plain_steps_only_widen() -> None:
    """With real buckets, on several workers with different starting points."""
    from core.state.building import specs_of
    from mixing.harness import owners_of, topology_of
    from shoal.core.state import Gate, Watch, make_blocks
    from shoal.core.world import Work, World
    from shoal.mixing import Context
    from shoal.mixing.gossip import Gossip
    from shoal.simulation.virtual.simulation import Simulation
    from worlds.clusters import flat

    def radius(kind: Any, options: Any) -> float:
        async def play(world: World) -> float:
            torch.manual_seed(0)
            model = Bilinear()
            with torch.no_grad():
                model.u.weight.add_(world.peers.index(world.me))
            blocks = make_blocks(model, specs_of(model), owners_of(4, 1), lambda p, _: torch.optim.SGD([p], lr=0.4))
            watch, gate = Watch(blocks), Gate(world, blocks)
            shape = topology_of(Setting(topology="ring"))
            mixing = kind(Context(world=world, blocks=blocks, gate=gate, topology=shape, options=options))
            one = torch.ones(1, 1, dtype=torch.float64)

            def compute() -> None:
                watch.begin()
                watch.arm(lambda block: block.seal(1.0))
                model(one).backward()
                watch.flush()

            for t in range(50):
                await mixing.begin(t)

                await world.run(compute, Work("backward"))
                for block in blocks:
                    await mixing.update(block, t)
                await mixing.end(t)
            await mixing.leave()
            return float(sum(p.detach().square().sum() for p in model.parameters()) ** 0.5)

        return max(Simulation(flat(4)).run(play).values())

    from shoal.mixing import gossip

    assert radius(DPOSG, dposg.Options(rounds=2)) < 0.05
    assert radius(Gossip, gossip.Options()) > 10.0


def test_each_player_sees_the_gradient_of_its_own_loss_alone() -> None:
    torch.manual_seed(0)

    class Gan(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.generator, self.critic = nn.Linear(3, 2).double(), nn.Sequential(nn.Linear(2, 1)).double()

    model = Gan()
    real, noise = torch.randn(5, 2, dtype=torch.float64), torch.randn(5, 3, dtype=torch.float64)
    total, count = adversarial(model, (real, noise))
    total.backward()
    assert count == 5
    softplus = nn.functional.softplus
    made = model.generator(noise)
    of_generator = torch.autograd.grad(softplus(-model.critic(made)).sum(), list(model.generator.parameters()))
    both = softplus(-model.critic(real)).sum() + softplus(model.critic(made.detach())).sum()
    of_critic = torch.autograd.grad(both, list(model.critic.parameters()))
    for p, g in zip(model.parameters(), (*of_generator, *of_critic), strict=True):
        assert p.grad is not None
        torch.testing.assert_close(p.grad, g, rtol=0, atol=1e-12)
