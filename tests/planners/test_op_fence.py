"""OP-Fence: islands, fences and memory on made clusters; against brute force; against the baselines."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import combinations, pairwise, permutations
from math import inf
from pathlib import Path
from random import Random
from statistics import geometric_mean
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from planners.graphs import chain, cluster, random_chain, random_cluster, transformer
from shoal.cluster import Cluster, Rule
from shoal.errors import UserError
from shoal.planners import Draft, Estimator, Problem, Stage, check
from shoal.planners.costs.estimate import RouteScore
from shoal.planners.equal_compute import equal_compute
from shoal.planners.even import even
from shoal.planners.op_fence import Options, op_fence
from shoal.planners.search.fences import Fences
from shoal.utils.registry import NoOptions
from soak import some

pytestmark = pytest.mark.system


def options(**chosen: Any) -> Options:
    return Options.model_validate(chosen)


def planned(made: Problem, **chosen: Any) -> Draft:
    score = Estimator(made)
    draft = op_fence(made, options(**chosen), score)
    check(made.graph, made.cluster, draft, batch=made.batch, memory=score(draft).memory)
    return draft


def seconds(made: Problem, draft: Draft) -> float:
    return Estimator(made)(draft).step_s


def scattered(random: Random, islands: list[int], **other: Any) -> tuple[Cluster, dict[str, int]]:
    """Islands whose devices' names say nothing about them."""
    number = [k for k, size in enumerate(islands) for _ in range(size)]
    random.shuffle(number)
    where = cluster([1e9] * len(number), islands=number, **other)
    return where, dict(zip(where.peers, number, strict=True))


@pytest.mark.quick_cases("islands0-0")
@pytest.mark.parametrize("seed", some(range(4), 1))
@pytest.mark.parametrize("islands", [[3, 3], [2, 2, 2], [4, 1, 2]])
def test_a_pipeline_crosses_each_slow_link_once(islands: list[int], seed: int) -> None:
    """All devices are needed for their memory; islands must not be visited twice."""
    where, island = scattered(Random(seed), islands, memory=19e6, inside=1e8, between=1e6, latency_between=0.01)
    graph = chain([1e7] * 2 * sum(islands), out=1e4, parameters=500_000)
    draft = planned(Problem(graph=graph, cluster=where, batch=16, micro=1), replicas=1)
    ((_, stages),) = draft.routes
    visited = [island[stage.device] for stage in stages]
    assert len(stages) == sum(islands)
    assert sum(a != b for a, b in pairwise(visited)) == len(islands) - 1


