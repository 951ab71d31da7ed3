"""Hop in virtual time: gaps and queues stay within the published bounds, and steps begin when the rules allow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np
import pytest

from mixing.harness import FLOPS, Array, model_specs, owners_of
from shoal.core.state import Block, Gate
from shoal.core.world import Message, Payload, Tag, Work, World
from shoal.mixing import Context
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.hop import hop
from shoal.systems.hop.hop import TOKEN, UPDATE, Hop
from soak import some
from systems.hop.hop_reference import Rules, begins, bounds, distances
from systems.hop.test_hop import RULES, circulant, options, topology
from worlds.clusters import flat

pytestmark = pytest.mark.system

# ---------------------------------------------------------------------------------------------------------- gaps


class Counted:
    """A worker's world that counts its tokens: those that it gives, when it gives them, and those that it takes."""

    def __init__(self, world: World, given: Counter[tuple[str, str]]) -> None:
        self._world, self.given, self.taken = world, given, Counter[str]()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    def send(self, to: str, tag: Tag, body: Payload) -> Any:
        self.given[self._world.me, to] += tag.kind == TOKEN
        return self._world.send(to, tag, body)

    async def recv(self, tag: Tag, *, source: str) -> Message:
        message = await self._world.recv(tag, source=source)
        self.taken[source] += tag.kind == TOKEN
        return message


@dataclass
class Watched:
    """What was seen of a run in timing mode. `gap`: [i, j], the largest of step of i - step of j."""

    gap: Array
    begun: list[list[float]]
    left_out: int = 0
    queued: int = 0
    problems: list[str] = field(default_factory=list)


def watch(rules: Rules, W: Array, steps: int, simulation: Simulation, *, checked: bool = True) -> Watched:
    """Run `steps` timing-only steps, recording every worker's position at the start of each step."""
    n = len(W)
    owners, shape = owners_of(n, 1), topology(W)
    specs = model_specs(1)
    chosen = options(rules) if checked else hop.Options.model_construct(**asdict(rules))
    at, seen = np.zeros(n), Watched(np.zeros((n, n)), [[] for _ in range(n)])
    begun, given = dict[str, int](), Counter[tuple[str, str]]()

    async def work(world: World) -> None:
        me = world.peers.index(world.me)
        gives = [world.peers[j] for j in range(n) if j != me and W[j, me] > 0]
        counted = Counted(world, given)
        blocks = [Block.shape_only(spec, owners) for spec in specs]
        gate = Gate(world, blocks, refuse_nonfinite=False)
        mixing = Hop(Context(world=counted, blocks=blocks, gate=gate, topology=shape, options=chosen))  # type: ignore[arg-type]
        for t in range(steps):
            todo = await mixing.begin(t)
            at[me] = begun[world.me] = t
            if rules.max_gap is not None:
                seen.problems += wrong_tokens(counted, gives, begun, rules.max_gap)
            seen.begun[me].append(world.now())
            seen.gap[me] = np.maximum(seen.gap[me], at[me] - at)
            seen.left_out += todo is None
            if todo is not None:
                await world.run(lambda: None, Work("backward", flops=FLOPS))
                if rules.max_gap is not None:
                    seen.problems += crowded(world, mixing, t, rules)
                for block in blocks:
                    await mixing.update(block, t)
            await mixing.end(t)
        await mixing.leave()
        await world.sleep(1e6)
        left = dict.fromkeys(world.peers, 0)
        for token in world.inbox(TOKEN):
            left[token.source] += 1
        want = 0 if rules.max_gap is None else min(rules.max_gap, steps)
        if [left[peer] for peer in gives] != [want] * len(gives):
            seen.problems.append(f"worker {me} has {left} tokens left")

    simulation.run(work)
    assert not seen.problems
    return seen


def wrong_tokens(world: Counted, gives: Sequence[str], begun: Mapping[str, int], max_gap: int) -> Iterator[str]:
    """Just after a step begins, each out-neighbour's tokens, including those in flight, must number max_gap plus its
    lead. The first max_gap of a run are never sent."""
    mine = begun[world.me]
    for peer in gives:
        size = max(0, max_gap - mine - 1) + world.given[peer, world.me] - world.taken[peer]
        if size != max_gap + begun.get(peer, -1) - mine:
            yield f"{world.me} at step {mine} has {size} tokens of {peer} at step {begun.get(peer, -1)}"


