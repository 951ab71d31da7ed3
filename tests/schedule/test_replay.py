"""`replay` against figures worked out by hand, against a plain longest path, and against schedules that cannot be."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import networkx as nx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UserError
from shoal.schedule import Action, Replay, draw, replay
from shoal.utils import registry

Seconds = Callable[[Action], float]


def gpipe(devices: Sequence[str], microbatches: int) -> Mapping[str, Sequence[Action]]:
    return registry.strategy("schedule", "gpipe")(devices, microbatches)


def per_stage(forward: Sequence[float], backward: Sequence[float]) -> Seconds:
    return lambda action: (forward if action.kind == "F" else backward)[action.stage]


def of(text: str) -> list[Action]:
    """``"0F1 0B1"``, for stages and micro-batches of one digit."""
    return [Action(cell[1], int(cell[0]), int(cell[2])) for cell in text.split()]  # pyright: ignore[reportArgumentType]


def unit(_: Action) -> float:
    return 1.0


@pytest.mark.parametrize(
    ("forward", "backward", "hop", "expected"),
    [
        ([1, 1, 1], [2, 2, 2], 0.0, 18.0),
        ([1, 2, 1], [2, 4, 2], 0.0, 30.0),
        ([1, 1, 1], [2, 2, 2], 0.5, 20.0),  # two hops there and two back
        ([1, 2, 1], [2, 4, 2], 0.5, 32.0),
    ],
)
def test_gpipe_with_unequal_stages(forward: list[float], backward: list[float], hop: float, expected: float) -> None:
    """Three stages, four micro-batches."""
    devices = ["a", "b", "c"]
    result = replay(
        gpipe(devices, 4), devices, 4, seconds=per_stage(forward, backward), transfer=lambda source, target: hop
    )
    assert result.makespan == expected
    assert result.busy == {d: 4.0 * (f + b) for d, f, b in zip(devices, forward, backward, strict=True)}
    assert result.bubble("b") == 1 - 4 * (forward[1] + backward[1]) / expected


@settings(max_examples=50, deadline=None)
@given(
    m=st.integers(1, 6),
    stages=st.lists(st.tuples(st.integers(1, 9), st.integers(1, 9)), min_size=1, max_size=5),
    hops=st.lists(st.integers(0, 9), min_size=4, max_size=4),
)
def test_busy_link_limits_throughput(m: int, stages: list[tuple[int, int]], hops: list[int]) -> None:
    """FusionLLM's pipeline time, per direction: the sum over stages and hops, and m-1 times the slowest of them."""
    devices = [f"d{s}" for s in range(len(stages))]
    forward, backward = [float(f) for f, _ in stages], [float(b) for _, b in stages]
    ways = [float(hop) for hop in hops[: len(stages) - 1]]
    expected = sum(sum(times) + sum(ways) + (m - 1) * max(times + ways) for times in (forward, backward))

    def way(source: int, target: int) -> float:
        return ways[min(source, target)]

    result = replay(gpipe(devices, m), devices, m, seconds=per_stage(forward, backward), transfer=way, wire=way)
    assert result.makespan == expected


def test_within_a_device_nothing_is_transferred() -> None:
    asked: list[tuple[int, int]] = []

    def transfer(source: int, target: int) -> float:
        asked.append((source, target))
        return 1.0

    devices = ["a", "a", "b"]
    result = replay(gpipe(devices, 1), devices, 1, seconds=unit, transfer=transfer, wire=transfer)
    assert sorted(set(asked)) == [(1, 2), (2, 1)]
    assert result.makespan == 8.0


