"""Fast links over NCCL. With ``SHOAL_TEST_DEVICE=cpu`` the same tests run over Gloo."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch

from gpu.jobs import PATIENT, STEPS
from runtime.worker.programs import Train
from shoal.core.world import Tag, Work, World, dense
from shoal.worlds.fast_links import Site
from worlds.processes import Crowd
from worlds.test_process_failures import arrive, lost

pytestmark = [pytest.mark.system, pytest.mark.gpu]

PEERS = ("worker-0", "worker-1")
SITE = Site(gloo=True)
MODEL = "model.args={vocab=256, layers=2, width=32, heads=2}"
JOBS = {
    "all-reduce": (),
    "offloaded all-reduce": ('memory={name="window"}',),
    "pipeline": ('plan={name="even"}',),
    "compressed pipeline": ('plan={name="even", schedule="zero-bubble"}', 'compress={name="int8"}'),
    "tensor-parallel": ('plan={name="megatron", tensor=2, pipeline=1}',),
}


@pytest.fixture(scope="module")
def crowd() -> Iterator[Crowd]:
    crowd = Crowd()
    yield crowd
    crowd.close()


@pytest.fixture
def devices(device: str, request: pytest.FixtureRequest) -> dict[str, torch.device]:
    names = ["cpu", "cpu"] if device == "cpu" else request.getfixturevalue("cards")
    return dict(zip(PEERS, map(torch.device, names), strict=True))


@dataclass(frozen=True)
class Measured:
    """Also returns the share of the sent bytes that went through the engine."""

    train: Train

    async def __call__(self, world: Any) -> Any:
        outcome = await self.train(world)
        return outcome.eval_loss, world.engine_bytes / world.sent_bytes


@pytest.mark.parametrize("kind", JOBS)
def test_a_job_learns_what_it_learns_through_host_memory(
    crowd: Crowd, job_file: Path, devices: dict[str, torch.device], kind: str
) -> None:
    program = Measured(Train(job_file, (*STEPS, MODEL, *JOBS[kind]), 2, islands=1))
    fast, staged = (crowd.run(program, PEERS, devices=devices, site=site, **PATIENT) for site in (SITE, None))
    for peer in PEERS:
        assert fast[peer].error is None and staged[peer].error is None, fast[peer].trace + staged[peer].trace
        assert fast[peer].value[1] > 0.5 and staged[peer].value[1] == 0
    assert fast[PEERS[0]].value[0] == pytest.approx(staged[PEERS[0]].value[0], rel=1e-5)


async def exchange(world: World, rounds: int = 50) -> list[float]:
    """Crossing sends of tensors that were just computed, and that are overwritten or freed as early as is allowed."""
    other, x, found = PEERS[world.me == PEERS[0]], torch.empty(1 << 22, device=world.device), []
    for t in range(rounds):
        x.fill_(t)  # on the event loop's stream
        await world.send(other, Tag("x", t), dense(x))
        x.fill_(-1.0)
        (got,) = (await world.recv(Tag("x", t), source=other)).body.tensors
        assert got.device == x.device
        found.append(await world.run(lambda got=got: float(got.min() + got.max()) / 2, Work("read", flops=1.0)))
    return found


def test_crossing_sends_follow_the_streams(crowd: Crowd, devices: dict[str, torch.device]) -> None:
    for ending in crowd.run(exchange, PEERS, devices=devices, site=SITE, **PATIENT).values():
        assert ending.value == [*range(50)], ending.trace


async def endless(world: World) -> None:
    x = torch.ones(1 << 22, device=world.device)
    await arrive(world)
    world.event("running")
    for t in range(10**9):
        await world.collective("sum", x.zero_(), world.peers, Tag("sum", t))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "suspended"])
def test_a_lost_rank_is_named_and_the_survivor_exits(
    crowd: Crowd, devices: dict[str, torch.device], number: int
) -> None:
    with crowd.begin(endless, PEERS, devices=devices, site=SITE, **PATIENT | {"peer_deadline": 10.0}) as launch:
        launch.until_running()
        launch.signal(PEERS[1], number)
        began = time.monotonic()
        (ending,) = launch.wait(PEERS[:1]).values()
        assert time.monotonic() - began < 30.0
        launch.discard(PEERS[1])
        assert lost(ending).peer == PEERS[1], ending.trace
        assert launch.dismiss(PEERS[0]) == 0
