"""Gossip is the recurrence ``X(t+1) = W(t) X(t) - lr D(t)``, D at the unmixed X(t), whatever the network does."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import reference
from mixing.harness import Array, Problem, Setting, Spread, adamw, lied_to, owners_of, topology_of, train
from mixing.test_timing import time_only
from shoal.core.state import Block
from shoal.core.world import Payload, Tag, Work, dense
from shoal.errors import BadMessage, Diverged, UserError
from shoal.mixing import Context
from shoal.mixing.gossip import Gossip, Options
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.systems.fmmd.fmmd import design
from shoal.topology import make, matrix, separate
from shoal.utils.registry import NoOptions
from soak import some

pytestmark = pytest.mark.system

TOPOLOGIES = ["ring", "complete", "one-peer-exponential", "alternating-exponential-ring"]


@dataclass(frozen=True)
class Custom:
    """Given matrices, one per step, repeated: any weights, any direction."""

    matrices: tuple[tuple[tuple[float, ...], ...], ...]
    fixed: bool = False
    directed: bool = True

    def period(self, peers: Sequence[str], island: Mapping[str, int]) -> int:
        return len(self.matrices)

    def takes(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> Mapping[str, float]:
        row = self.matrices[t % len(self.matrices)][peers.index(me)]
        return {peer: weight for peer, weight in zip(peers, row, strict=True) if weight}

    def gives(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> Sequence[str]:
        return [peer for peer in peers if peer != me and me in self.takes(peers, island, t, peer)]

    def group(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> None:
        return None


def doubly_stochastic(n: int, seed: int) -> tuple[tuple[float, ...], ...]:
    """A random mixture of permutations: non-uniform, asymmetric, different in every row."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet(np.ones(4))
    w = sum(share * np.eye(n)[rng.permutation(n)] for share in shares[1:]) + shares[0] * np.eye(n)
    return tuple(map(tuple, np.asarray(w).tolist()))


def expected(
    problem: Problem, setting: Setting, optimizers: Callable[[], reference.Optimizer], lr: float
) -> list[Array]:
    owners, topology = owners_of(problem.n, setting.island_size), topology_of(setting)
    assert topology is not None
    return reference.gossip(
        problem.starts(),
        lambda t: matrix(topology, owners.peers, owners.island, t),
        problem.gradient,
        [optimizers() for _ in range(problem.n)],
        lr=lambda t: lr,
        steps=setting.steps,
        first=setting.first,
    )


def assert_close(got: Sequence[Array], want: Sequence[Array], tolerance: float = 1e-12) -> None:
    assert len(got) == len(want)
    for a, b in zip(got, want, strict=True):
        np.testing.assert_allclose(a, b, rtol=0, atol=tolerance)


def assert_same_bits(got: Sequence[Array], want: Sequence[Array]) -> None:
    assert all(np.array_equal(a, b) for a, b in zip(got, want, strict=True))


@pytest.mark.quick_cases("ring-1")
@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 2, 3, 4, 5, 6, 8])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_gossip_is_the_recurrence(topology: str, n: int) -> None:
    """With as many steps as the longest period of any topology."""
    for seed in some(range(2), 1):
        problem, setting = Problem(n, seed), Setting(topology=topology, steps=7, island_size=2)
        assert_close(train(problem, setting).xs, expected(problem, setting, reference.SGD, 0.1))


@pytest.mark.parametrize("topology", ["ring", "alternating-exponential-ring"])
def test_the_local_optimizer_steps_from_the_mixed_parameters(topology: str) -> None:
    problem, setting = Problem(4), Setting(topology=topology, steps=4, optimizer=adamw)
    want = expected(problem, setting, lambda: reference.AdamW(weight_decay=0.1), 0.05)
    assert_close(train(problem, setting).xs, want)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_the_mean_of_workers_follows_the_mean_of_gradients(topology: str) -> None:
    """mean(x)(t+1) = mean(x)(t) - lr mean(d)(t)."""
    problem = Problem(6, seed=2)
    xs = train(problem, Setting(topology=topology, island_size=3, buckets=1)).xs
    for t, (now, then) in enumerate(pairwise(xs)):
        gradients = np.stack([problem.gradient(t, i, x) for i, x in enumerate(now)])
        np.testing.assert_allclose(then.mean(0), now.mean(0) - 0.1 * gradients.mean(0), rtol=0, atol=1e-14)


