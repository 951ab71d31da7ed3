"""The critical path of runs whose causes are known by hand."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from shoal.analysis.explain.graph import REAL_S, Graph, Piece
from shoal.core.world import Tag, Work, World, only_bytes
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.trace import Span
from worlds.clusters import flat

Program = Callable[[World], Coroutine[Any, Any, None]]


def path(program: Program, **cluster: Any) -> list[Piece]:
    """Of a run of two peers, p0000 and p0001; 1 GFLOP/s and 1 MB/s unless told otherwise."""
    simulation = Simulation(flat(2, **cluster), numeric=False)
    simulation.run(program)
    spans = {peer: trace.spans for peer, trace in simulation.traces.items()}
    last = max(spans, key=lambda peer: max(s.stop for s in spans[peer]))
    found = Graph.of(spans).critical_path(0.0, simulation.now, last)
    assert sum(piece.seconds for piece in found) == pytest.approx(simulation.now, abs=1e-12)
    assert all(a.stop == pytest.approx(b.start) for a, b in itertools.pairwise(found))
    return found


def said(pieces: list[Piece]) -> list[tuple[str, str, float]]:
    return [(p.name, p.peer if p.target is None else f"{p.peer}>{p.target}", round(p.seconds, 9)) for p in pieces]


async def _compute(world: World, label: str, seconds: float, lane: Any = "compute") -> None:
    await world.run(lambda: None, Work(label, flops=seconds * 1e9, lane=lane))


def test_the_path_goes_through_the_message_that_was_waited_for() -> None:
    async def program(world: World) -> None:
        if world.me == "p0000":
            await _compute(world, "make", 2.0)
            await world.send("p0001", Tag("value", 3, ("x",)), only_bytes(500_000))
        else:
            await _compute(world, "else", 1.0)
            await world.recv(Tag("value", 3, ("x",)), source="p0000")
            await _compute(world, "use", 1.0)

    found = path(program, latency=0.25)
    assert said(found) == [("make", "p0000", 2.0), ("value", "p0000>p0001", 0.75), ("use", "p0001", 1.0)]


def test_a_message_that_was_there_in_time_held_nobody_up() -> None:
    async def program(world: World) -> None:
        if world.me == "p0000":
            await world.send("p0001", Tag("value"), only_bytes(500_000))
        else:
            await _compute(world, "long", 3.0)
            await world.recv(Tag("value"), source="p0000")
            await _compute(world, "use", 1.0)

    assert said(path(program)) == [("long", "p0001", 3.0), ("use", "p0001", 1.0)]


@pytest.mark.parametrize(
    ("wait_s", "first"), [(2e-5, ("long", "b", 3.0)), (1e-3, ("value", "a>b", 3.0))], ids=["lookup", "short wait"]
)
def test_taking_an_early_message_on_a_real_clock_is_no_wait(wait_s: float, first: tuple[str, str, float]) -> None:
    sender = [Span("a", "send", "value", 0.0, 0.01, {"to": "b", "bytes": 8, "step": 0})]
    receiver = [
        Span("b", "compute", "long", 0.0, 3.0 - wait_s, {}),
        Span("b", "wait", "value", 3.0 - wait_s, 3.0, {"from": "a", "step": 0}),
        Span("b", "compute", "use", 3.0, 4.0, {}),
    ]
    graph = Graph.of({"a": sender, "b": receiver}, slack_s=REAL_S)
    assert said(graph.critical_path(0.0, 4.0, "b")) == [first, ("use", "b", 1.0)]


def test_what_a_computation_has_reached_is_sent_while_it_goes_on() -> None:
    async def program(world: World) -> None:
        if world.me == "p0000":
            work = Work("backward", flops=4e9, marks={"late": 0.75})
            async for _ in world.reach(lambda mark: None, work):
                await world.send("p0001", Tag("gradient"), only_bytes(2_000_000))
        else:
            await world.recv(Tag("gradient"), source="p0000")

    assert said(path(program)) == [("backward", "p0000", 3.0), ("gradient", "p0000>p0001", 2.0)]


def test_a_collective_waits_for_the_last_and_takes_its_slowest_way() -> None:
    async def program(world: World) -> None:
        import torch

        await _compute(world, "backward", 1.0 if world.me == "p0000" else 3.0)
        x = torch.empty(250_000, device="meta")
        await world.collective("sum", x, world.peers, Tag("reduce", 1, ("b",)))
        await _compute(world, "update", 0.5, "update")

    found = path(program, memory_bandwidth=1e30)
    assert [piece.name for piece in found] == ["backward", "reduce", "update"]
    assert [round(piece.seconds, 6) for piece in found] == [3.0, 1.0, 0.5]
    assert found[0].peer == "p0001"


def test_a_collective_of_which_one_alone_has_told_is_no_obstacle() -> None:
    """The others were killed before they wrote it; an engine does not say who sends to whom."""
    for way, slowest in (({"to": "p0001"}, ("p0000", "p0001")), ({}, ("p0000", "p0000"))):
        span = Span("p0000", "send", "reduce", 0.0, 2.0, {"bytes": 8, "step": 0, "part": [0], "ring": 2, **way})
        (found,) = Graph.of({"p0000": [span], "p0001": []}, seconds=flat(2).seconds).collectives
        assert found.slowest == slowest and found.stopped == {"p0000": 2.0}


def test_sleep_is_idle() -> None:
    async def program(world: World) -> None:
        await _compute(world, "a", 1.0)
        await world.sleep(2.0)
        await _compute(world, "b", 1.0)

    assert [(p.kind, p.seconds) for p in path(program)] == [("computing", 1.0), ("idle", 2.0), ("computing", 1.0)]
