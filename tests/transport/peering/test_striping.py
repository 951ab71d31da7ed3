"""Several streams as one: every byte comes once, in order, whatever pieces are written and read."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from shoal.transport.peering import striping
from shoal.transport.peering.striping import StripedStream, needed


class Stream:
    """One of the engine's, which holds `room` bytes."""

    def __init__(self, room: int) -> None:
        self.held, self.over, self.room, self.news = bytearray(), False, room, asyncio.Condition()

    def send(self) -> Stream:
        return self

    recv = send

    async def write_all(self, piece: Any) -> None:
        async with self.news:
            for byte in bytes(piece):
                await self.news.wait_for(lambda: len(self.held) < self.room)
                self.held.append(byte)
                self.news.notify_all()

    async def finish(self) -> None:
        async with self.news:
            self.over = True
            self.news.notify_all()

    async def read(self, most: int) -> bytes:
        async with self.news:
            await self.news.wait_for(lambda: self.held or self.over)
            got = bytes(self.held[:most])
            del self.held[:most]
            self.news.notify_all()
            return got


@pytest.mark.parametrize("seed", range(6))
def test_bytes_keep_their_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(striping, "BLOCK_BYTES", draw.choice([1, 7, 64]))
    text = draw.randbytes(1000)

    async def test() -> bytes:
        streams = [Stream(draw.choice([3, 50])) for _ in range(1 + seed % 4)]
        one, other = StripedStream(streams), StripedStream(streams)

        async def write() -> None:
            rest = memoryview(text)
            while rest:
                length = draw.randrange(1, 200)
                await one.write(rest[:length])
                rest = rest[length:]
            await one.finish()

        async def read() -> bytes:
            whole = b""
            while got := await other.read(draw.randrange(1, 99)):
                whole += got
            return whole

        _, whole = await asyncio.gather(write(), read())
        return whole

    assert asyncio.run(test()) == text


def test_the_farther_the_more() -> None:
    assert [needed(seconds) for seconds in (0.0, 0.04, 0.1, 0.2, 9.0)] == [1, 1, 2, 4, 8]