@pytest.mark.parametrize("n", [2, 3, 5])
def test_weights_of_ones_own_hold_from_the_very_first_step(n: int) -> None:
    """The first exchange uses both the neighbours and the weights of W(0)."""
    matrices = tuple(doubly_stochastic(n, seed) for seed in range(3))
    problem, setting = Problem(n), Setting(topology=Custom(matrices), steps=5)
    xs = train(problem, setting).xs
    assert_close(xs, expected(problem, setting, reference.SGD, 0.1))
    first = np.array(matrices[0]) @ xs[0] - 0.1 * np.stack([problem.gradient(0, i, x) for i, x in enumerate(xs[0])])
    np.testing.assert_allclose(xs[1], first, rtol=0, atol=1e-14)


def test_a_run_that_begins_later_uses_that_steps_weights() -> None:
    problem, setting = Problem(4), Setting(topology="ring", first=3, steps=3)
    assert_close(train(problem, setting).xs, expected(problem, setting, reference.SGD, 0.1))


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_lone_worker_is_the_plain_optimizer_to_the_bit(topology: str) -> None:
    """A group of one neither divides by zero nor waits."""
    problem = Problem(1)
    alone = train(problem, Setting(topology=topology, optimizer=adamw))
    from shoal.mixing.none import Alone

    plain = train(problem, Setting(mixing=Alone, topology=None, optimizer=adamw))
    assert_same_bits(alone.xs, plain.xs)
    assert alone.simulation.now == plain.simulation.now


@cache
def calm(topology: str) -> tuple[Problem, Setting, list[Array]]:
    """An undisturbed run with clipping, which uses the norm over all buckets."""
    problem, setting = Problem(4, seed=3), Setting(topology=topology, optimizer=adamw, clip=0.5, island_size=2, steps=4)
    return problem, setting, train(problem, setting).xs


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_gossip_does_not_depend_on_bucket_size(topology: str) -> None:
    problem, setting, parts = calm(topology)
    assert_close(train(problem, replace(setting, buckets=1)).xs, parts, 1e-13)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_neither_jitter_nor_order_nor_point_of_execution_changes_a_bit(topology: str) -> None:
    problem, setting, want = calm(topology)
    jitter = Jitter(kind="exponential", spread=0.9, straggler="p0002", slowdown=3.0)
    for seed in some(range(2), 1):
        storms: list[dict[str, Any]] = [
            {"fuzz": True, "network_seed": seed, "jitter": jitter},
            {"faults": [Delay(0.5, seed)], "network_seed": seed},
            {"expand_collectives": True, "fuzz": True, "network_seed": seed, "faults": [Delay(0.1, seed)]},
        ]
        for storm in storms:
            assert_same_bits(train(problem, replace(setting, simulation=storm)).xs, want)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_settling_changes_no_bit_afterwards(topology: str) -> None:
    problem, setting, want = calm(topology)
    assert_same_bits(train(problem, replace(setting, settle_each_step=True)).xs, want)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_resumed_run_has_the_same_bits(topology: str) -> None:
    """The exchange in flight is restarted from the saved parameters.

    With another bucket size a ring's chunks begin elsewhere, so additions run in another order there.
    """
    problem, setting, whole = calm(topology)
    first = train(problem, replace(setting, steps=1))
    rest = replace(setting, first=1, steps=3, resume=first.saved)
    assert_same_bits([*first.xs[:-1], *train(problem, rest).xs], whole)
    assert_close([*first.xs[:-1], *train(problem, replace(rest, buckets=1)).xs], whole, 1e-13)