def test_islands_in_the_order_of_their_links() -> None:
    """Three islands along a line: between the outer ones the link is a hundred times as slow."""
    rules = {}
    for a, b in permutations(range(6), 2):
        near = {0: 1e8, 1: 1e6, 2: 1e4}[abs(a // 2 - b // 2)]
        rules[a, b] = Rule(latency_s=0.0, bandwidth_bytes_per_s=near)
    where = cluster([1e9] * 6, islands=[0, 0, 1, 1, 2, 2], memory=19e6, rules=rules)
    graph = chain([1e7] * 12, out=1e4, parameters=500_000)
    ((_, stages),) = planned(Problem(graph=graph, cluster=where, batch=16, micro=1), replicas=1).routes
    visited = [int(stage.device[1:]) // 2 for stage in stages]
    assert visited in ([0, 0, 1, 1, 2, 2], [2, 2, 1, 1, 0, 0])


def test_the_fence_is_where_few_bytes_cross() -> None:
    out = [1e5] * 10
    out[5] = 10.0
    where = cluster([1e9] * 4, islands=[0, 0, 1, 1], inside=1e9, between=1e5, memory=28e6)
    graph = chain([1e7] * 10, out=out, parameters=500_000)
    ((_, stages),) = planned(Problem(graph=graph, cluster=where, batch=8, micro=1), replicas=1).routes
    crossing = [b.layers[0] for a, b in pairwise(stages) if (a.device < "d02") != (b.device < "d02")]
    assert crossing == [6]


def test_a_device_that_only_slows_down_is_left_out() -> None:
    where = cluster([1e9, 1e9, 1e3])
    draft = planned(Problem(graph=chain([1e6] * 6), cluster=where, batch=8, micro=1))
    assert {stage.device for _, stages in draft.routes for stage in stages} == {"d00", "d01"}


def test_devices_that_hold_the_whole_model_share_the_samples_by_speed() -> None:
    """Few parameters and big values: whole models side by side beat any pipeline."""
    where = cluster([1e9, 2e9, 1e9], inside=1e6)
    made = Problem(graph=chain([1e8] * 6, out=1e6, parameters=10), cluster=where, batch=32, micro=1)
    draft = planned(made)
    assert sorted((stages[0].device, share) for share, stages in draft.routes) == [("d00", 8), ("d01", 16), ("d02", 8)]


def test_smaller_micro_batches_only_if_it_may() -> None:
    made = Problem(
        graph=chain([1e8] * 8, parameters=500_000), cluster=cluster([1e9] * 4, memory=19e6), batch=16, micro=8
    )
    assert planned(made, replicas=1).micro == 8
    free = planned(replace(made, micro_free=True), replicas=1)
    assert free.micro == 1
    assert seconds(made, free) < seconds(made, planned(made, replicas=1))


def test_interleaved_stages_are_placed_in_turns_where_links_are_fast() -> None:
    """Four equal devices, 16 layers of 1 s: filling and draining costs (4 - 1) × 3 × 4 / v seconds, beside 8 × 12."""
    for bandwidth in (1e12, 1e5, 1e4, 3e3):
        made = Problem(
            graph=chain([1e9] * 16, out=1e4, parameters=500_000),
            cluster=cluster([1e9] * 4, memory=60e6, inside=bandwidth),
            batch=8,
            micro=1,
        )
        virtual = replace(made, schedule="interleaved")
        draft = planned(virtual, replicas=1)
        ((_, stages),) = draft.routes
        order = [stage.device for stage in stages]
        turns = len(order) // len(set(order))
        assert order == order[: len(set(order))] * turns
        assert seconds(virtual, draft) <= seconds(made, planned(made, replicas=1)) * (1 + 1e-9)
        if bandwidth == 1e12:
            assert turns > 1 and seconds(virtual, draft) == pytest.approx(8 * 12 + 3 * 12 / turns, rel=0.06)


def test_a_model_that_fits_nowhere_is_refused() -> None:
    made = Problem(graph=chain([1.0] * 4, parameters=1000), cluster=cluster([1.0] * 3, memory=20e3), batch=4, micro=1)
    with pytest.raises(UserError, match="would hold"):
        planned(made)


def test_a_model_that_hardly_fits_is_squeezed_in() -> None:
    """Layers of 1 to 5 units of memory, and devices with room for exactly the 25 there are: few orders fit."""
    units = [5, 1, 4, 4, 2, 3, 5, 1]  # 5+1 | 4 | 4+2+3 | 5 | 1
    room, largest = [9, 4, 1, 6, 5], [4, 4, 1, 5, 5]  # of the layers there
    graph = chain([1e6] * 8, out=1.0, parameters=[1000 * size for size in units])
    memory = [16_000.0 * size + 4_000.0 * most + 100.0 for size, most in zip(room, largest, strict=True)]
    where = cluster([1e9] * 5, memory=memory)
    ((_, stages),) = planned(Problem(graph=graph, cluster=where, batch=4, micro=1)).routes
    held = [sum(units[layer] for layer in stage.layers) for stage in stages]
    assert held == [room[int(stage.device[1:])] for stage in stages]


def test_more_routes_than_devices_are_refused() -> None:
    made = Problem(graph=chain([1.0] * 4), cluster=cluster([1.0] * 3), batch=4, micro=1)
    with pytest.raises(UserError, match="too few for this many pipelines") as caught:
        planned(made, replicas=4)
    assert caught.value.hint == "write 3 or less"


def test_one_device_and_one_layer() -> None:
    made = Problem(graph=chain([1.0]), cluster=cluster([1.0]), batch=1, micro=4)
    assert planned(made) == Draft(routes=((1, (Stage("d00", (0,)),)),), micro=1)


def instance(seed: int, *, largest: int, layers: int) -> Problem:
    """A random problem of at most so many devices and layers; many devices are too small for the whole model."""
    random = Random(seed)
    count = random.randint(2, largest)
    graph, where = random_chain(random, random.randint(max(count, 4), layers)), random_cluster(random, count)
    need = sum(16 * layer.trainable_numel + 4 * layer.saved_bytes for layer in graph.layers)
    sized = [replace(device, memory_bytes=need * random.uniform(0.3, 1.2)) for device in where.devices]
    return Problem(
        graph=graph,
        cluster=replace(where, devices=tuple(sized)),
        batch=random.choice([4, 8, 16]),
        micro=random.choice([1, 2, 4]),
        schedule=random.choice(["1f1b", "gpipe"]),
    )


def all_pipelines(made: Problem) -> Iterator[Draft]:
    """Every contiguous cut, for every order of every set of devices."""
    names, count = made.cluster.peers, len(made.graph.layers)
    for depth in range(1, len(names) + 1):
        for cuts in combinations(range(1, count), depth - 1):
            spans = [tuple(range(i, j)) for i, j in pairwise((0, *cuts, count))]
            for order in permutations(names, depth):
                stages = tuple(Stage(name, layers) for name, layers in zip(order, spans, strict=True))
                yield Draft(routes=((made.batch, stages),), micro=min(made.micro, made.batch))


def ratio_to_brute_force(made: Problem) -> float:
    """Its step over the best one's; 1 if neither finds any that fits, infinite if only it finds none."""
    score = Estimator(made)
    scores = (score(draft) for draft in all_pipelines(made))
    best = min((found.step_s for found in scores if not found.overfull), default=inf)
    try:
        return score(op_fence(made, options(replicas=1), score)).step_s / best
    except UserError:
        return 1.0 if best == inf else inf


def test_nearly_as_good_as_brute_force() -> None:
    ratios = [ratio_to_brute_force(instance(seed, largest=4, layers=6)) for seed in some(range(40), 10)]
    assert sum(ratio <= 1.1 for ratio in ratios) >= 0.95 * len(ratios)
    assert min(ratios) >= 1.0 - 1e-9


def sharing(seed: int) -> Problem:
    """The same, with the first two devices on one host whose memory is less than both say they have."""
    made, random = instance(seed, largest=4, layers=6), Random(seed)
    first, second, *others = made.cluster.devices
    host = made.cluster.hosts[first.host]
    room = (first.memory_bytes + second.memory_bytes) * random.uniform(0.4, 0.9)
    where = replace(
        made.cluster,
        devices=(first, replace(second, host=host.name), *others),
        hosts={**made.cluster.hosts, host.name: replace(host, memory_bytes=room)},
    )
    return replace(made, cluster=where)


def test_nearly_as_good_as_brute_force_where_devices_share_memory() -> None:
    """Whatever fits is found: a ratio is infinite where the search finds nothing and there is something."""
    ratios = [ratio_to_brute_force(sharing(seed)) for seed in some(range(40), 10)]
    assert sum(ratio <= 1.1 for ratio in ratios) >= 0.95 * len(ratios) and max(ratios) < inf


@pytest.mark.slow
def test_nearly_as_good_as_brute_force_on_larger_ones() -> None:
    """Up to 10 layers and 4 devices, 5 for every fourth, 6 for every twentieth: those have up to 217,000 pipelines."""
    most = [6 if seed % 20 == 0 else 5 if seed % 4 == 0 else 4 for seed in range(200)]
    ratios = [ratio_to_brute_force(instance(seed, largest=largest, layers=10)) for seed, largest in enumerate(most)]
    assert sum(ratio <= 1.1 for ratio in ratios) >= 190


def planted(seed: int, count: int) -> Problem:
    """Devices that all have just the memory that one pipeline through them needs."""
    random = Random(seed)
    layers = count + random.randint(1, 12)
    made = Problem(
        graph=random_chain(random, layers),
        cluster=random_cluster(random, count, islands=3),
        batch=16,
        micro=random.choice([1, 2, 4]),
        schedule=random.choice(["1f1b", "gpipe", "zero-bubble"]),
    )
    order = random.sample(made.cluster.peers, count)
    cuts = [0, *sorted(random.sample(range(1, layers), count - 1)), layers]
    stages = tuple(Stage(name, tuple(range(a, z))) for name, (a, z) in zip(order, pairwise(cuts), strict=True))
    held = Estimator(made)(Draft(routes=((16, stages),), micro=made.micro)).memory
    small = tuple(replace(device, memory_bytes=held[device.name] * (1 + 1e-9)) for device in made.cluster.devices)
    return replace(made, cluster=replace(made.cluster, devices=small))


def is_squeezed_in(made: Problem) -> bool:
    score = Estimator(made)
    try:
        return not score(op_fence(made, options(), score)).overfull
    except UserError:
        return False


@pytest.mark.parametrize("seed", some(range(10), 2))
def test_whatever_fits_is_found(seed: int) -> None:
    assert is_squeezed_in(planted(seed, 6 + seed % 5))


@pytest.mark.slow
def test_what_fits_is_mostly_found_among_many_devices() -> None:
    """19 of 20 with 14 to 24 devices when this was written."""
    assert sum(is_squeezed_in(planted(seed, 14 + seed % 11)) for seed in range(20)) >= 17


@given(st.integers(0, 10**6), st.booleans(), st.sampled_from(["1f1b", "gpipe", "zero-bubble"]))
@settings(max_examples=60, deadline=None)
def test_the_search_counts_memory_as_the_score_does(seed: int, recompute: bool, schedule: str) -> None:
    random = Random(seed)
    count = random.randint(1, 5)
    graph = random.choice([random_chain(random, 8), transformer(3)])
    layers = len(graph.layers)
    made = Problem(
        graph=graph, cluster=random_cluster(random, count), batch=8, micro=2, schedule=schedule, recompute=recompute
    )
    cuts = [0, *sorted(random.sample(range(1, layers), count - 1)), layers]
    stages = tuple(Stage(f"d{k:02d}", tuple(range(a, z))) for k, (a, z) in enumerate(pairwise(cuts)))
    score = Estimator(made)
    held = score(Draft(routes=((8, stages),), micro=2)).memory
    found = [Fences(score, 0.1).held(k, count, 8, 2)[a, z] for k, (a, z) in enumerate(pairwise(cuts))]
    assert found == pytest.approx([held[stage.device] for stage in stages])


def against_baselines(seed: int) -> list[float]:
    """Steps of even and of equal-compute over that of OP-Fence. It needs about two thirds of the devices for
    their memory; the baselines may fill all as they like."""
    random = Random(seed)
    count = random.randint(4, 6)
    where, graph = random_cluster(random, count, islands=3), transformer(2, width=256, positions=128)
    need = sum(16 * layer.trainable_numel + 2 * 8 * layer.saved_bytes for layer in graph.layers)
    made = Problem(graph=graph, cluster=where, batch=32, micro=2)
    small = tuple(replace(device, memory_bytes=1.5 * need / count) for device in where.devices)
    tight = replace(made, cluster=replace(where, devices=small))
    ours, score = Estimator(tight), Estimator(made)
    least = ours(op_fence(tight, options(), ours)).step_s
    return [score(baseline(made, NoOptions(), score)).step_s / least for baseline in (even, equal_compute)]


def test_never_slower_than_the_baselines() -> None:
    """On clusters of up to three islands; how much faster depends on them, so only a floor is asserted."""
    ratios = [ratio for seed in some(range(20), 5) for ratio in against_baselines(seed)]
    assert min(ratios) >= 1.0
    assert geometric_mean(ratios) > 1.5


PROGRAM = """
from random import Random
from planners.graphs import random_cluster, transformer
from shoal.planners import Estimator, Problem
from shoal.planners.search.fences import Fences
from shoal.planners.op_fence import Options, op_fence
where = random_cluster(Random(5), 7, islands=3)
made = Problem(graph=transformer(3), cluster=where, batch=16, micro=4, micro_free=True)
print(op_fence(made, Options(), Estimator(made)))
"""


def test_every_host_finds_the_same_plan(capsys: pytest.CaptureFixture[str]) -> None:
    """Whatever the order in which this process iterates over sets."""
    tests = str(Path(__file__).parents[1])
    other_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    environment = {**os.environ, "PYTHONHASHSEED": other_seed, "PYTHONPATH": os.pathsep.join([tests, *sys.path])}
    there = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    exec(PROGRAM, {})
    assert capsys.readouterr().out == there and "Draft" in there


class Counting(Estimator):
    """Counts routes that are estimated: the search's work, in a unit that no busy machine changes."""

    routes = 0

    def route(self, share: int, stages: Sequence[Stage], micro: int) -> RouteScore:
        Counting.routes += 1
        return super().route(share, stages, micro)


@pytest.mark.slow
def test_forty_eight_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three islands of 16, links of 8 Mbit/s between them and 10 Gbit/s inside, 60 layers: some thousand estimates."""
    monkeypatch.setattr("shoal.planners.op_fence.Estimator", Counting)
    random = Random(1)
    speeds = [random.choice([1e12, 2e12, 5e12, 1e13]) for _ in range(48)]
    number = [k // 16 for k in range(48)]
    where = cluster(speeds, memory=8e9, islands=number, inside=1.25e9, between=1e6, latency=1e-4, latency_between=0.03)
    graph = transformer(29, width=512, vocab=32_000, positions=256)
    assert len(graph.layers) == 60
    made = Problem(graph=graph, cluster=where, batch=256, micro=8, micro_free=True)
    draft = planned(made)
    assert Counting.routes < 6000
    assert seconds(made, even(made, NoOptions(), Estimator(made))) > 100 * seconds(made, draft)


def test_a_long_model_is_cut_where_few_bytes_cross(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looking at every fourth place, and then at single layers around, is as good as looking at all."""
    graph = chain([1e9 * (1 + k % 3) for k in range(60)])
    problem = Problem(graph=graph, cluster=cluster([1e9, 2e9, 3e9], inside=1e9), batch=32, micro=2)
    whole = seconds(problem, planned(problem, replicas=1))
    monkeypatch.setattr("shoal.planners.search.fences.FINE", 15)
    assert seconds(problem, planned(problem, replicas=1)) <= 1.02 * whole
