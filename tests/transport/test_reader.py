"""Whatever comes, a reader makes a frame of it or says what is wrong, and takes no more memory than was announced."""

from __future__ import annotations

import asyncio
import math
import random
from typing import Any

import pytest
import torch

from shoal.core.world import Payload, Tag, dense
from shoal.transport import Frame, Limits, Malformed
from shoal.transport.frame import PREFIX, flat_bytes, pack
from shoal.transport.reader import Reader
from soak import some

LIMITS = Limits(header_bytes=4096, payload_bytes=1 << 16, tensors=8)
BATCH = 250
DTYPES = [torch.float32, torch.bfloat16, torch.bool, torch.int64, torch.complex64, torch.uint8]
WORDS = ["-1", "0", "1e400", "9" * 30, "2.5", "null", "true", "[]", "[[]]", '""', '"x"', "{}", '"\\ud800"', "[" * 40]


class Over(Exception):
    """There is no more."""


def frame(draw: random.Random) -> Frame:
    tensors = tuple(
        torch.ones([draw.randrange(4) for _ in range(draw.randrange(4))], dtype=draw.choice(DTYPES))
        for _ in range(draw.randrange(4))
    )
    part = tuple(draw.choice([0, -1, 2**70, "é", ("x", (1,))]) for _ in range(draw.randrange(3)))
    return Frame(Tag(draw.choice(["x", "mix", ""]), draw.randrange(-5, 5), part), Payload(tensors, draw.randrange(99)))


def packed(frame: Frame) -> bytes:
    head, flat = pack(frame)
    return head + b"".join(part.numpy().tobytes() for part in flat)


def spoilt(whole: bytes, draw: random.Random) -> bytes:
    """`whole` with something wrong in it: in its bytes, in its lengths or in a word of its header."""
    at = draw.randrange(len(whole))
    match draw.randrange(6):
        case 0:
            return whole[:at]
        case 1:
            return whole[:at] + draw.randbytes(draw.randrange(1, 9)) + whole[at + draw.randrange(9) :]
        case 2:
            return whole[:at] + whole[draw.randrange(len(whole)) :]
        case 3:
            lengths = [draw.choice([0, 1, 7, 4096, 2**16, 2**31, 2**32 - 1]) for _ in range(2)]
            return PREFIX.pack(whole[:4], *lengths) + whole[PREFIX.size :]
        case _:
            _, header, payload = PREFIX.unpack(whole[: PREFIX.size])
            text = whole[PREFIX.size : PREFIX.size + header].decode()
            places = [k for k, letter in enumerate(text) if letter in '0123456789"[]{}:,']
            first = draw.choice(places)
            text = text[:first] + draw.choice(WORDS) + text[first + draw.randrange(4) :]
            said = text.encode(errors="surrogatepass")
            return PREFIX.pack(whole[:4], len(said), payload) + said + whole[PREFIX.size + header :]


async def read(stream: bytes, draw: random.Random) -> list[Frame]:
    """The frames in `stream`, which comes in pieces."""
    at = 0

    async def receive(into: memoryview) -> int:
        nonlocal at
        piece = stream[at : at + min(len(into), draw.choice([1, 17, 300, 4096]))]
        if not piece:
            raise Over
        into[: len(piece)] = piece
        at += len(piece)
        return len(piece)

    reader, frames = Reader(receive, limits=LIMITS), []
    try:
        while True:
            frames.append(await reader.frame())
    except Over, Malformed:
        return frames


def same(one: Frame, other: Frame) -> bool:
    mine, theirs = one.body.tensors, other.body.tensors
    return (one.tag, one.purpose, one.body.nbytes, [t.shape for t in mine], [t.dtype for t in mine]) == (
        *(other.tag, other.purpose, other.body.nbytes, [t.shape for t in theirs], [t.dtype for t in theirs]),
    ) and all(torch.equal(flat_bytes(a), flat_bytes(b)) for a, b in zip(mine, theirs, strict=True))