def test_communication_hides_behind_computation() -> None:
    """A step takes max(compute, transfer): 30 ms of computation, a pair exchange below it or twice as long."""
    steps = 100
    for transfer in (0.015, 0.060):
        cluster = {"latency": 0.0, "bandwidth": 3 * 64 / transfer}  # b + c + a fill three cache lines
        simulation = time_only(Setting(cluster=cluster), 2, steps)
        assert simulation.now / steps == pytest.approx(max(0.030, transfer), rel=0.05)


def test_gossip_needs_a_topology() -> None:
    context = Context(world=None, blocks=(), gate=None, topology=None, options=NoOptions())  # type: ignore[arg-type]
    with pytest.raises(UserError, match="needs a topology"):
        Gossip(context)


def test_sixteen_bit_parameters_that_agree_stay_put() -> None:
    """The sum is in float32 and rounded once, so averaging equal values changes nothing."""

    def still(params: Sequence[torch.nn.Parameter], decay: bool) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.0)

    problem = Problem(6, equal_start=True)
    for topology in TOPOLOGIES:
        xs = train(problem, Setting(topology=topology, dtype=torch.bfloat16, optimizer=still, steps=4, buckets=1)).xs
        assert np.array_equal(xs[-1], xs[0])


# ---------------------------------------------------------------------------------------------------- bad peers


def with_nan(x: Tensor) -> tuple[Tensor, ...]:
    x = x.clone()
    x[1] = torch.nan
    return (x,)


@pytest.mark.parametrize(
    ("spoil", "what"),
    [
        (with_nan, "not finite"),
        (lambda x: (x[:-1].clone(),), r"expected \(8,\) torch.float64"),
        (lambda x: (x.float(),), r"got \(8,\) torch.float32"),
        (lambda x: (x.clone(), x.clone()), "2 tensors, expected 1"),
    ],
)
def test_a_bad_message_names_the_peer_and_the_step(spoil: Callable[[Tensor], tuple[Tensor, ...]], what: str) -> None:

    def at_step_2(tag: Tag, body: Payload) -> Payload:
        return dense(*spoil(body.tensors[0])) if tag.step == 2 else body

    with pytest.raises(BadMessage, match=f"peer 'p0001' at step 2: mix.*{what}"):
        train(Problem(4), Setting(mixing=lied_to(Gossip, "p0001", at_step_2), topology="ring"))


@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_a_worker_whose_parameters_are_not_finite_names_itself(topology: str) -> None:
    """Before it spreads, if no gate has skipped the gradient."""
    problem = Problem(4, broken={3: 2})
    with pytest.raises(Diverged, match="peer 'p0002' at step 4") as caught:
        train(problem, Setting(topology=topology, refuse_nonfinite=False, buckets=3))
    assert "p0002" in str(caught.value)


def test_a_worker_whose_gradient_is_not_finite_only_mixes() -> None:
    """The others continue; the step is logged with the peer's name."""
    problem, setting = Problem(4, broken={3: 2}), Setting(topology="ring")
    run = train(problem, setting)
    clean = replace(problem, broken={})

    def gradient(t: int, i: int, x: Array) -> Array:
        return np.zeros_like(x) if problem.broken.get(t) == i else clean.gradient(t, i, x)

    owners, topology = owners_of(4, 1), topology_of(setting)
    assert topology is not None
    want = reference.awc(
        problem.starts(), lambda t: matrix(topology, owners.peers, owners.island, t), gradient, lr=0.1, steps=6
    )
    assert_close(run.xs, want)
    events = {
        peer: [event.fields for event in trace.events if event.kind == "nonfinite"]
        for peer, trace in run.simulation.traces.items()
    }
    assert events == {"p0000": [], "p0001": [], "p0002": [{"step": 3, "mine": True}], "p0003": []}


def test_steps_cannot_be_skipped() -> None:
    """The topology's phase is the step number, so it cannot drift."""

    class Skipper(Gossip):
        async def begin(self, t: int) -> int:
            return await super().begin(t + (t == 2))

    with pytest.raises(ValueError, match="step 3 begins, but the mixes in flight are of step 2"):
        train(Problem(2), Setting(mixing=Skipper))


