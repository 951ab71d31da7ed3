"""In timing mode mixings move the same bytes in the same time as with real tensors, without any tensor."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Any

import pytest
from torch import nn

from core.state.building import specs_of
from mixing.harness import CLUSTER, FLOPS, Problem, Setting, adamw, model_specs, owners_of, topology_of, train
from shoal.core.state import Block, Gate
from shoal.core.world import Work, World
from shoal.mixing import Context, Mixing, Traits, traits_of
from shoal.mixing.all_reduce import AllReduce
from shoal.mixing.gossip import Gossip
from shoal.mixing.none import Alone
from shoal.simulation.virtual.simulation import Simulation
from shoal.systems.dposg.dposg import DPOSG
from shoal.systems.hierarchical.hierarchical import Hierarchical, Options
from shoal.utils.registry import entries, load
from worlds.clusters import flat

pytestmark = pytest.mark.system

N = 4


def time_only(setting: Setting, n: int = N, steps: int = 6, model: nn.Module | None = None) -> Simulation:
    specs = model_specs(setting.buckets) if model is None else specs_of(model)
    owners, topology = owners_of(n, setting.island_size), topology_of(setting)

    async def work(world: World) -> None:
        blocks: dict[Hashable, Block] = {(spec.name,): Block.shape_only(spec, owners) for spec in specs}
        gate = Gate(world, list(blocks.values()), clip=setting.clip)
        mixing = setting.mixing(
            Context(world=world, blocks=list(blocks.values()), gate=gate, topology=topology, options=setting.options)
        )
        marks: dict[Hashable, float] = {key: block.spec.ready for key, block in blocks.items()}
        for t in range(steps):
            if await mixing.begin(t) is not None:
                reached = world.reach(lambda mark: None, Work("backward", flops=FLOPS, marks=marks))
                updates = [world.spawn(mixing.update(blocks[key], t), "update") async for key in reached]
                for update in updates:
                    await update
            await mixing.end(t)
        await mixing.leave()

    simulation = Simulation(flat(n, **setting.cluster), numeric=False)
    simulation.run(work)
    return simulation


def spans(simulation: Simulation) -> list[tuple[Any, ...]]:
    return sorted(
        (span.peer, span.lane, span.name, round(span.start, 9), round(span.stop, 9), span.args.get("bytes"))
        for trace in simulation.traces.values()
        for span in trace.spans
    )


def of_islands(name: str, **options: object) -> Callable[[Context], Mixing]:
    chosen = Options.model_validate({"between": {"name": name, **options}})
    return lambda context: Hierarchical(replace(context, options=chosen))


@pytest.mark.quick_cases("None-Alone-None")
@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("mixing", "topology"),
    [
        (Alone, None),
        (AllReduce, None),
        (Gossip, "ring"),
        (Gossip, "complete"),
        (Gossip, "one-peer-exponential"),
        (Gossip, "alternating-exponential-ring"),
        (Hierarchical, "ring"),
        (of_islands("diloco", period=2, overlap=1), None),
        (of_islands("oldsgd", period=2), "complete"),
        (DPOSG, "ring"),
    ],
)
@pytest.mark.parametrize("clip", [None, 1.0])
def test_timing_mode_has_the_same_spans_as_numeric_mode(
    mixing: Callable[[Context], Mixing], topology: str | None, clip: float | None
) -> None:
    setting = Setting(mixing=mixing, topology=topology, island_size=2, clip=clip, cluster=CLUSTER, steps=4)
    real = train(Problem(N, equal_start=True), setting).simulation
    assert spans(time_only(setting, steps=setting.steps)) == spans(real)


COMPRESSED = [
    ("choco", {"codec": "top-k/0.25", "gamma": 0.2}, "ring"),
    ("choco", {"codec": "sign"}, "complete"),
    ("dcd", {"codec": "int8/4"}, "one-peer-exponential"),
    ("ecd", {"codec": "fp16"}, "ring"),
    ("deep-squeeze", {"codec": "int8/4"}, "ring"),
    ("gossip", {"codec": "int8/4"}, "complete"),
    ("all-reduce", {"codec": "sign"}, None),
    ("all-reduce", {"codec": "fp16", "feedback": False}, None),
    ("one-bit-adam", {"freeze": 2}, None),
    ("power-sgd", {"rank": 1}, None),
    ("pipe-sgd", {"codec": "int4"}, None),
    ("delayed-gradient-averaging", {}, None),
    ("choco", {"codec": "low-rank/1"}, "ring"),
    ("zero-one-adam", {"freeze": 2, "double_every": 1}, None),
]


@pytest.mark.parametrize(("name", "options", "topology"), COMPRESSED)
def test_compressed_mixings_have_the_same_spans_in_timing_mode(
    name: str, options: dict[str, Any], topology: str | None
) -> None:
    module = load("mixing", name)
    setting = Setting(mixing=module.strategy, options=module.Options(**options), topology=topology, island_size=2)
    setting = replace(setting, optimizer=adamw, steps=6 if name == "zero-one-adam" else 3)
    n = 3 if topology is None else N
    real = train(Problem(n, equal_start=True), setting).simulation
    assert spans(time_only(setting, n, setting.steps)) == spans(real)


def test_bucket_size_changes_messages_not_bytes() -> None:
    setting = Setting(topology="ring")

    def sent(buckets: int) -> list[int]:
        simulation = time_only(replace(setting, buckets=buckets))
        return [span.args["bytes"] for span in simulation.traces["p0000"].spans if span.lane == "send"]

    parts, whole = sent(2), sent(1)
    assert len(parts) == 2 * len(whole) and sum(parts) == sum(whole)


def test_gossip_is_one_event_per_exchange() -> None:
    """A thousand workers in timing mode are cheap: moments of the virtual clock grow with the number of exchanges."""
    moments = {n: time_only(Setting(topology="ring", buckets=1), n=n).moments for n in (8, 16)}
    assert moments[16] <= 2.2 * moments[8]


def test_every_mixing_says_what_it_is() -> None:
    """``shoal list`` shows name and first line; traits are readable before construction."""
    found = {entry.name: entry.summary for entry in entries("mixing")}
    assert set(found) >= {"all-reduce", "gossip", "none"}
    for name, summary in found.items():
        assert summary.endswith((".", ")."))
        assert isinstance(traits_of(name, None), Traits)
    assert load("mixing", "all-reduce").strategy.traits.replicas_equal
    assert load("mixing", "gossip").strategy.traits.topology
