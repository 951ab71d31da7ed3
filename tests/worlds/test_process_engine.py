"""The engine's own collectives: right sums in whatever order tasks come to them, never a hang or an abort."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from shoal.core.world import Key, Peer, Tag, World
from shoal.errors import BadMessage, Late
from shoal.transport.engines import HashStore
from shoal.worlds.engine import engine as process_engine
from shoal.worlds.seeds import derive, generator
from worlds.processes import Crowd, Ending, Launch
from worlds.test_process_failures import arrive, lost, nothing_is_left

pytestmark = pytest.mark.system

NAMES = ["a", "b", "c"]
GROUPS = [("a", "b"), ("b", "c"), ("a", "c"), ("a", "b", "c")]


def part(peer: str, n: int, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randint(-50, 50, (10 + 7 * n,), generator=generator(3, peer, n)).to(dtype)


@pytest.mark.parametrize(
    ("device", "shared", "engine"),
    [("cpu", False, "gloo"), ("cuda:0", False, "nccl"), ("cuda:0", True, "gloo")],
)
def test_the_device_decides_between_gloo_and_nccl(
    monkeypatch: pytest.MonkeyPatch, device: str, shared: bool, engine: str
) -> None:
    created: list[tuple[str, int, int]] = []
    for name in ("gloo", "nccl"):
        monkeypatch.setattr(
            process_engine,
            f"{name}_group",
            lambda store, *, rank, size, name=name, **_: created.append((name, rank, size)) or Mock(),
        )

    async def connect() -> None:
        settings: dict[str, Any] = {"store": HashStore(), "host": "127.0.0.1", "send": None, "prepare": lambda: None}
        both = process_engine.Engine("b", ["a", "b"], device=torch.device(device), deadline=1.0, **settings)
        await both.connect(shared=shared)
        both.close(1.0)

    asyncio.run(connect())
    assert created == [(engine, 1, 2)]


async def many_sums(world: World, *, salt: int) -> dict[tuple[int, int], Tensor]:
    """Sums of all groups at the same time, begun in an order that is another one on every peer."""
    calls = [(g, n) for g, group in enumerate(GROUPS) if world.me in group for n in range(6)]
    order = torch.randperm(len(calls), generator=world.rng("order", world.me, salt)).tolist()
    xs: dict[tuple[int, int], Tensor] = {}
    tasks = []
    for g, n in (calls[place] for place in order):
        x = part(world.me, n)
        xs[g, n] = x
        tasks.append(world.spawn(world.collective("sum", x, GROUPS[g], Tag("sum", n // 2, (g, n))), "sum"))
        if derive(salt, world.me, g, n) % 3 == 0:
            await world.sleep(0.002)  # some are told to go before the next is begun
    for task in tasks:
        await task
    return xs


@pytest.mark.parametrize("salt", [1, 2, 3])
def test_sums_are_right_in_whatever_order_tasks_come_to_them(crowd: Crowd, salt: int) -> None:
    endings = crowd.run(partial(many_sums, salt=salt), NAMES, collective="engine", seed=salt)
    for peer, ending in endings.items():
        assert ending.error is None, ending.trace
        for (g, n), total in ending.value.items():
            assert peer in GROUPS[g]
            assert torch.equal(total, torch.stack([part(other, n) for other in GROUPS[g]]).sum(0))
    nothing_is_left(endings)


async def one_sum(world: World, *, dtype: torch.dtype, n: int = 3) -> tuple[Tensor, int]:
    x = part(world.me, n, dtype)
    await world.collective("sum", x, world.peers, Tag("sum"))
    return x, world.sent_bytes


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.int64])
def test_every_dtype_is_summed(crowd: Crowd, dtype: torch.dtype) -> None:
    """The values are whole numbers, so that no order of additions can change a bit."""
    expected = sum(part(peer, 3, torch.float32) for peer in NAMES)
    assert isinstance(expected, Tensor)
    for ending in crowd.run(partial(one_sum, dtype=dtype), NAMES, collective="engine").values():
        assert ending.error is None, ending.trace
        totals, sent = ending.value
        assert torch.equal(totals, expected.to(dtype))
        assert sent == 2 * totals.numel() * totals.element_size() * 2 // 3


async def odd_shapes(world: World) -> list[Tensor]:
    """Nothing at all, every second element of a vector, and a group of one."""
    nothing = torch.zeros(0)
    strided = torch.zeros(10)
    alone = torch.ones(2)
    await world.collective("sum", nothing, world.peers, Tag("nothing"))
    await world.collective("sum", strided[::2].fill_(1.0), world.peers, Tag("strided"))
    await world.collective("sum", alone, [world.me], Tag("alone"))
    return [nothing, strided, alone]


def test_odd_shapes_are_summed(crowd: Crowd) -> None:
    for ending in crowd.run(odd_shapes, NAMES, collective="engine").values():
        nothing, strided, alone = ending.value
        assert nothing.numel() == 0
        assert torch.equal(strided, torch.tensor([3.0, 0.0] * 5))
        assert torch.equal(alone, torch.ones(2))


async def unequal(world: World, *, odd: Any) -> tuple[str, str]:
    """Peer c brings something else; then all bring the same."""
    try:
        x = odd if world.me == "c" else torch.ones(1000)
        await world.collective("sum", x, world.peers, Tag("sum", 5, ("block",)))
    except BadMessage as bad:
        ones = torch.ones(3)
        await world.collective("sum", ones, world.peers, Tag("sum", 6))
        assert torch.equal(ones, torch.full((3,), 3.0))
        return bad.peer, bad.why
    return "nobody", ""


@pytest.mark.parametrize("odd", [torch.ones(1010), torch.ones(1000, dtype=torch.float64)])
def test_another_size_or_dtype_never_reaches_the_engine(crowd: Crowd, odd: Tensor) -> None:
    """Gloo would abort the process. Everybody learns who differs and how, and lives."""
    endings = crowd.run(partial(unequal, odd=odd), NAMES, collective="engine")
    assert {peer: ending.value[0] for peer, ending in endings.items()} == {"a": "c", "b": "c", "c": "a"}
    for ending in endings.values():
        assert "'a' has 1000 elements of float32" in ending.value[1]
        assert f"'c' has {odd.numel()} elements of {str(odd.dtype)[6:]}" in ending.value[1]


async def steps_with_an_order(world: World, *, salt: int) -> list[tuple[int, int, int, Tensor]]:
    """In every step the same sums of two groups, begun in an order that is another one on every peer; the next step
    begins before they are there. Other sums come between."""
    orders = {g: [(g, n) for n in range(5)] for g in (2, 3) if world.me in GROUPS[g]}
    running = []
    for t in range(6):
        calls = [call for order in orders.values() for call in order]
        for place in torch.randperm(len(calls), generator=world.rng("order", world.me, salt, t)).tolist():
            g, n = calls[place]
            x = part(world.me, n + t)[: 10 + 7 * n]
            summing = world.collective("sum", x, GROUPS[g], Tag("sum", t, (g, n)), order=orders[g])
            running.append((g, n, t, x, world.spawn(summing, "sum")))
            if derive(salt, world.me, g, n, t) % 4 == 0:
                await world.sleep(0.002)
        if t % 2:
            await world.collective("sum", torch.ones(3), world.peers, Tag("other", t))
        for *_, summed in running[: -len(calls)]:
            await summed
    for *_, summed in running:
        await summed
    return [(g, n, t, x) for g, n, t, x, _ in running]


@pytest.mark.parametrize("salt", [1, 2, 3])
def test_recurring_sums_are_right_whichever_is_ready_first(crowd: Crowd, salt: int) -> None:
    endings = crowd.run(partial(steps_with_an_order, salt=salt), NAMES, collective="engine", seed=salt)
    for ending in endings.values():
        assert ending.error is None, ending.trace
        for g, n, t, total in ending.value:
            parts = [part(peer, n + t)[: 10 + 7 * n] for peer in GROUPS[g]]
            assert torch.equal(total, torch.stack(parts).sum(0))
    nothing_is_left(endings)


async def another_size(world: World) -> str:
    order = [("block",)]
    await world.collective("sum", torch.ones(4), world.peers, Tag("sum", 0, order[0]), order=order)
    try:
        await world.collective("sum", torch.ones(5), world.peers, Tag("sum", 1, order[0]), order=order)
    except ValueError as refused:
        return str(refused)
    return ""


def test_a_recurring_sum_refuses_another_size(crowd: Crowd) -> None:
    for ending in crowd.run(another_size, NAMES[:2], collective="engine").values():
        assert ending.value == "the sum 'sum' ('block',) of step 1 has 5 elements of float32, and had 4 of float32"


async def sum_that_nobody_joins(world: World) -> tuple[str, int]:
    order = [("block",)]
    await world.collective("sum", torch.ones(4), world.peers, Tag("sum", 0, order[0]), order=order)
    late = ("", 0)
    if world.me == "a":
        try:
            await world.collective("sum", torch.ones(4), world.peers, Tag("sum", 1, order[0]), order=order)
        except Late as error:
            late = error.peer, error.step
    else:
        await world.sleep(2.0)
    await arrive(world)
    return late


def test_a_recurring_sum_times_out_and_names_the_other_peers(crowd: Crowd) -> None:
    endings = crowd.run(sum_that_nobody_joins, NAMES, collective="engine", wait_deadline=3.0)
    assert endings["a"].value == ("b, c", 1), endings["a"].trace


async def sum_without_c(world: World, *, order: Sequence[Key]) -> None:
    """Peer c takes part in one sum and then in none; the others wait for it in the engine's order, or in the engine."""
    world.event("step", step=4)
    await world.collective("sum", torch.ones(10), world.peers, Tag("sum", 4), order=order)
    await arrive(world)
    world.event("running")
    if world.me == "c":
        await world.sleep(60.0)
    await world.collective("sum", torch.ones(10), world.peers, Tag("sum", 5), order=order)


