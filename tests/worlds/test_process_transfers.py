"""Messages through Gloo under NCCL's rules: order, departures and failures."""

from __future__ import annotations

import asyncio
import signal
import time
from functools import partial
from typing import Any

import pytest
import torch

from shoal.core.world import Collective, Payload, Tag, World, dense, only_bytes
from shoal.worlds.fast_links import Site
from worlds.processes import Crowd, left
from worlds.strict import Issued, Strictly, check_across
from worlds.test_process_engine import at_most_the_engine_is_left
from worlds.test_process_failures import arrive, lost, nothing_is_left

pytestmark = pytest.mark.system

NAMES = ["a", "b", "c"]
GLOO = Site(gloo=True)
ELEMENTS = 300_000


async def crossing(world: World) -> list[float]:
    """All send to all at once under one tag, with and without tensors, and receive only afterwards."""
    others = [peer for peer in world.peers if peer != world.me]
    bodies = [only_bytes(n) if n % 3 == 2 else dense(torch.full((ELEMENTS, 2), float(n)).T) for n in range(9)]
    for task in [world.spawn(world.send(to, Tag("x"), body), "send") for body in bodies for to in others]:
        await task
    received = [(await world.recv(Tag("x"), source=source)).body for source in others for _ in bodies]
    assert all(address.startswith("0100007F:") for address in left().listening)  # 127.0.0.1
    return [float(body.tensors[0].mean()) if body.tensors else body.nbytes for body in received]


def test_crossing_sends_arrive_in_order(crowd: Crowd) -> None:
    endings = crowd.run(Strictly(crossing), NAMES, site=GLOO)
    for ending in endings.values():
        assert ending.error is None, ending.trace
        assert ending.value[0] == [*range(9)] * 2
    assert check_across({peer: ending.value[1] for peer, ending in endings.items()}) == {"send": 36 * ELEMENTS * 8}
    nothing_is_left(endings)


async def single_elements(world: World) -> list[float]:
    """The gradient of a sum is expanded, and a column of one row is strided; both count as contiguous."""
    tensors = torch.tensor(7.0).expand(1), torch.arange(5.0).view(1, 5)[:, 3]
    other = "b" if world.me == "a" else "a"
    await world.send(other, Tag("x"), Payload(tensors, 8))
    return [float(tensor) for tensor in (await world.recv(Tag("x"), source=other)).body.tensors]


@pytest.mark.parametrize("site", [GLOO, None])
def test_a_single_element_may_have_any_stride(crowd: Crowd, site: Site | None) -> None:
    endings = crowd.run(single_elements, ["a", "b"], site=site)
    assert [ending.value for ending in endings.values()] == [[7.0, 3.0]] * 2, [e.trace for e in endings.values()]


def test_the_check_finds_sends_that_would_deadlock() -> None:
    there, back = (Issued("send", pair, pair[0], torch.uint8, 4) for pair in (("a", "b"), ("b", "a")))
    assert check_across({"a": [there, back], "b": [there, back]}) == {"send": 8}
    with pytest.raises(AssertionError, match="only"):
        check_across({"a": [there, back], "b": [back, there]})


async def outlive_the_leader(world: World) -> float:
    """The leader sends one message and finishes, while the others go on exchanging theirs."""
    if world.me == "a":
        await world.send("b", Tag("last"), dense(torch.full((ELEMENTS,), 0.5)))
        return 0.0
    other = "c" if world.me == "b" else "b"
    total = 0.0
    for t in range(30):
        await world.send(other, Tag("x", t), dense(torch.ones(3)))
        total += float((await world.recv(Tag("x", t), source=other)).body.tensors[0][0])
        await world.sleep(0.002 * t)
    return total + (float((await world.recv(Tag("last"), source="a")).body.tensors[0][-1]) if world.me == "b" else 0)


def test_the_others_go_on_when_the_leader_has_finished(crowd: Crowd) -> None:
    endings = crowd.run(outlive_the_leader, NAMES, site=GLOO)
    assert [ending.value for ending in endings.values()] == [0.0, 30.5, 30.0], [e.trace for e in endings.values()]


async def cancelled_send(world: World) -> Any:
    """Peer b overwrites its part of a reduction after cancelling the send, and before c sends its own."""
    x = torch.ones(4)
    body = Payload((x,), x.nbytes, collective=Collective("reduce", (), ("b", "c")))
    if world.me == "a":
        return sum([(await world.recv(Tag("part"), source=peer)).body.tensors[0] for peer in "bc"])
    if world.me == "b":
        sending: Any = world.spawn(world.send("a", Tag("part"), body), "send")
        await world.sleep(0.05)
        sending.cancel()
        await asyncio.wait([sending])
        x.fill_(100.0)
        await world.send("c", Tag("now"), only_bytes(0))
        await world.recv(Tag("done"), source="c")
    else:
        await world.recv(Tag("now"), source="b")
        await world.send("a", Tag("part"), body)
        assert x.tolist() == [1.0] * 4
        await world.send("b", Tag("done"), only_bytes(0))
    return None


def test_a_cancelled_send_returns_its_tensor(crowd: Crowd) -> None:
    endings = crowd.run(cancelled_send, NAMES, site=GLOO)
    assert all(ending.error is None for ending in endings.values()), [e.trace for e in endings.values()]
    assert endings["a"].value.tolist() == [2.0] * 4


async def endless(world: World, *, operation: str) -> None:
    """Peer a sends to b and c and receives their answers, as a tensor-parallel leader does; or all three sum."""
    x = torch.ones(3_000_000)
    await arrive(world)
    world.event("running")
    for t in range(1_000_000):
        world.event("step", step=t)
        there, back = (
            Payload((x,), x.nbytes, collective=Collective(how, (), ("b", "c")) if operation == "reduce" else None)
            for how in ("broadcast", "reduce")
        )
        if operation == "all-reduce":
            await world.collective("sum", x, world.peers, Tag("sum", t))
        elif world.me == "a":
            for peer in "bc":
                await world.send(peer, Tag("there", t), there)
            for peer in "bc":
                await world.recv(Tag("back", t), source=peer)
        else:
            await world.recv(Tag("there", t), source="a")
            await world.send("a", Tag("back", t), back)


@pytest.mark.parametrize(("operation", "victim"), [("send", "a"), ("reduce", "c"), ("all-reduce", "b")])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "suspended"])
def test_a_lost_rank_ends_the_operation_by_name(crowd: Crowd, number: int, operation: str, victim: str) -> None:
    """Within the peer deadline and the time to clean up, and long before the engine's own time-out."""
    program = partial(endless, operation=operation)
    with crowd.begin(program, NAMES, site=GLOO, peer_deadline=2.0, wait_deadline=80.0) as launch:
        launch.until_running()
        launch.signal(victim, number)
        began = time.monotonic()
        endings = launch.wait([peer for peer in NAMES if peer != victim])
        assert time.monotonic() - began < 15.0
        launch.discard(victim)
        for ending in endings.values():
            assert lost(ending).peer == victim, ending.trace
        at_most_the_engine_is_left(launch, endings)
