"""The same program as in virtual time, on a real clock and over connections that can be cut."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import Any

import pytest
import torch

from cables import Cables, MemoryLinks
from shoal.core.world import Peer, Tag, Work, World
from shoal.errors import PeerLost
from shoal.transport import Frame
from shoal.worlds.membership import newcomer_wait
from shoal.worlds.process import take_part
from worlds.test_open import counting

pytestmark = pytest.mark.system

STEPS = 30


class Company:
    """Peers of one process that come and go."""

    def __init__(self) -> None:
        self.cables = Cables()
        self.tasks = dict[Peer, asyncio.Task[Any]]()

    def begin(self, peer: Peer, *known: Peer) -> None:
        async def program(world: Any) -> Any:
            return await counting(world, STEPS)

        life = take_part(
            program,
            links=self.cables.links(peer),
            known={other: other for other in known},
            peer_deadline=1.0,
            wait_deadline=5.0,
            start_deadline=5.0,
        )
        self.tasks[peer] = asyncio.get_running_loop().create_task(life)


class Slow(MemoryLinks):
    """A frame with tensors takes three seconds to leave, and cannot be held back."""

    async def send(self, peer: Peer, frame: Frame, *, priority: int = 0) -> None:
        until = asyncio.get_running_loop().time() + 3.0 * bool(frame.body.tensors)
        while (left := until - asyncio.get_running_loop().time()) > 0:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(left)
        await super().send(peer, frame, priority=priority)


def test_recovery_from_a_failure_does_not_wait_for_sends_in_flight() -> None:
    async def program(world: World) -> float:
        step = (await world.regroup(0)).since
        while len(world.peers) < 3:
            await world.sleep(0.01)
            step += 1
            await world.regroup(step)

        async def together() -> None:
            await world.collective("sum", torch.ones(8), world.peers, Tag("sum", step))

        began = world.now()
        with suppress(PeerLost):
            await world.attempt(together())
        await world.regroup(step)
        return world.now() - began

    async def story() -> list[float]:
        cables = Cables()
        lives = [
            asyncio.get_running_loop().create_task(
                take_part(program, links=Slow(peer, cables), known={"a": "a"} if peer != "a" else {}, peer_deadline=1.0)
            )
            for peer in "abc"
        ]
        await asyncio.sleep(1.0)
        lives.pop().cancel()
        return await asyncio.gather(*lives)

    assert max(asyncio.run(story())) < 2.0


def test_a_returning_founder_admits_a_newcomer_that_has_no_membership_either(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(newcomer_wait, "ALONE_S", 0.5)

    async def program(world: World) -> tuple[Peer, ...]:
        return (await counting(world, 10))[-1][1].peers

    async def both() -> list[tuple[Peer, ...]]:
        cables = Cables()
        newcomer = take_part(program, links=cables.links("a"), known={"b": "b"})
        founder = take_part(program, links=cables.links("b"), known={"a": "a"}, founder=True)
        return list(await asyncio.wait_for(asyncio.gather(newcomer, founder), 30))

    assert asyncio.run(both()) == [("a", "b"), ("a", "b")]


def test_a_computation_without_a_stated_cost_stays_off_the_event_loop() -> None:
    async def program(world: World) -> bool:
        loop_thread = threading.get_ident()
        return await world.run(threading.get_ident, Work("generate")) != loop_thread

    assert asyncio.run(take_part(program, links=Cables().links("a")))


def check(results: dict[Peer, Any]) -> None:
    sums: dict[Any, int] = {}
    for seen in results.values():
        assert [t for t, _, _ in seen] == sorted({t for t, _, _ in seen})
        assert seen[-1][0] == STEPS - 1
        for t, members, count in seen:
            assert count == sums.setdefault((t, members), len(members.peers))


async def story(*, dies: bool) -> dict[Peer, Any]:
    company = Company()
    company.begin("a")
    await asyncio.sleep(0.3)
    company.begin("b", "a")
    company.begin("c", "a")
    await asyncio.sleep(0.8)
    if dies:  # the first one
        company.tasks.pop("a").cancel()
        await asyncio.sleep(0.3)
        company.begin("d", "b")
    else:
        company.cables.cut("a", "b")
        company.cables.cut("a", "c")
        await asyncio.sleep(0.5)
        company.cables.heal("a", "b")
        company.cables.heal("a", "c")
    return dict(zip(company.tasks, await asyncio.gather(*company.tasks.values()), strict=True))


@pytest.mark.parametrize("dies", [True, False])
def test_the_run_continues_as_members_join_and_leave(dies: bool) -> None:
    results = asyncio.run(story(dies=dies))
    check(results)
    last = {seen[-1][1] for seen in results.values()}
    assert [members.peers for members in last] == [tuple(sorted(results))]
