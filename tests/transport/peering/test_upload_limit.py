"""The upload limit in virtual time, and between endpoints on loopback."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from itertools import cycle

import pytest
import torch

from shoal.simulation.virtual.clock import VirtualLoop
from shoal.transport import URGENT
from shoal.transport.peering.upload_limit import CLOCK_BYTES, UploadLimit
from transport.peering.ends import begin, ends, key, run, until

RATE = 125e3


class Worker:
    """One process. Its packets are 8 % larger than its writes, and it sends heartbeats worth 10 % of the limit."""

    def __init__(self, clock: memoryview, per_second: Counter[int]) -> None:
        self.limit = UploadLimit(RATE, clock)
        self._per_second = per_second
        self._sent_bytes = 0

    def _transmit(self, nbytes: int) -> None:
        self._sent_bytes += nbytes
        self._per_second[int(asyncio.get_running_loop().time())] += nbytes

    async def write(self, data: memoryview) -> None:
        self._transmit(int(1.08 * len(data)))

    async def flood(self, draw: random.Random) -> None:
        while True:
            await self.limit.write(self.write, memoryview(bytes(draw.choice([100, 3000, 1 << 20]))))

    async def beat(self) -> None:
        while True:
            await asyncio.sleep(0.25)
            self._transmit(int(0.25 * 0.1 * RATE))
            self.limit.reconcile(self._sent_bytes)


def test_two_workers_with_many_connections_share_the_limit_in_every_minute() -> None:
    per_second = Counter[int]()

    async def test() -> float:
        clock = memoryview(bytearray(CLOCK_BYTES))
        workers = [Worker(clock, per_second) for _ in range(2)]
        tasks = [asyncio.create_task(worker.beat()) for worker in workers]
        await asyncio.sleep(30)  # idle time is not saved up
        tasks += [asyncio.create_task(worker.flood(random.Random(n))) for worker in workers for n in range(31)]
        await asyncio.sleep(90)
        loop = asyncio.get_running_loop()
        began = loop.time()
        await workers[0].limit.write(workers[0].write, memoryview(bytes(500)))
        for task in tasks:
            task.cancel()
        return loop.time() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(test()) < 0.1  # a short message does not queue
    for first in range(30, 60):
        assert sum(per_second[second] for second in range(first, first + 60)) / 60 == pytest.approx(RATE, rel=0.02)


def test_a_transfer_makes_up_for_the_pauses_of_a_busy_processor() -> None:
    async def test() -> float:
        pauses_s = cycle([0.0] * 9 + [0.15])
        loop = asyncio.get_running_loop()
        await UploadLimit(RATE).write(lambda data: asyncio.sleep(next(pauses_s)), memoryview(bytes(int(10 * RATE))))
        return loop.time()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(test()) == pytest.approx(10, rel=0.02)


@pytest.mark.system
def test_heartbeats_overtake_what_the_limit_holds_back() -> None:
    async def test() -> None:
        sender = await begin("a", "b", upload_limit=UploadLimit(1000.0))
        receiver = await begin("b", "a")
        sender.links.seek("b", receiver.links.address)
        await sender.told.get()
        bulk = asyncio.create_task(sender.send("b", torch.zeros(1 << 16)))  # it would take four minutes
        for step in range(200):  # which take more than the limit allows in a minute
            await sender.send("b", torch.zeros(100), step=step, priority=URGENT)
            assert (await receiver.frames.get())[1].tag.step == step
        assert not bulk.done()
        await until(lambda: receiver.links.traffic().received_bytes > 80_000)
        assert 80_000 < sender.links.traffic().sent_bytes < 4 << 16
        await asyncio.gather(sender.links.close(0.0), receiver.links.close(0.0), bulk, return_exceptions=True)

    run(test())


@pytest.mark.system
def test_what_is_forwarded_for_others_keeps_to_the_limit() -> None:
    async def test() -> None:
        forwarder = await begin("f", "a", "b", upload_limit=UploadLimit(RATE))
        async with ends("a", "b", meet=False, known=["f"]) as peers:
            for end in peers.values():
                end.links.seek("f", forwarder.links.address)
                await asyncio.gather(end.told.get(), forwarder.told.get())
            to_forwarder = peers["a"].links._connections["f"]
            tunnel = await peers["a"].links._forwarding.find(key("b"), [to_forwarder])
            assert tunnel is not None
            loop = asyncio.get_running_loop()
            began = loop.time()
            tunnel._waiting += (b"\x03\xe8" + bytes(1000)) * 125  # a second's worth of packets
            tunnel._packet.set()
            await until(lambda: peers["b"].links.traffic().received_bytes > RATE)
            assert loop.time() - began > 0.8
        await forwarder.links.close(0.0)

    run(test())
