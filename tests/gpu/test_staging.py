"""Copies between a GPU and the host: right values on one that does everything as late as it may, in any order."""

from __future__ import annotations

import asyncio
import threading
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from gpu.late import LateEvent, LateGpu
from shoal.transport.staging import AHEAD, Buffers, PrioritySemaphore, Staging

PEERS = ["a", "b", "c"]
DTYPES = [torch.float32, torch.bfloat16, torch.int64, torch.uint8, torch.bool, torch.complex64]


def values(random: Random, number: int) -> Tensor:
    shape = random.choice([(), (0,), (3,), (5, 7), (64,), (130,)])
    return torch.full(shape, number % 200, dtype=random.choice(DTYPES))


@pytest.mark.parametrize("seed", range(8))
def test_what_is_sent_is_what_was_computed_last_and_stays_until_it_has_left(seed: int) -> None:
    gpu, random = LateGpu(seed), Random(seed)

    async def send(staging: Staging, number: int) -> None:
        wanted = [values(random, number + k) for k in range(random.randrange(1, 4))]
        tensors = [torch.zeros_like(want) for want in wanted]
        for tensor, want in zip(tensors, wanted, strict=True):
            gpu.ask(lambda tensor=tensor, want=want: tensor.copy_(want))  # still to be computed
        async with staging.in_host(random.choice(PEERS), tensors, 0) as sent:
            for _ in range(random.randrange(4)):  # it leaves slowly
                await asyncio.sleep(0)
                gpu.chance()
            assert all(map(torch.equal, sent, wanted, strict=True))
            assert [x.dtype for x in sent] == [x.dtype for x in wanted] and all(x.is_contiguous() for x in sent)

    async def all_of_them() -> None:
        staging = Staging(gpu)  # type: ignore[arg-type]
        await asyncio.gather(*(send(staging, 10 * n) for n in range(40)))
        staging.close(1.0)

    asyncio.run(all_of_them())
    assert gpu.waits == ["to host"] * 40  # once a message, in the thread that is for it
    assert len(gpu.buffers) <= 3 * AHEAD * len(PEERS)  # each place grows a few times, and then they last


@pytest.mark.parametrize("seed", range(4))
def test_what_arrives_is_there_when_it_is_handed_out_and_in_order(seed: int) -> None:
    gpu, random = LateGpu(seed), Random(seed)

    async def receive() -> list[Any]:
        staging, arrived = Staging(gpu), []  # type: ignore[arg-type]
        wanted = [[values(random, n + k) for k in range(random.randrange(3))] for n in range(30)]
        coming = [staging.to_device(tensors) for tensors in wanted]
        for n, future in enumerate(coming):
            future.add_done_callback(lambda _, n=n: arrived.append(n))
        for future, tensors in zip(coming, wanted, strict=True):
            assert all(map(torch.equal, await future, tensors, strict=True))
        staging.close(1.0)
        return arrived

    assert asyncio.run(receive()) == list(range(30))
    assert set(gpu.waits) == {"to device"}


def test_a_send_that_is_broken_off_leaves_its_buffer_to_the_copy_that_still_writes_it() -> None:
    gpu = LateGpu(0)
    gpu.chance = lambda: None  # nothing happens unless somebody waits

    async def break_off() -> None:
        staging = Staging(gpu)  # type: ignore[arg-type]
        stuck = threading.Event()
        staging._leaving.submit(stuck.wait)

        async def send(value: float) -> Tensor:
            async with staging.in_host("a", [torch.full((100,), value)], 0) as (sent,):
                return sent.clone()

        first = asyncio.create_task(send(1.0))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait([first])
        stuck.set()
        assert bool((await send(2.0) == 2.0).all())
        staging.close(1.0)

    asyncio.run(break_off())
    assert len(gpu.buffers) == 2


def test_buffers_are_used_again_once_the_device_has_done_with_them() -> None:
    gpu = LateGpu(0)
    gpu.chance = lambda: None
    buffers = Buffers(gpu.locked)
    event: LateEvent = gpu.event()
    first = buffers.take(100)
    buffers.give(first, event)
    other = buffers.take(50)
    assert other is not first
    event.synchronize()
    assert buffers.take(100) is first
    buffers.give(first, event)
    buffers.give(other, event)
    assert buffers.take(40) is other  # the smallest that will do
    buffers.give(other, event)
    assert buffers.take(1000).numel() == 1000  # in the place of `first`
    assert buffers.take(10) is other
    assert gpu.buffers == [100, 50, 1000]


def test_a_door_lets_a_few_through_and_the_most_urgent_first() -> None:
    async def go() -> list[str]:
        door, came = PrioritySemaphore(), list[str]()

        async def visit(name: str, priority: int) -> None:
            async with door.open(priority):
                came.append(name)
                await asyncio.sleep(0.001)

        names = [("a", 0), ("b", 0), ("c", 0), ("d", 5), ("e", 0), ("f", 5)]
        tasks = [asyncio.create_task(visit(name, priority)) for name, priority in names]
        await asyncio.sleep(0)
        assert came == ["a", "b"]
        tasks[4].cancel()
        await asyncio.wait(tasks)
        return came

    assert asyncio.run(go()) == ["a", "b", "d", "f", "c"]