def longest_path(
    actions: Mapping[str, Sequence[Action]], devices: Sequence[str], seconds: Seconds, hop: float
) -> tuple[float, dict[Action, float]]:
    """Every dependency written down as an edge of a graph; when each action starts, and when all are done."""
    graph: nx.DiGraph[Action] = nx.DiGraph()
    for order in actions.values():
        graph.add_nodes_from(order)
        graph.add_edges_from(pairwise(order), delay=0.0)
    back = {(a.stage, a.microbatch): a for order in actions.values() for a in order if a.kind in "BI"}
    for s, m in back:
        own = Action("F", s, m)
        graph.add_edge(own, back[s, m], delay=0.0)
        if s + 1 < len(devices):
            delay = 0.0 if devices[s] == devices[s + 1] else hop
            for source, target in ((own, Action("F", s + 1, m)), (back[s + 1, m], back[s, m])):
                if not graph.has_edge(source, target):  # on one device the order may be an edge already
                    graph.add_edge(source, target, delay=delay)
        if back[s, m].kind == "I":
            graph.add_edge(back[s, m], Action("W", s, m), delay=0.0)
    start: dict[Action, float] = {}
    for action in nx.topological_sort(graph):
        start[action] = max(
            (start[before] + seconds(before) + graph.edges[before, action]["delay"] for before in graph.pred[action]),
            default=0.0,
        )
    return max(start[action] + seconds(action) for action in start), start


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(
    name=st.sampled_from(registry.names("schedule")),
    devices=st.lists(st.sampled_from("abc"), min_size=1, max_size=6),
    m=st.integers(1, 6),
    seed=st.integers(0, 999),
)
def test_the_makespan_is_the_longest_path(name: str, devices: list[str], m: int, seed: int) -> None:
    rng = random.Random(seed)
    actions = registry.strategy("schedule", name)(devices, m)
    took = {action: rng.choice([0.0, rng.random(), 3.0]) for order in actions.values() for action in order}
    result = replay(actions, devices, m, seconds=took.__getitem__, transfer=lambda source, target: 0.7)
    makespan, start = longest_path(actions, devices, took.__getitem__, 0.7)
    assert result.makespan == pytest.approx(makespan)
    assert {timed.action: timed.start for timed in result.order} == pytest.approx(start)


@pytest.mark.system
@settings(max_examples=40, deadline=None)
@given(
    name=st.sampled_from(registry.names("schedule")),
    devices=st.lists(st.sampled_from("abc"), min_size=1, max_size=6),
    m=st.integers(1, 6),
)
def test_the_order_is_one_in_which_everything_can_be_done(name: str, devices: list[str], m: int) -> None:
    """Even where all take no time at all."""
    actions = registry.strategy("schedule", name)(devices, m)
    result = replay(actions, devices, m, seconds=lambda action: 0.0)
    assert result.makespan == 0.0
    assert {d: [t.action for t in result.order if t.device == d] for d in actions} == {
        d: list(order) for d, order in actions.items()
    }
    forwards = {(t.action.stage, t.action.microbatch): n for n, t in enumerate(result.order) if t.action.kind == "F"}
    backwards = {(t.action.stage, t.action.microbatch): n for n, t in enumerate(result.order) if t.action.kind in "BI"}
    for s, i in forwards:
        assert forwards[s, i] < backwards[s, i]
        if s:
            assert forwards[s - 1, i] < forwards[s, i]
            assert backwards[s, i] < backwards[s - 1, i]


def test_activations_are_held_until_the_weights_gradient() -> None:
    actions = {"a": of("0F0 0F1 0I0 0F2 0I1 0W0 0I2 0W1 0W2")}
    assert replay(actions, ["a"], 3, seconds=unit).in_flight == (3,)
    actions = {"a": of("0F0 0F1 0B0 0F2 0I1 0W1 0B2")}
    assert replay(actions, ["a"], 3, seconds=unit).in_flight == (2,)


