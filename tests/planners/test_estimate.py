"""The estimate against numbers by hand, an event simulation, and what must happen when something gets slower."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import combinations
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from planners.graphs import chain, cluster, draft, random_chain, random_cluster
from planners.pipeline import play
from shoal.cluster import Cluster, Rule
from shoal.planners import Draft, Problem, Stage, estimate
from shoal.planners._protocol import Coded
from shoal.schedule import replay
from shoal.utils import registry
from soak import some

pytestmark = pytest.mark.system


def problem(graph: Any, where: Cluster, **other: Any) -> Problem:
    return Problem(graph=graph, cluster=where, **{"batch": 4, "micro": 1, **other})


def one_each(count: int, *, batch: int, micro: int = 1) -> Draft:
    return draft(*((f"d{k:02d}", range(k, k + 1)) for k in range(count)), batch=batch, micro=micro)


def built(
    forward: list[float], backward: list[float], hop: list[float], latency: list[float], **other: Any
) -> tuple[Problem, Draft]:
    """A stage per layer and device, with these seconds of computing, of keeping a link busy, and of latency."""
    count = len(forward)
    rules = {}
    for k in range(count - 1):
        rate = 4e6 / max(hop[k], 1e-12)
        for pair in ((k, k + 1), (k + 1, k)):
            rules[pair] = Rule(latency_s=latency[k], bandwidth_bytes_per_s=rate)
    graph = chain([s * 1e6 for s in forward], [s * 1e6 for s in backward], out=1e6)
    made = problem(graph, cluster([1e6] * count, rules=rules), **other)
    return made, one_each(count, batch=made.batch)


@pytest.mark.quick_cases("forward0-18.0-gpipe")
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
@pytest.mark.parametrize(("forward", "step"), [([1.0, 1.0, 1.0], 18.0), ([1.0, 2.0, 1.0], 30.0)])
def test_unequal_stages(forward: list[float], step: float, schedule: str) -> None:
    """Three stages, four micro-batches, backward twice as long as forward, no communication."""
    made, plan = built(forward, [2 * s for s in forward], [0.0] * 2, [0.0] * 2, schedule=schedule)
    assert estimate(made, plan).step_s == pytest.approx(step, rel=1e-9)


def test_half_a_second_per_hop() -> None:
    """F F F F behind each other: 4 + 2 hops and two more stages; the same back, twice as long."""
    made, plan = built([1.0] * 3, [2.0] * 3, [0.5] * 2, [0.0] * 2, schedule="gpipe")
    assert estimate(made, plan).step_s == pytest.approx((4 + 2 + 1.0) + (8 + 4 + 1.0), rel=1e-6)


seconds = st.floats(0.25, 4.0)


@st.composite
def pipelines(draw: st.DrawFn) -> tuple[list[float], list[float], list[float], list[float], int]:
    count = draw(st.integers(1, 6))
    forward = draw(st.lists(seconds, min_size=count, max_size=count))
    backward = draw(st.lists(seconds, min_size=count, max_size=count))
    hop = draw(st.lists(st.floats(0.0, 3.0), min_size=count - 1, max_size=count - 1))
    latency = draw(st.lists(st.floats(0.0, 3.0), min_size=count - 1, max_size=count - 1))
    return forward, backward, hop, latency, draw(st.integers(1, 12))


@given(pipelines())
@settings(max_examples=80, deadline=None)
def test_gpipe_is_exact(pipeline: tuple[list[float], list[float], list[float], list[float], int]) -> None:
    forward, backward, hop, latency, count = pipeline
    made, plan = built(forward, backward, hop, latency, batch=count, schedule="gpipe")
    played = play("gpipe", forward, backward, count, hop=hop, latency=latency)
    assert estimate(made, plan).step_s == pytest.approx(played, rel=1e-6)


def test_one_forward_one_backward_is_close() -> None:
    """No closed formula is known; the error over 200 pipelines is 1.1 % on average and 13 % at most."""
    errors = []
    for seed in range(200):
        random = Random(seed)
        depth, count = random.randint(1, 6), random.randint(1, 12)
        forward = [random.uniform(0.5, 2.0) for _ in range(depth)]
        backward = [2 * s for s in forward]
        hop = [random.uniform(0.0, 1.5) for _ in range(depth - 1)]
        latency = [random.uniform(0.0, 2.0) for _ in range(depth - 1)]
        made, plan = built(forward, backward, hop, latency, batch=count)
        played = play("1f1b", forward, backward, count, hop=hop, latency=latency)
        errors.append(abs(estimate(made, plan).step_s / played - 1.0))
    assert sum(errors) / len(errors) < 0.015
    assert max(errors) < 0.15


def against_replay(seed: int, schedule: str, rounds: int) -> float:
    """The estimate over what carrying out the schedule comes to, minus 1, for a random pipeline whose devices have so
    many stages each, in turns. A forward pass, I and W take equally long."""
    random = Random(seed)
    devices, count = [f"d{k:02d}" for k in range(random.randint(1, 6))] * rounds, random.randint(1, 24)
    forward = [random.uniform(0.5, 2.0) for _ in devices]
    names = sorted(set(devices))
    hop, latency = {}, {}
    for pair in combinations(names, 2):
        hop[pair] = hop[pair[::-1]] = random.uniform(0.0, 0.5)
        latency[pair] = latency[pair[::-1]] = random.uniform(0.0, 1.0)
    rules = {
        (names.index(a), names.index(b)): Rule(latency_s=latency[a, b], bandwidth_bytes_per_s=4e6 / hop[a, b])
        for a, b in hop
    }
    graph = chain([s * 1e6 for s in forward], [s * 2e6 for s in forward], out=1e6)
    layers = tuple(replace(layer, weight_flops=layer.backward_flops / 2) for layer in graph.layers)
    made = problem(
        replace(graph, layers=layers), cluster([1e6] * len(names), rules=rules), batch=count, schedule=schedule
    )
    stages = ((device, range(k, k + 1)) for k, device in enumerate(devices))
    played = replay(
        registry.strategy("schedule", schedule)(devices, count),
        devices,
        count,
        seconds=lambda action: forward[action.stage] * (2 if action.kind == "B" else 1),
        transfer=lambda a, b: hop[devices[a], devices[b]] + latency[devices[a], devices[b]],
        wire=lambda a, b: hop[devices[a], devices[b]],
    )
    return estimate(made, draft(*stages, batch=count)).step_s / played.makespan - 1.0


@pytest.mark.parametrize(
    ("schedule", "rounds", "mean", "most"),
    [
        ("zero-bubble", 1, 0.04, 0.2),
        ("interleaved", 2, 0.04, 0.2),
        ("interleaved", 3, 0.06, 0.25),
        ("eager-1f1b", 1, 0.02, 0.15),
    ],
)
def test_other_schedules_are_close(schedule: str, rounds: int, mean: float, most: float) -> None:
    """Over 300 pipelines 3.2 % on average, 18 % at most; interleaved 3.2 and 16 %, 4.7 and 21 %."""
    errors = [abs(against_replay(seed, schedule, rounds)) for seed in some(range(300), 75)]
    assert sum(errors) / len(errors) < mean
    assert max(errors) < most


@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_ministages_are_exact(rounds: int) -> None:
    assert all(abs(against_replay(seed, "ministages", rounds)) < 1e-9 for seed in some(range(60), 10))


def test_a_device_that_two_routes_share_has_work_for_both() -> None:
    """Without communication, backward passes twice as long as forward ones: 8 micro-batches of 3 s on the last device,
    which begins when one of 1 s has come, and ends when the one that it did last is 2 s further."""
    made, _ = built([1.0] * 2, [2.0] * 2, [0.0], [0.0], batch=8, schedule="gpipe")
    made = replace(made, cluster=cluster([1e6] * 3))
    first, last = Stage("d00", (0,)), Stage("d01", (1,))
    routes = ((4, (first, last)), (4, (replace(first, device="d02"), last)))
    assert estimate(made, Draft(routes=routes, micro=1)).step_s == pytest.approx(1 + 8 * 3 + 2)


def test_equal_stages_without_communication_are_exact() -> None:
    """With K devices and M micro-batches of F = I = W = 1: 3 M + K - 1 with zero bubbles, 3 M + 3 (K - 1) / v if every
    device has v stages that take the vth part."""
    made, plan = built([1.0] * 4, [2.0] * 4, [0.0] * 3, [0.0] * 3, batch=8, schedule="zero-bubble")
    layers = tuple(replace(layer, weight_flops=1e6) for layer in made.graph.layers)
    assert estimate(replace(made, graph=replace(made.graph, layers=layers)), plan).step_s == pytest.approx(24 + 3)
    made, _ = built([0.5] * 8, [1.0] * 8, [0.0] * 7, [0.0] * 7, batch=8, schedule="interleaved")
    twice = draft(*((f"d{k % 4:02d}", range(k, k + 1)) for k in range(8)), batch=8)
    assert estimate(made, twice).step_s == pytest.approx(24 + 9 / 2)


def test_a_first_stage_that_runs_ahead_never_waits() -> None:
    """Its other forward and backward passes cover the round trips of the first and the last micro-batch."""
    made, plan = built([1.2, 1.0], [1.2, 1.0], [0.0], [0.0], batch=8, schedule="eager-1f1b")
    assert estimate(made, plan).step_s == pytest.approx(8 * 2.4)


def test_the_last_micro_batch_may_be_smaller() -> None:
    made = problem(chain([1.0]), cluster([1.0]), batch=5)
    assert estimate(made, one_each(1, batch=5, micro=2)).step_s == pytest.approx(15.0)


def test_fewer_micro_batches_than_stages() -> None:
    made, plan = built([1.0] * 4, [2.0] * 4, [0.0] * 3, [0.0] * 3, batch=2)
    assert estimate(made, plan).step_s == pytest.approx(play("1f1b", [1.0] * 4, [2.0] * 4, 2))


def test_seconds_of_computing_and_sending_and_bytes_of_each_device() -> None:
    graph = chain([10.0, 30.0], out=[100.0, 1.0])
    where = cluster([2.0, 5.0], rules={(0, 1): Rule(latency_s=0.5, bandwidth_bytes_per_s=400.0),
                                       (1, 0): Rule(latency_s=0.25, bandwidth_bytes_per_s=800.0)})  # fmt: skip
    score = estimate(problem(graph, where, batch=3), one_each(2, batch=3))
    assert score.compute_s == pytest.approx({"d00": 3 * 30 / 2, "d01": 3 * 90 / 5})
    assert score.send_s == pytest.approx({"d00": 3 * 1.5, "d01": 3 * 0.75})
    assert score.sent_bytes == pytest.approx({"d00": 1200.0, "d01": 1200.0})


def test_measured_efficiency_slows_a_layer_down_on_that_device_only() -> None:
    graph = chain([10.0, 10.0])
    made = problem(graph, cluster([1.0, 1.0]), efficiency={("layer00", "d00"): 0.5, ("layer01", "d00"): 0.1})
    assert estimate(made, one_each(2, batch=4)).compute_s == pytest.approx({"d00": 4 * 60.0, "d01": 4 * 30.0})


def test_recomputing_adds_a_forward_pass() -> None:
    made = problem(chain([10.0, 10.0]), cluster([1.0, 1.0]), recompute=True)
    assert estimate(made, one_each(2, batch=4)).compute_s["d00"] == pytest.approx(4 * 40.0)


def test_a_codec_makes_messages_smaller_in_its_direction() -> None:
    graph = chain([10.0, 30.0], out=[100.0, 1.0])

    def codecs(dense: Mapping[tuple[str, str], float]) -> Coded:
        """Ten times fewer bytes, if both links carry what they should."""
        assert dense == {("d00", "d01"): 400.0, ("d01", "d00"): 400.0}
        return lambda link, nbytes, back: nbytes / 10 if link == ("d00", "d01") else nbytes

    score = estimate(problem(graph, cluster([1.0, 1.0]), codecs=codecs), one_each(2, batch=4))
    assert score.sent_bytes == pytest.approx({"d00": 160.0, "d01": 1600.0})


def test_a_tied_table_travels_once_a_step_and_its_gradient_comes_back() -> None:
    graph = chain([1.0, 1.0, 1.0], out=0.0, tied=(0, 2), tied_numel=1000)
    score = estimate(problem(graph, cluster([1.0] * 3), state_bytes_per_element=16.0), one_each(3, batch=4))
    assert score.sent_bytes == pytest.approx({"d00": 4000.0, "d01": 0.0, "d02": 4000.0})
    assert score.memory == pytest.approx({"d00": 20_000.0, "d01": 0.0, "d02": 12_000.0})


def test_a_table_on_a_slow_link_is_waited_for_at_both_ends_of_the_step() -> None:
    graph = chain([1.0, 1.0], out=0.0, tied=(0, 1), tied_numel=1000)
    slow = {pair: Rule(latency_s=0.0, bandwidth_bytes_per_s=400.0) for pair in ((0, 1), (1, 0))}
    score = estimate(problem(graph, cluster([1.0, 1.0], rules=slow), batch=1), one_each(2, batch=1))
    assert score.step_s == pytest.approx(10.0 + 1.0 + 2.0 + 10.0)  # table, F, B of the reader, gradient


def test_a_skip_travels_once_and_straight() -> None:
    graph = chain([1.0] * 3, out=[100.0, 10.0, 1.0], skips=[(0, 2)])
    score = estimate(problem(graph, cluster([1.0] * 3), batch=1), one_each(3, batch=1))
    assert score.sent_bytes == pytest.approx({"d00": 800.0, "d01": 40.0 + 400.0, "d02": 40.0 + 400.0})


def test_a_device_with_two_stages_hands_itself_nothing() -> None:
    """Layers 0 and 2 on one device: what goes from 0 to 2 stays there, and the device is as busy as both."""
    graph = chain([1.0] * 3, out=[100.0, 10.0, 1.0], skips=[(0, 2)])
    plan = draft(("d00", range(1)), ("d01", range(1, 2)), ("d00", range(2, 3)), batch=8)
    score = estimate(problem(graph, cluster([1.0] * 2), batch=8), plan)
    assert score.sent_bytes == pytest.approx({"d00": 8 * (400.0 + 40.0), "d01": 8 * (400.0 + 40.0)})
    assert score.compute_s == pytest.approx({"d00": 48.0, "d01": 24.0})
    assert score.step_s >= 48.0


def test_micro_batches_in_flight() -> None:
    """1F1B, four stages of 1, 2, 2 and 3 layers, eight micro-batches: stage 0 holds four of them, stage 3 one."""
    graph = chain([1.0] * 8, saved=10.0, parameters=5, out=1.0)
    plan = draft(("d00", range(1)), ("d01", range(1, 3)), ("d02", range(3, 5)), ("d03", range(5, 8)), batch=8)
    made = problem(graph, cluster([1.0] * 4), batch=8)
    state, added = 16 * 5, 4 * 5  # a gradient, before it is added to the layer's
    held = {
        "d00": state + added + 4 * (10.0 + 4.0),  # what the layer saves, and what it hands out
        "d01": 2 * state + added + 3 * (20.0 + 8.0) + 4.0,  # handed in and out; one more waits for its turn
        "d02": 2 * state + added + 2 * (20.0 + 8.0) + 4.0,
        "d03": 3 * state + added + 30.0 + 4.0 + 4.0,
    }
    assert estimate(made, plan).memory == pytest.approx(held)
    all_eight = {
        "d00": state + added + 8 * 14.0,
        "d01": 2 * state + added + 8 * 28.0 + 4.0,
        "d02": 2 * state + added + 8 * 28.0 + 4.0,
        "d03": 3 * state + added + 8 * 34.0 + 4.0,
    }
    assert estimate(replace(made, schedule="gpipe"), plan).memory == pytest.approx(all_eight)
    again = {
        "d00": state + added + 14.0,
        "d01": 2 * state + added + 28.0 + 2 * 4.0 + 4.0,
        "d02": 2 * state + added + 28.0 + 4.0 + 4.0,
        "d03": 3 * state + added + 34.0 + 4.0,
    }
    assert estimate(replace(made, recompute=True), plan).memory == pytest.approx(again)


def test_who_holds_too_much_is_named() -> None:
    graph = chain([1.0] * 2, saved=100.0, out=1.0)
    made = problem(graph, cluster([1.0] * 2, memory=200.0), batch=8)
    assert estimate(made, one_each(2, batch=8)).overfull == ("d00",)


def test_routes_exchange_their_parameters() -> None:
    """Two whole models: each sends all of its bytes at once, over the slower direction, after the slower route."""
    graph = chain([10.0], parameters=1000)
    rules = {(0, 1): Rule(latency_s=1.0, bandwidth_bytes_per_s=400.0),
             (1, 0): Rule(latency_s=2.0, bandwidth_bytes_per_s=100.0)}  # fmt: skip
    plan = Draft(routes=((3, (Stage("d00", (0,)),)), (1, (Stage("d01", (0,)),))), micro=1)
    score = estimate(problem(graph, cluster([1.0, 1.0], rules=rules)), plan)
    assert score.step_s == pytest.approx(90.0 + 2.0 + 40.0)
    assert score.sent_bytes == pytest.approx({"d00": 4000.0, "d01": 4000.0})


def test_links_of_one_pipe_share_it() -> None:
    """Two routes over one pipe between two islands, each of which alone would keep it busy all the time."""
    graph = chain([1.0, 1.0], out=[100.0, 1.0])
    where = cluster([1e3] * 4, islands=[0, 1, 0, 1])
    slow = Rule(latency_s=0.0, bandwidth_bytes_per_s=100.0, shared=True)
    where = replace(where, links=replace(where.links, rules={("i0", "i1"): slow}))  # type: ignore[type-var]
    routes = tuple((8, (Stage(a, (0,)), Stage(b, (1,)))) for a, b in (("d00", "d01"), ("d02", "d03")))
    together = estimate(problem(graph, where, batch=16), Draft(routes=routes, micro=1)).step_s
    alone = estimate(problem(graph, where, batch=8), Draft(routes=routes[:1], micro=1)).step_s
    assert alone == pytest.approx(32.0, rel=0.01) and together == pytest.approx(64.0, rel=0.01)


@given(st.integers(0, 10**6), st.sampled_from(["gpipe", "1f1b"]), st.data())
@settings(max_examples=60, deadline=None)
def test_a_step_is_never_shorter_when_something_gets_slower(seed: int, schedule: str, data: st.DataObject) -> None:
    random = Random(seed)
    graph, where = random_chain(random, 8), random_cluster(random, 6)
    routes = random.choice([1, 2])
    plan = two_routes() if routes == 2 else draft(*((f"d{k:02d}", range(2 * k, 2 * k + 2)) for k in range(4)), batch=8)
    made = problem(graph, where, batch=8, schedule=schedule)
    before = estimate(made, plan).step_s
    index = data.draw(st.integers(0, 5))
    slower = replace(made, cluster=half_speed(where, index))
    assert estimate(slower, plan).step_s >= before * (1 - 1e-12)
    pair = data.draw(st.permutations(range(6)))[:2]
    slower = replace(made, cluster=half_rate(where, pair[0], pair[1]))
    assert estimate(slower, plan).step_s >= before * (1 - 1e-12)


def test_what_is_on_the_way_counts_and_what_is_not_does_not() -> None:
    random = Random(3)
    graph, where = random_chain(random, 8), random_cluster(random, 6)
    plan = draft(*((f"d{k:02d}", range(2 * k, 2 * k + 2)) for k in range(4)), batch=8)
    made = problem(graph, where, batch=8)
    before = estimate(made, plan).step_s
    for k in range(4):
        assert estimate(replace(made, cluster=half_speed(where, k)), plan).step_s > before
    for a, b in ((0, 1), (1, 0), (2, 3), (3, 2)):
        assert estimate(replace(made, cluster=half_rate(where, a, b)), plan).step_s > before
    assert estimate(replace(made, cluster=half_speed(where, 5)), plan).step_s == before
    assert estimate(replace(made, cluster=half_rate(where, 0, 5)), plan).step_s == before


def two_routes() -> Draft:
    first = (Stage("d00", (0, 1, 2)), Stage("d01", (3, 4)), Stage("d02", (5, 6, 7)))
    second = (Stage("d03", tuple(range(5))), Stage("d04", (5, 6, 7)))
    return Draft(routes=((5, first), (3, second)), micro=1)


def half_speed(where: Cluster, index: int) -> Cluster:
    slow = replace(where.devices[index], flops=where.devices[index].flops / 2)
    return replace(where, devices=tuple(slow if n == index else d for n, d in enumerate(where.devices)))


def half_rate(where: Cluster, a: int, b: int) -> Cluster:
    links: Any = where.links
    pair = (where.devices[a].host, where.devices[b].host)
    rule = links.rules[pair]
    rules = {**links.rules, pair: replace(rule, bandwidth_bytes_per_s=rule.bandwidth_bytes_per_s / 2)}
    return replace(where, links=replace(links, rules=rules))