def crowded(world: World, mixing: Hop, t: int, rules: Rules) -> Iterator[str]:
    """Before step t, queue and inbox together hold at most 1 + max_gap usable updates per in-neighbour, and no others
    if none can arrive too late."""
    assert rules.max_gap is not None
    late = rules.backup or rules.staleness
    waiting = Counter(m.source for m in (*mixing.queue, *world.inbox(UPDATE)) if m.tag.step >= t or not late)
    for peer, held in waiting.items():
        if held > 1 + rules.max_gap:
            yield f"{world.me} holds {held} updates of {peer} at step {t}"


@pytest.mark.quick
def test_a_queue_holds_what_can_be_of_use() -> None:
    from shoal.systems.hop.hop import UpdateQueue

    def message(source: str, step: int) -> Message:
        return Message(source, Tag(UPDATE, step), Payload((), 0))

    exact = UpdateQueue("ab", backup=1, staleness=0)
    for step in (0, 2, 1):
        exact.put(message("a", step))
    assert exact.ready(0) and exact.ready(2) and not exact.ready(3) and list(exact.usable(1)) == ["a"]
    exact.forget(2)
    exact.put(message("b", 1))
    exact.put(message("c", 2))
    assert len([*exact]) == 1 and not exact.usable(1)
    stale = UpdateQueue("ab", backup=0, staleness=2)
    for source, step in (("a", 3), ("a", 1), ("b", 0)):
        stale.put(message(source, step))
    assert stale.ready(2) and not stale.ready(3)
    assert {peer: m.tag.step for peer, m in stale.usable(2).items()} == {"a": 3, "b": 0}
    stale.forget(3)
    assert len([*stale]) == 1


def test_bounds_of_the_published_examples() -> None:
    """On a directed ring of six, the bound between two workers is their graph distance."""
    W = circulant(6, 1)
    assert distances(W)[0].tolist() == [0, 1, 2, 3, 4, 5]
    assert bounds(W, Rules())[:, 0].tolist() == [0, 1, 2, 3, 4, 5]
    assert bounds(W, Rules(max_gap=2))[:, 0].tolist() == [0, 1, 2, 3, 4, 2]


GRAPHS = {
    "directed ring of 6": circulant(6, 1),
    "ring of 8 with chords": circulant(8, 1, 7, 4),
    "directed 7": circulant(7, 1, 3),
}
NEVER = 1e4
"""A straggler with this factor has not done its first step when all others stand still."""


@pytest.mark.each_value_once
@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize(
    "rules", [Rules(), Rules(max_gap=1), Rules(max_gap=2), Rules(staleness=2), Rules(max_gap=4, staleness=1)], ids=str
)
def test_gaps_reach_their_bounds_for_every_pair(graph: str, rules: Rules) -> None:
    """When one stands still all others come as far as the theorem lets them, and no further."""
    W = GRAPHS[graph]
    for slow in range(len(W)):
        steps = int(bounds(W, rules)[:, slow].max()) + 2  # enough to exceed the bound
        jitter = Jitter(straggler=f"p{slow:04d}", slowdown=NEVER)
        seen = watch(rules, W, steps, Simulation(flat(len(W)), numeric=False, jitter=jitter, wait_deadline=1e9))
        assert seen.gap[:, slow].tolist() == bounds(W, rules)[:, slow].tolist()


def test_backup_workers_without_tokens_leave_others_behind_for_ever() -> None:
    """That is why it is refused. With tokens the gap is at most theirs."""
    W = GRAPHS["ring of 8 with chords"]
    jitter = Jitter(straggler="p0003", slowdown=NEVER)
    for steps in (10, 25):
        simulation = Simulation(flat(8), numeric=False, jitter=jitter, wait_deadline=1e9)
        seen = watch(Rules(backup=1), W, steps, simulation, checked=False)
        assert seen.gap[:, 3].max() == steps - 1
        simulation = Simulation(flat(8), numeric=False, jitter=jitter, wait_deadline=1e9)
        rules = Rules(max_gap=3, backup=1)
        gap = watch(rules, W, steps, simulation).gap[:, 3]
        assert (gap <= bounds(W, rules)[:, 3]).all() and gap[[2, 4, 7]].tolist() == [3, 3, 3]


