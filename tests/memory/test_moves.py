"""Overlapped transfers, against the published time model and against worked examples."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from typing import Any

import pytest

from shoal.memory import Below, Part, cost, times
from shoal.memory._moves import Bus, Move, Streams
from soak import some


def part(
    parameters: float, forward_s: float, *, gradients: float = 0.0, saved: float = 0.0, unit: int | None = None
) -> Part:
    return Part(
        parameters=parameters,
        gradients=gradients,
        state=0.0,
        saved=saved,
        forward_s=forward_s,
        backward_s=(2 + (unit is not None)) * forward_s,
        unit=unit,
    )


def bus(load: float = 1.0, store: float = 1.0) -> Bus:
    return Bus(Below(load=load, store=store, update=1.0))


@pytest.mark.parametrize("seed", some(range(300), 30))
def test_two_buffers_take_what_the_published_formula_says(seed: int) -> None:
    """T = w(1) + Σ max(c(l), w(l+1)), for layers of equal size."""
    random = Random(seed)
    count, w = random.randint(1, 9), random.randint(1, 5)
    seconds = [random.uniform(0.1, 8) for _ in range(count)]
    streams = Streams([part(w, c) for c in seconds], room=2 * w)
    end, made = bus().carry(streams.forward(), 7.0, sum(seconds))
    assert end - 7.0 == pytest.approx(w + sum(max(c, w) for c in seconds[:-1]) + seconds[-1])
    assert len(made) == count
    assert all(a.stop <= b.start for a, b in pairwise(made))


def test_a_pass_there_and_back_loads_what_is_not_there_any_more() -> None:
    """Six layers, space for two: six loads forward and four backward; the next micro-batch finds the first two."""
    streams = Streams([part(3, 1.0, gradients=2) for _ in range(6)], room=6)
    first, second = streams.both(1 / 3), streams.both(1 / 3)
    assert [sum(m.nbytes for m in moves if m.lane == "to_device") for moves in (first, second)] == [30, 24]
    assert sum(m.nbytes for m in first if m.lane == "to_host") == 12
    streams.begin()
    assert streams.both(1 / 3) == first


def test_what_passes_keep_goes_and_comes_but_for_the_last_layer() -> None:
    """Four layers of 5 bytes each: 1 s forward, 2 s backward, 5 s per load."""
    streams = Streams([part(0, 1.0, saved=5) for _ in range(4)], saved=0.0)
    there, back = streams.forward(), streams.backward()
    assert {m.lane for m in there} == {"to_host"} and {m.lane for m in back} == {"to_device"}
    assert sum(m.nbytes for m in there) == sum(m.nbytes for m in back) == 15
    assert bus().carry(there, 0.0, 4.0)[0] == 1 + 3 * 5
    assert bus().carry(back, 0.0, 8.0)[0] == 3 * 5 + 2


def test_a_way_that_is_still_taken_is_waited_for() -> None:
    way = bus(load=2.0)
    assert way.carry([Move("to_device", 8.0, 0.0, 1.0)], 0.0, 1.0)[0] == 4.0
    way.free["to_device"] = 10.0
    assert way.carry([Move("to_device", 8.0, 0.5, 0.5)], 4.0, 2.0)[0] == 15.0


def test_computing_that_needs_nothing_takes_its_time() -> None:
    assert bus().carry([], 3.0, 2.0) == (5.0, [])
    assert Streams([part(3, 1.0)]).both(0.5) == ()


def test_more_room_is_never_slower() -> None:
    random = Random(1)
    parts = [part(random.randint(1, 5), 4 * random.random()) for _ in range(8)]
    found = []
    for room in range(10, 41):
        taken = times(Streams(parts, room=room), [parts], Below(load=1.0, store=1.0, update=1.0))
        found.append(taken.first_s + sum(taken.forward) + sum(taken.backward))
    assert found == sorted(found, reverse=True)


def test_what_is_made_again_needs_its_parameters_twice() -> None:
    """Three layers, space for two pieces. Recomputing a layer of two pieces loads each once, because the first is still
    cached. In a layer of three the first is loaded twice; one of the last layer's is cached."""
    for pieces, loads in ((2, 2 + 2), (3, 3 * 4 - 1)):
        parts = [part(1, 1.0, unit=k // pieces) for k in range(3 * pieces)]
        streams = Streams(parts, room=2)
        assert len(streams.forward()) == 3 * pieces
        assert len(streams.backward()) == loads


def test_stages_of_a_device_wait_for_their_parameters_in_each_turn() -> None:
    """Two stages of two layers, each 1 s forward, 2 s backward and 1 s to load; space for two.

    The first micro-batch takes 1 + 1 + 1 s forward in each stage, since loads start when the stage does. Backward,
    the second stage's parameters are cached and the first's are not. Later micro-batches find the first stage's.
    """
    stage = [part(1, 1.0), part(1, 1.0)]
    found = times(Streams([*stage, *stage], room=2), [stage, stage], Below(load=1.0, store=1.0, update=1.0))
    assert (found.forward, found.backward, found.first_s) == ((2.0, 3.0), (5.0, 4.0), 1.0)


PARTS = [Part(parameters=4.0, gradients=4.0, state=16.0, saved=10.0, forward_s=1.0, backward_s=2.0)] * 5


@pytest.mark.parametrize(
    ("choice", "on_the_device", "below"),
    [
        ("resident", 5 * 16 + 2 * 5 * 10, 0),
        ("offload", 5 * 16 + 2 * 10, 2 * 5 * 10),  # two layers' activations on their way
        ("window", 2 * 4 + 4 + 2 * 50, 5 * 20),  # two layers and a gradient; an evaluation's copy
        ({"name": "window", "room": 20}, 5 * 4 + 4 + 2 * 50, 5 * 20),
        ({"name": "window", "activations": 0}, 2 * 4 + 4 + 2 * 10, 5 * 20 + 2 * 5 * 10),
    ],
)
def test_what_two_micro_batches_in_flight_take(choice: Any, on_the_device: float, below: float) -> None:
    found = cost(choice, PARTS, flying=2)
    assert (found.device_bytes, found.below_bytes) == (on_the_device, below)
