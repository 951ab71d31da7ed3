"""What `shoal.devices.gpu` asks of a real GPU, and copies through page-locked memory."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest
import torch

from shoal.devices.gpu import Gpu, Number, total
from shoal.transport.staging import Staging

pytestmark = pytest.mark.gpu

SLEEP = 200_000_000
"""Cycles: about a tenth of a second."""


@pytest.fixture
def gpu(card: str) -> Gpu:
    return Gpu(torch.device(card))


def test_a_thread_that_enters_has_a_device_and_a_stream(gpu: Gpu) -> None:
    before = torch.cuda.current_stream(gpu.device)
    with gpu.inside():
        assert torch.cuda.current_device() == gpu.device.index
        assert torch.cuda.current_stream(gpu.device) not in (before, torch.cuda.default_stream(gpu.device))
    assert torch.cuda.current_stream(gpu.device) == before


def test_an_event_completes_when_the_device_reaches_it(gpu: Gpu) -> None:
    torch.cuda._sleep(SLEEP)
    event = gpu.event()
    assert not event.query()
    used = time.thread_time()
    event.synchronize()
    assert event.query()
    assert time.thread_time() - used < 0.05  # it waits asleep


def test_a_stream_follows_another(gpu: Gpu) -> None:
    x = torch.zeros(1000, device=gpu.device)
    with gpu.inside():
        torch.cuda._sleep(SLEEP)
        x.fill_(7.0)
        event = gpu.event()
    gpu.follow(event)
    assert float(x.sum()) == 7000.0


def test_staging_copies_both_ways_and_reuses_its_buffer(gpu: Gpu) -> None:
    """As on a card that does everything as late as it may: what was asked for last is what arrives."""

    async def swap() -> None:
        staging = Staging(gpu)
        for n in range(20):
            x = torch.zeros(1 << 20, device=gpu.device)
            torch.cuda._sleep(SLEEP // 20)
            x.fill_(float(n))
            async with staging.in_host("other", [x, x[:3].conj()], 0) as (host, few):
                assert host.is_pinned() and bool((host == n).all()) and few.tolist() == [n] * 3
                (back, *_) = await staging.to_device([host.clone().pin_memory()])
            assert back.device == gpu.device and float(back.sum()) == float(n) * (1 << 20)
        assert len(staging._buffers._free) == 1
        staging.close(1.0)

    with gpu.inside():
        asyncio.run(swap())
    assert not [thread for thread in threading.enumerate() if thread.name in ("to host", "to device")]


def test_reading_a_number_does_not_wait_for_later_kernels(gpu: Gpu) -> None:
    x = torch.arange(5.0, device=gpu.device)
    numbers = [Number(value) for value in x]
    torch.cuda._sleep(SLEEP)
    assert total(numbers) == 10.0
    assert not torch.cuda.current_stream().query(), "it has waited for the sleeping kernel"
