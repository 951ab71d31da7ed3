"""Every schedule against the orders as they were published, written down anew, and against what follows from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UserError
from shoal.schedule import Action, Replay, replay
from shoal.utils import registry

NAMES = ["1f1b", "deep-1f1b", "eager-1f1b", "gpipe", "interleaved", "ministages", "zero-bubble"]
UNITS = {"F": 1.0, "B": 2.0, "I": 1.0, "W": 1.0}
Order = list[tuple[str, int, int]]


def run(name: str, devices: Sequence[str], microbatches: int) -> Mapping[str, Sequence[Action]]:
    return registry.strategy("schedule", name)(devices, microbatches)


def timed(name: str, devices: Sequence[str], microbatches: int) -> Replay:
    """One unit for F, I and W, two for B."""
    actions = run(name, devices, microbatches)
    return replay(actions, devices, microbatches, seconds=lambda action: UNITS[action.kind])


def written(actions: Mapping[str, Sequence[Action]]) -> dict[str, Order]:
    return {device: [(a.kind, a.stage, a.microbatch) for a in order] for device, order in actions.items()}


def chain(k: int) -> list[str]:
    return [f"d{stage}" for stage in range(k)]


def turns(warm: int, forwards: Order, backwards: Order) -> Order:
    """`warm` forward passes, then one forward and one backward as long as there are forward passes, then the rest."""
    order = forwards[:warm]
    for forward, backward in zip(forwards[warm:], backwards, strict=False):
        order += [forward, backward]
    return order + backwards[len(forwards) - warm :]


def test_the_registry_lists_the_schedules_each_with_a_line() -> None:
    entries = {entry.name: entry.summary for entry in registry.entries("schedule")}
    assert sorted(entries) == NAMES
    assert all(summary.endswith(".") and len(summary) < 120 for summary in entries.values())


@pytest.mark.parametrize("k", range(1, 9))
@pytest.mark.parametrize("m", [1, 2, 3, 4, 7, 8, 13])
def test_gpipe_does_all_forward_passes_first(k: int, m: int) -> None:
    expected = {f"d{s}": [(kind, s, i) for kind in "FB" for i in range(m)] for s in range(k)}
    assert written(run("gpipe", chain(k), m)) == expected


@pytest.mark.parametrize("name", ["1f1b", "interleaved"])
@pytest.mark.parametrize("k", range(1, 9))
@pytest.mark.parametrize("m", [1, 2, 3, 4, 7, 8, 13])
def test_1f1b_warms_up_with_one_forward_per_stage_behind(name: str, k: int, m: int) -> None:
    expected = {
        f"d{s}": turns(min(k - s - 1, m), [("F", s, i) for i in range(m)], [("B", s, i) for i in range(m)])
        for s in range(k)
    }
    assert written(run(name, chain(k), m)) == expected


def megatron(k: int, v: int, m: int, rank: int) -> Order:
    """Slot n of a device's forward passes is of chunk (n mod kv) // k; its backward passes go through the chunks the
    other way round. For v > 1 and m a multiple of k.
    """
    slots = [(n % (k * v) // k, n // (k * v) * k + n % k) for n in range(m * v)]
    forwards = [("F", chunk * k + rank, i) for chunk, i in slots]
    backwards = [("B", (v - 1 - chunk) * k + rank, i) for chunk, i in slots]
    return turns(min((k - rank - 1) * 2 + (v - 1) * k, m * v), forwards, backwards)


@pytest.mark.parametrize("k", range(2, 7))
@pytest.mark.parametrize("v", [2, 3, 4])
@pytest.mark.parametrize("groups", [1, 2, 3])
def test_interleaved_is_megatrons_order(k: int, v: int, groups: int) -> None:
    m = groups * k
    assert written(run("interleaved", chain(k) * v, m)) == {f"d{r}": megatron(k, v, m, r) for r in range(k)}


@pytest.mark.parametrize("k", range(1, 8))
@pytest.mark.parametrize("m", [1, 2, 3, 7, 8, 16])
@pytest.mark.parametrize("name", ["gpipe", "1f1b"])
def test_the_bubble_of_equal_stages_is_exact(name: str, k: int, m: int) -> None:
    result = timed(name, chain(k), m)
    for device in chain(k):
        idle = Fraction(result.makespan) - Fraction(result.busy[device])
        assert idle / Fraction(result.makespan) == Fraction(k - 1, m + k - 1)
        assert result.bubble(device) == pytest.approx((k - 1) / (m + k - 1), abs=1e-12)


@pytest.mark.system
@pytest.mark.parametrize("k", range(2, 6))
@pytest.mark.parametrize("v", [2, 3, 4])
def test_interleaving_divides_the_bubble_whatever_the_number_of_microbatches(k: int, v: int) -> None:
    """A chunk is 1/v of a device's work, so the idle time, (k-1)(F+B) of a chunk, is 1/v of what 1F1B idles."""
    for m in range(k, 4 * k + 1):
        result = timed("interleaved", chain(k) * v, m)
        assert {result.makespan - busy for busy in result.busy.values()} == {3.0 * (k - 1)}