def adversary(seed: int) -> None:
    """A random graph under random rules on a random network with random computations; all must end within bounds."""
    rng = np.random.default_rng([7, seed])
    n = int(rng.integers(3, 9))
    offsets = [1, *rng.choice(np.arange(2, n), size=int(rng.integers(0, n - 2)), replace=False).tolist()]
    if rng.random() < 0.5:
        offsets = sorted({o for offset in offsets for o in (offset, n - offset)})
    W = circulant(n, *offsets, seed=seed)
    backup = int(rng.integers(0, min(3, len(offsets))))
    staleness = int(rng.choice([0, 0, 1, 3]))
    tokens = backup > 0 or rng.random() < 0.5
    max_gap = int(rng.integers(1, 6)) if tokens else None
    skip = int(rng.integers(0, 8)) if tokens and (backup or staleness) else 0
    rules = Rules(max_gap=max_gap, backup=backup, staleness=staleness, skip=skip)
    jitter = Jitter(
        kind="exponential",
        spread=float(rng.uniform(0.1, 1.0)),
        straggler=f"p{int(rng.integers(n)):04d}",
        slowdown=float(rng.choice([1.0, 4.0, 30.0])),
        seed=seed,
    )
    faults = [Delay(float(rng.choice([0.0, 0.02, 0.3])), seed)]
    network = flat(n, latency=float(rng.choice([0.0, 0.01])), bandwidth=float(rng.choice([1e4, 1e6])))
    seen = watch(rules, W, 12, Simulation(network, numeric=False, jitter=jitter, faults=faults, network_seed=seed))
    assert (seen.gap <= bounds(W, rules)).all(), (seed, rules)


def test_gaps_stay_within_their_bounds_under_dozens_of_schedules() -> None:
    for seed in some(range(60), 12):
        adversary(seed)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_gaps_stay_within_their_bounds_under_thousands_of_schedules(part: int) -> None:
    for seed in range(500 * part, 500 * part + 500):
        adversary(seed)


# --------------------------------------------------------------------------------------------------------- times

INSTANT: dict[str, Any] = {"latency": 0.0, "bandwidth": 1e18, "memory_bandwidth": 1e18}
STEP = FLOPS / 1e9


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", [name for name, rules in RULES.items() if not rules.skip])
@pytest.mark.parametrize("graph", GRAPHS)
def test_steps_begin_when_the_rules_let_them(name: str, graph: str) -> None:
    """Start times equal the max-plus reference exactly, for computations of any length."""
    W, rules = GRAPHS[graph], RULES[name]
    if rules.backup and graph == "directed ring of 6":
        return  # no in-neighbour to spare
    for seed in some(range(3), 1):
        speed = np.random.default_rng(seed).uniform(0.2, 3.0, len(W))
        network = flat(len(W), speed=dict(enumerate(speed)), **INSTANT)
        seen = watch(rules, W, 20, Simulation(network, numeric=False))
        want = begins(W, rules, (STEP / speed).tolist(), 20)
        np.testing.assert_allclose(np.transpose(seen.begun), want, rtol=0, atol=1e-9)


def test_a_slow_worker_does_or_does_not_slow_the_others() -> None:
    """One of eight takes four times as long. The others' seconds per step over the last 20 of 50 steps."""
    W, network = GRAPHS["ring of 8 with chords"], flat(8, speed={2: 0.25}, **INSTANT)

    def pace(rules: Rules) -> float:
        seen = watch(rules, W, 50, Simulation(network, numeric=False))
        return max(begun[49] - begun[29] for i, begun in enumerate(seen.begun) if i != 2) / 20 / STEP

    for waiting in (Rules(), Rules(staleness=3), Rules(max_gap=5, backup=1)):
        assert pace(waiting) == pytest.approx(4.0)  # buffering only postpones the wait
    assert pace(Rules(max_gap=5, backup=1, skip=10)) == pytest.approx(1.0)
    assert pace(Rules(max_gap=5, staleness=4, skip=10)) == pytest.approx(1.0)
    assert 1.0 < pace(Rules(max_gap=5, backup=1, skip=2)) < 4.0


def test_a_worker_that_is_slow_once_slows_nobody_who_has_a_backup() -> None:
    """Its neighbours go on without it for as long as there are tokens."""
    W = GRAPHS["ring of 8 with chords"]

    def finished(rules: Rules) -> float:
        jitter = Jitter(kind="exponential", spread=0.6, seed=3)
        seen = watch(rules, W, 40, Simulation(flat(8, **INSTANT), numeric=False, jitter=jitter))
        return max(begun[-1] for begun in seen.begun)

    plain, backed, skipping = (finished(rules) for rules in (Rules(), Rules(8, backup=1), Rules(8, backup=1, skip=4)))
    assert skipping < backed < plain