# ------------------------------------------------------------------------------------------------ planted races


class Eager(Gossip):
    """Launches the next mix before the update, so that the update writes what is being sent."""

    async def update(self, block: Block, t: int) -> None:
        scale = await self.gate.scale(block, t)
        mix = self._flight.pop(block.key)
        self._launch(block, t + 1)
        await self.step(block, scale=scale, base=None if mix is None else await mix)


class Careless(Gossip):
    """Does not await its sends before it says that the mix is done."""

    async def mix(self, block: Block, t: int, row: Any, source: Tensor | None = None) -> Tensor:
        tag = Tag("mix", t, block.key)
        for to in row.gives:
            self.world.spawn(self.world.send(to, tag, dense(block.x)), "send")
        messages = {peer: await self.world.recv(tag, source=peer) for peer in row.takes if peer != self.world.me}
        combine = partial(self._combine, block, row.takes, messages, t, block.x)
        return await self.world.run(combine, Work("mix", lane="update"))


@pytest.mark.parametrize("mixing", [Eager, Careless])
def test_planted_races_are_found(mixing: type[Gossip]) -> None:
    """The borrow check catches them whenever one of the two directions is slower."""
    from shoal.errors import Race

    def lopsided(src: int, dst: int) -> tuple[float, float]:
        return 0.001, 1e4 if src < dst else 1e3

    for n in (2, 4):
        with pytest.raises(Race, match="while it was being sent"):
            train(Problem(n), Setting(mixing=mixing, cluster={"link": lopsided}))


@pytest.mark.each_value_once
@pytest.mark.parametrize("codec", ["none", "int8"])
@pytest.mark.parametrize("order", ["adapt-while-combine", "adapt-then-combine"])
def test_what_is_handed_on_by_others_is_the_same_to_the_bit(order: str, codec: str) -> None:
    """Two sites of three, almost fully connected; messages between sites are relayed inside the receiving one."""
    edges = [[i, j] for i in range(6) for j in range(i) if (i, j) != (4, 1)]
    handed = [[i, 3 * (i < 3), 3 * (i < 3) + k] for i in range(6) for k in (1, 2)]
    settings = [
        Setting(
            topology=make({"name": "graph", "edges": edges, "relays": relays}),
            steps=3,
            options=Options.model_validate({"order": order, "codec": codec}),
        )
        for relays in ([], handed)
    ]
    straight, relayed = (train(Problem(n=6), setting) for setting in settings)
    for a, b in zip(straight.xs, relayed.xs, strict=True):
        assert np.array_equal(a, b)


def test_what_is_not_finite_is_put_down_to_its_owner_whoever_hands_it_on() -> None:
    topology = make({"name": "graph", "edges": [[0, 1], [1, 2], [0, 2], [2, 3]], "relays": [[0, 1, 2]]})
    start = Problem(n=4)

    class Broken(Problem):
        def start(self, i: int) -> Array:
            return super().start(i) * (np.nan if i == 0 else 1.0)

    with pytest.raises((Diverged, BadMessage), match="p0000"):
        train(Broken(n=start.n), Setting(topology=topology))


def test_on_a_designed_graph_distances_shrink_by_exactly_its_rho() -> None:
    """Workers differ along the eigenvector of W - J's extreme eigenvalue, and take no steps."""
    n = 7
    peers, designed = owners_of(n, 1).peers, make({"name": "fmmd", "links": n + 2})
    values, vectors = np.linalg.eigh(matrix(designed, peers, {}, 0) - 1 / n)
    problem = Spread(n, ways=vectors[:, np.abs(values).argmax()].tolist())
    still = Setting(topology=designed, steps=3, optimizer=lambda params, decay: torch.optim.SGD(params, lr=0.0))
    apart = [np.linalg.norm(x - x.mean(0)) for x in train(problem, still).xs]
    rho = design(peers, separate(peers), links=n + 2).rho
    assert 0.1 < rho < 0.9 and apart[0] > 1
    np.testing.assert_allclose(apart, apart[0] * rho ** np.arange(4), rtol=1e-12)