@pytest.mark.parametrize("k", range(1, 8))
def test_zero_bubble_idles_a_third_of_1f1b(k: int) -> None:
    for m in range(k, 3 * k + 2):
        assert timed("zero-bubble", chain(k), m).makespan == 3 * m + (k - 1)
        assert timed("1f1b", chain(k), m).makespan == 3 * m + 3 * (k - 1)


def test_activations_in_flight() -> None:
    """1F1B, four stages, eight micro-batches."""
    assert timed("1f1b", chain(4), 8).in_flight == (4, 3, 2, 1)
    assert timed("gpipe", chain(4), 8).in_flight == (8, 8, 8, 8)
    assert timed("zero-bubble", chain(4), 8).in_flight == (4, 4, 4, 4)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("m", [1, 2, 3])
def test_fewer_microbatches_than_stages(name: str, m: int) -> None:
    result = timed(name, chain(4), m)
    assert max(result.in_flight) == m
    assert all(busy == 3.0 * m for busy in result.busy.values())


@pytest.mark.parametrize("name", NAMES)
def test_one_stage_works_without_a_pause(name: str) -> None:
    assert timed(name, ["a"], 5).makespan == 15.0


@pytest.mark.parametrize("name", ["1f1b", "interleaved", "zero-bubble"])
def test_one_stage_holds_one_microbatch(name: str) -> None:
    assert timed(name, ["a"], 5).in_flight == (1,)


@pytest.mark.parametrize("name", sorted({*NAMES} - {"ministages"}))
def test_neighbouring_stages_of_a_device_are_as_one(name: str) -> None:
    result, short = timed(name, list("aabbbc"), 8), timed(name, list("abc"), 8)
    assert result.in_flight == tuple(short.in_flight[stage] for stage in (0, 0, 1, 1, 1, 2))
    micro = {d: [(a.kind, a.microbatch) for a in order] for d, order in run(name, list("abc"), 8).items()}
    for device, stages in {"a": [0, 1], "b": [2, 3, 4], "c": [5]}.items():
        expected = [
            (kind, stage, i) for kind, i in micro[device] for stage in (stages if kind == "F" else stages[::-1])
        ]
        assert written(run(name, list("aabbbc"), 8))[device] == expected


@pytest.mark.system
@settings(max_examples=150, deadline=None)
@given(
    name=st.sampled_from(NAMES),
    devices=st.lists(st.sampled_from("abcd"), min_size=1, max_size=7),
    m=st.integers(1, 9),
    data=st.data(),
)
def test_any_route_is_complete_and_ends_at_any_speed(
    name: str, devices: list[str], m: int, data: st.DataObject
) -> None:
    actions = run(name, devices, m)
    assert list(actions) == list(dict.fromkeys(devices))
    kinds = "FIW" if name == "zero-bubble" else "FB"
    done = sorted(entry for order in written(actions).values() for entry in order)
    assert done == sorted((kind, s, i) for kind in kinds for s in range(len(devices)) for i in range(m))
    speed = {s: data.draw(st.floats(0.0, 10.0), label=f"seconds at {s}") for s in range(len(devices))}
    result = replay(
        actions,
        devices,
        m,
        seconds=lambda action: speed[action.stage] * UNITS[action.kind],
        transfer=lambda source, target: speed[source] / 2,
    )
    assert result.makespan >= max(result.busy.values())
    for stage, most in enumerate(result.in_flight):
        later = len(devices) - stage
        bound = {
            "1f1b": later,
            "deep-1f1b": 3 * later - 2,
            "eager-1f1b": 2 * later - 1,
            "zero-bubble": len(devices),
        }.get(name, m)
        assert most <= min(bound, m)


@pytest.mark.system
@settings(max_examples=60, deadline=None)
@given(devices=st.lists(st.sampled_from("abc"), min_size=1, max_size=7), m=st.integers(1, 9))
def test_zero_bubble_keeps_1f1bs_bound_between_f_and_i(devices: list[str], m: int) -> None:
    for order in run("zero-bubble", devices, m).values():
        between = [0] * len(devices)
        for action in order:
            between[action.stage] += {"F": 1, "I": -1, "W": 0, "B": -99}[action.kind]
            assert 0 <= between[action.stage] <= len(devices) - action.stage


@pytest.mark.parametrize("name", NAMES)
def test_a_step_without_microbatches_or_stages_is_refused(name: str) -> None:
    with pytest.raises(UserError, match="micro-batch, got 0"):
        run(name, ["a", "b"], 0)
    with pytest.raises(UserError, match="at least one stage"):
        run(name, [], 1)
