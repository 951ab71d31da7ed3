"""Workers and wrapped loops as on GPUs: no stream touches what another one still writes, nor writes what it reads; and
no tensor of the host meets one of the device."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

from gpu.places import CARD
from gpu.races import WatchedGpu, watched
from runtime.worker.programs import Train
from shoal import DecentralizedDataParallel
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import planning
from shoal.worlds.process import run_process
from wrapper.loops import WAITS, Loops


def train(rank: int, job: Path, overrides: tuple[str, ...]) -> list[str]:
    """What was found at one of two workers of a job, which is evaluated and saved on the way."""
    worker = Train(job, (*SMALL, *overrides), 2, folder=job.parent / f"watched-{rank}")
    peers = ("worker-0", "worker-1")
    planning.plan(load(job, worker.overrides), clusters.local(2))  # what is captured is kept, and was no computation
    with watched() as found:
        run_process(worker, me=peers[rank], peers=peers, seed=1234, device=CARD, **WAITS)
    return found[:3]


def loop(rank: int, mixing: str) -> list[str]:
    """The same of a wrapped loop, which looks at the mean on the way."""
    torch.manual_seed(0)
    with watched() as found:
        model = nn.Sequential(nn.Linear(8, 32), nn.BatchNorm1d(32), nn.Linear(32, 4)).to(CARD)
        optimizer = torch.optim.AdamW(model.parameters())
        with DecentralizedDataParallel(model, optimizer, mixing=mixing, bucket_bytes=1024, **WAITS) as ddp:
            for t in range(4):
                optimizer.zero_grad()
                ddp(torch.randn(16, 8).to(CARD)).square().mean().backward()
                optimizer.step()
                if t == 2:
                    ddp.mean_model()(torch.randn(2, 8).to(CARD))
                    with ddp.averaged():
                        ddp(torch.randn(4, 8).to(CARD))
            ddp.load_training_state(ddp.training_state())
    return found[:3]


SMALL = (
    "model.args={vocab=256, layers=1, width=16, heads=2}",
    "batch.size=4",
    "run.steps=2",
    "run.eval_every=1",
    "run.eval_batches=1",
    "run.checkpoint_every=1",
    "run.sample=0",
)
GOSSIP = 'mixing={name="gossip", bucket="8 KiB", topology="ring"}'
DELTAS = 'mixing={name="adaptive", bucket="8 KiB", period=1, momentum=0.5}'
JOBS = {
    "pipeline": ('plan={name="even", recompute=true}',),
    "all-reduce": (),
    "lean": ('optimizer.name="muon"', 'memory={name="lean", offload_weights=true}', DELTAS, "batch.micro=1"),
    "gossip": (GOSSIP,),
    "choco": ('mixing={name="choco", topology="ring", codec="top-k/0.1"}',),
    "power-sgd": ('mixing={name="power-sgd"}',),
    "pipe-sgd": ('mixing={name="pipe-sgd"}',),
    "parameter-server": ('mixing={name="parameter-server"}',),
    "zero-bubble": ('plan={name="even", schedule="zero-bubble"}', 'compress={name="top-k", ratio=0.25}'),
}


def quick(names: dict[str, object] | list[str]) -> list[object]:
    """The first one; the others are slow."""
    return [pytest.param(name, marks=[pytest.mark.slow] if n else []) for n, name in enumerate(names)]


@pytest.mark.system
@pytest.mark.parametrize("kind", quick({**JOBS}))
def test_no_race_in_a_job(loops: Loops, job_file: Path, kind: str) -> None:
    for found in loops.run(2, train, job_file, JOBS[kind]):
        assert not found, found[0] if isinstance(found, list) else found


@pytest.mark.system
@pytest.mark.parametrize("mixing", quick(["gossip", "all-reduce", "local-sgd", "one-bit-adam"]))
def test_no_race_in_a_wrapped_loop(loops: Loops, mixing: str) -> None:
    for found in loops.run(2, loop, mixing):
        assert not found, found[0] if isinstance(found, list) else found


# What the tests above rely on: races and meetings are found.


def test_tensors_of_two_places_that_meet_are_found() -> None:
    with watched() as found:
        card, host = torch.ones(3, device=CARD), torch.ones(3)
        results = [card + 1.0, host.to(CARD) + card, card.cpu() + host, card.clone().copy_(host), card + host.sum()]
        assert not found and len(results) == 5
        torch.stack([card, host])
        card.numpy()
    assert [text.split()[0] for text in found] == ["stack", "numpy"]


def test_a_read_that_does_not_follow_the_write_is_found() -> None:
    with watched() as found:
        gpu = WatchedGpu.last
        x = torch.zeros(10)
        event = gpu.event()
        with gpu.inside():
            gpu.follow(event)
            x.add_(1)
        assert not found
        x.sum()
        assert len(found) == 1 and "data race" in found[0]


@pytest.mark.parametrize("told", [True, False])
def test_memory_that_is_let_go_too_soon_is_found(told: bool) -> None:
    with watched() as found:
        gpu = WatchedGpu.last
        x = torch.zeros(10)
        event = gpu.event()
        with gpu.inside():
            gpu.follow(event)
            y = x + 1
            if told:
                gpu.take([x])
            del x
            y.add_(1)
        assert [text[:6] for text in found] == ([] if told else ["let go"])