@pytest.mark.parametrize("seed", some(range(480), 1))
def test_any_bytes_are_frames_or_malformed(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of `BATCH` streams has a good frame, a spoilt one, and another."""
    draw, taken, make = random.Random(seed), [0], torch.empty

    def empty(shape: Any, **options: Any) -> torch.Tensor:
        taken[0] += math.prod(shape) * options["dtype"].itemsize
        return make(shape, **options)

    monkeypatch.setattr(torch, "empty", empty)

    async def test() -> None:
        for _ in range(BATCH):
            good = frame(draw)
            stream = packed(good) + spoilt(packed(frame(draw)), draw) + packed(frame(draw))
            taken[0] = 0
            frames = await read(stream, draw)
            assert same(frames[0], good)
            assert taken[0] <= (len(frames) + 1) * LIMITS.payload_bytes

    asyncio.run(test())


@pytest.mark.parametrize("nbytes", [3_000, 70_000, 1_000_000])
@pytest.mark.parametrize("bytes_per_s", [1e5, 12.5e6, 125e6])
def test_a_slow_link_is_read_in_batches_and_no_later(
    nbytes: int, bytes_per_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Packets of 1,400 bytes arrive evenly, on a virtual clock."""
    sent = Frame(Tag("big"), dense(torch.arange(nbytes // 4, dtype=torch.int32)))
    stream, now, at, reads, pauses = packed(sent), 0.0, 0, 0, list[float]()
    packet_s, packets = 1400 / bytes_per_s, -(-len(stream) // 1400)

    async def receive(into: memoryview) -> int:
        nonlocal now, at, reads
        now = max(now, (at // 1400 + 1) * packet_s)
        piece = stream[at : min(at + len(into), int(now / packet_s + 1e-6) * 1400)]
        into[: len(piece)] = piece
        at, reads = at + len(piece), reads + 1
        return len(piece)

    async def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        pauses.append(seconds)

    async def test() -> Frame:
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
            patch.setattr(asyncio, "sleep", sleep)
            return await Reader(receive).frame()

    assert same(asyncio.run(test()), sent) and now == pytest.approx(packets * packet_s)
    if bytes_per_s == 125e6:
        assert not pauses
    if (nbytes, bytes_per_s) == (1_000_000, 12.5e6):
        assert reads < packets / 7


def read_in_turn(rates: list[float], monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, float]]:
    """The reads and the delay of a 250 kB frame at each of these rates, on a virtual clock."""
    sent = Frame(Tag("big"), dense(torch.arange(62_500, dtype=torch.int32)))
    stream = packed(sent)
    now = packet_s = 0.0
    at = reads = 0

    async def receive(into: memoryview) -> int:
        nonlocal now, at, reads
        now = max(now, (at // 10_000 + 1) * packet_s)
        piece = stream[at : min(at + len(into), int(now / packet_s + 1e-6) * 10_000)]
        into[: len(piece)] = piece
        at += len(piece)
        reads += 1
        return len(piece)

    async def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    async def test() -> list[tuple[int, float]]:
        nonlocal now, at, reads, packet_s
        reader = Reader(receive, longest_pause_s=0.025, remembers_rate=True)
        results = []
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
            patch.setattr(asyncio, "sleep", sleep)
            for rate in rates:
                now = 0.0
                at = reads = 0
                packet_s = 10_000 / rate
                assert same(await reader.frame(), sent)
                results.append((reads, now - 26 * packet_s))
        return results

    return asyncio.run(test())


@pytest.mark.parametrize("rate", [1.25e6, 6.25e6])
def test_a_known_rate_halves_the_reads_without_a_delay(rate: float, monkeypatch: pytest.MonkeyPatch) -> None:
    (first_reads, _), *later = read_in_turn([rate] * 3, monkeypatch)
    assert all(reads <= first_reads / 2 and delay_s < 1e-9 for reads, delay_s in later)


def test_a_link_that_has_become_faster_delays_one_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    delays = [delay_s for _, delay_s in read_in_turn([1e4, 1e8, 1e8], monkeypatch)]
    assert delays == pytest.approx([0.0, 0.2, 0.0], abs=0.005)