@pytest.mark.parametrize(
    ("a", "b", "message"),
    [
        ("0F0 0F0 0B0 0B1", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 0: F comes twice"),
        ("0F0 0B0 0B1", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 1: B comes before its F"),
        ("0F0 0F1 0B0", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 1: B is missing"),
        ("0F0 0F1 0B0 0B1", "1F0 1B0", "device 'b', stage 1, micro-batch 1: F is missing"),
        ("0F0 0F1 0B0 0B1", "", "device 'b', stage 1, micro-batch 0: F is missing"),
        ("0F1 0F0 0B0 0B1", "1F0 1F1 1B0 1B1", "stage 0, micro-batch 1: F comes before that of micro-batch 0"),
        ("0F0 0F1 0B1 0B0", "1F0 1F1 1B0 1B1", "stage 0, micro-batch 1: B comes before that of micro-batch 0"),
        ("0F0 0F1 0B0 0B1 0B1", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 1: B comes twice"),
        ("0F0 0F1 0F2 0B0 0B1", "1F0 1F1 1B0 1B1", "micro-batch 2: F is out of range: the micro-batches are 0 to 1"),
        ("0F0 0F1 0W0 0I0 0B1", "1F0 1F1 1B0 1B1", "stage 0, micro-batch 0: W comes without an I before it"),
        ("0F0 0F1 0B0 0W0 0B1", "1F0 1F1 1B0 1B1", "stage 0, micro-batch 0: W comes without an I before it"),
        ("0F0 0F1 0I0 0I1 0W1 0W0", "1F0 1F1 1B0 1B1", "micro-batch 1: W comes before that of micro-batch 0"),
        ("0F0 0F1 0I0 0I1 0W0 0W0", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 0: W comes twice"),
        ("0F0 0F1 0I0 0W0 0I1", "1F0 1F1 1B0 1B1", "device 'a', stage 0, micro-batch 1: W is missing"),
        ("0F0 0F1 0B0 0B1 1F0", "1F0 1F1 1B0 1B1", "device 'b', stage 1, micro-batch 0: F is done by device 'a'"),
        ("0F0 0F1 0B0 0B1 2F0", "1F0 1F1 1B0 1B1", "device 'a': there is no stage 2, only 2 from 0"),
        ("0F0 0F1 0X0 0B1", "1F0 1F1 1B0 1B1", "micro-batch 0: X is not an action; the kinds are F, B, I and W"),
    ],
)  # fmt: skip
def test_what_is_no_schedule_is_refused(a: str, b: str, message: str) -> None:
    with pytest.raises(UserError) as caught:
        replay({"a": of(a), "b": of(b)}, ["a", "b"], 2, seconds=unit)
    assert message in str(caught.value)


def test_a_device_without_a_stage_is_refused() -> None:
    with pytest.raises(UserError, match="device 'z' has actions, but no stage"):
        replay({"a": of("0F0 0B0"), "z": []}, ["a"], 1, seconds=unit)


def test_a_missing_device_is_a_missing_action() -> None:
    with pytest.raises(UserError, match="device 'b', stage 1, micro-batch 0: F is missing"):
        replay({"a": of("0F0 0B0")}, ["a", "b"], 1, seconds=unit)


def test_a_deadlock_names_who_waits_for_what() -> None:
    actions = {"a": of("0F0 0B0 0F1 0B1"), "b": of("1F0 1F1 1B0 1B1"), "c": of("2F0 2B0 2F1 2B1")}
    with pytest.raises(UserError) as caught:
        replay(actions, ["a", "b", "c"], 2, seconds=unit)
    assert "device 'a' at B of stage 0, micro-batch 0 waits for B or I of stage 1 by device 'b'" in str(caught.value)
    assert "device 'b' at F of stage 1, micro-batch 1 waits for F of stage 0 by device 'a'" in str(caught.value)
    assert "device 'c' at F of stage 2, micro-batch 1 waits for F of stage 1 by device 'b'" in str(caught.value)


def test_a_device_can_wait_for_itself() -> None:
    with pytest.raises(
        UserError, match="device 'a' at F of stage 1, micro-batch 0 waits for F of stage 0 by device 'a'"
    ):
        replay({"a": of("1F0 0F0 1B0 0B0")}, ["a", "a"], 1, seconds=unit)


@pytest.mark.parametrize("bad", [-1.0, float("nan")])
def test_durations_are_numbers_from_0(bad: float) -> None:
    devices = ["a", "b"]
    with pytest.raises(ValueError, match="stage=0, microbatch=0"):
        replay(gpipe(devices, 1), devices, 1, seconds=lambda action: bad)
    with pytest.raises(ValueError, match="stage 0 to stage 1"):
        replay(gpipe(devices, 1), devices, 1, seconds=unit, transfer=lambda source, target: bad)


def drawn(name: str, devices: Sequence[str], microbatches: int) -> Replay:
    actions = registry.strategy("schedule", name)(devices, microbatches)
    return replay(actions, devices, microbatches, seconds=lambda action: 2.0 if action.kind == "B" else 1.0)


def test_a_picture_of_two_stages() -> None:
    assert draw(drawn("gpipe", ["near", "b"], 2), columns=18).splitlines() == [
        "near 0  0>1>      0<<<1<<<",
        "b    1    0>1>0<<<1<<<",
    ]


def test_a_picture_groups_stages_by_device_and_has_as_many_columns_as_asked() -> None:
    result = drawn("interleaved", list("abab"), 12)
    for columns in (1, 7, 80, 200):
        lines = draw(result, columns=columns).splitlines()
        assert [line[:3] for line in lines] == ["a 0", "  2", "b 1", "  3"]
        assert max(map(len, lines)) == len("a 0  ") + columns
    numbers = draw(result, columns=4 * int(result.makespan)).split()
    assert sum("11>" in cell for cell in numbers) == 4


def test_a_picture_of_no_time_is_empty() -> None:
    devices = ["a", "b"]
    assert draw(replay(gpipe(devices, 1), devices, 1, seconds=lambda action: 0.0)) == "a 0\nb 1"