@pytest.mark.parametrize("order", [(), ((),)])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_lost_peer_ends_a_sum(crowd: Crowd, number: int, order: Sequence[Key]) -> None:
    sums = partial(sum_without_c, order=order)
    with crowd.begin(sums, NAMES, collective="engine", peer_deadline=2.0) as launch:
        launch.until_running()
        launch.signal("c", number)
        endings = launch.wait(["a", "b"])
        launch.discard("c")
        for ending in endings.values():
            assert lost(ending).peer == "c"
            assert lost(ending).step == 4
        if order:
            at_most_the_engine_is_left(launch, endings)
        else:
            nothing_is_left(endings)


def at_most_the_engine_is_left(launch: Launch, endings: Mapping[Peer, Ending]) -> None:
    """Gloo may not notice that a sum is broken off. Then its thread stays; neither run nor process waits for it."""
    for peer, ending in endings.items():
        assert ending.before is not None and ending.after is not None
        if "collectives" in ending.after.threads:
            assert launch.dismiss(peer) == 0
        else:
            assert ending.after == ending.before


async def endless_sums(world: World, *, order: Sequence[Key]) -> None:
    x = torch.ones(3_000_000)
    await arrive(world)
    world.event("running")
    for t in range(1_000_000):
        world.event("step", step=t)
        await world.collective("sum", x, world.peers, Tag("sum", t), order=order)


@pytest.mark.parametrize("order", [(), ((),)])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_peer_lost_inside_the_engine_is_named_by_the_others(crowd: Crowd, number: int, order: Sequence[Key]) -> None:
    with crowd.begin(partial(endless_sums, order=order), NAMES, collective="engine", peer_deadline=2.0) as launch:
        launch.until_running()
        launch.signal("c", number)
        endings = launch.wait(["a", "b"])
        launch.discard("c")
        for ending in endings.values():
            assert lost(ending).peer == "c", ending.trace
        at_most_the_engine_is_left(launch, endings)
