"""Codecs follow what the links prove to be, and everybody learns of it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from runtime.worker.networks import bigram
from runtime.worker.pipelines import BASE, route
from shoal import compress
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.decisions import to_payload
from shoal.core.plan import Plan
from shoal.core.world import Payload, Peer, Tag, World
from shoal.errors import BadMessage
from shoal.job import Job, load
from shoal.planners import Draft, Estimator
from shoal.planners._problem import pose
from shoal.planners._write_out import write_out
from shoal.runtime.hooks.adaptive_codecs import CODECS
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation
from shoal.utils.trace import Event
from worlds.clusters import flat

pytestmark = pytest.mark.system

FAST, SLOW = 1e8, 1e6
SETS = (bigram(layers=2, width=64), "data.sequence=16", "batch={size=8, micro=4}")
ADAPTIVE = 'compress={policy="adaptive", factor=20.0, every=2}'


def line(first: float, second: float) -> Cluster:
    """p0000 – p0001 – p0002 with these bandwidths; the ends are joined by a fast link."""
    rates = {(0, 1): first, (1, 2): second}
    return flat(3, flops=1e10, link=lambda a, b: (1e-4, rates.get((min(a, b), max(a, b)), FAST)))


def planned(job: Job, cluster: Cluster) -> Plan:
    loaded = loading.load(job)
    problem = pose(job, cluster, loading.capture(job, loaded))
    share, stages = route(8, [0, 1, 2], [1, 2], len(problem.graph.layers))
    named = tuple(type(s)(s.device.replace("worker-", "p000"), s.layers) for s in stages)
    draft = Draft(routes=((share, named),), micro=4)
    return write_out(job, problem, draft, Estimator(problem)(draft), model=loaded.model)


def run(job: Job, plan: Plan, cluster: Cluster, steps: int = 8, wrap: Any = None) -> tuple[dict[str, Any], list[Event]]:
    async def program(world: World) -> list[Tensor]:
        seen: Any = wrap(world) if wrap is not None else world
        parts = assemble(seen, job, plan)
        for t in range(steps):
            await parts.trainer.step(t)
        await parts.mixing.settle()
        assert parts.loaded is not None
        return [p.detach().clone() for p in parts.loaded.model.parameters()]

    simulation = Simulation(cluster, seed=job.run.seed, threads=1)
    results = simulation.run(program, peers=plan.peers)
    return results, [e for trace in simulation.traces.values() for e in trace.events if e.kind == "codecs"]


@pytest.fixture
def job(job_file: Path) -> Job:
    return load(job_file, (*BASE, *SETS, ADAPTIVE))


def test_the_plan_compresses_the_link_that_is_known_to_be_slow(job: Job) -> None:
    plan = planned(job, line(FAST, SLOW))
    assert set(plan.codecs) == {"p0001>p0002", "p0002>p0001"}


def test_compression_moves_to_the_link_that_proves_slow(job: Job) -> None:
    """Planned with the first link slow, run with the second: two looks later the codecs have changed sides."""
    plan = planned(job, line(SLOW, FAST))
    truth = line(FAST, SLOW)
    assert set(plan.codecs) == {"p0000>p0001", "p0001>p0000"}
    _, events = run(job, plan, truth)
    assert [event.fields["step"] for event in events] == [1, 3, 5, 7] and {e.peer for e in events} == {"p0000"}
    last = events[-1].fields["codecs"]
    ratio = {link: getattr(compress.parse(name), "ratio", 1.0) for link, name in last.items()}
    assert ratio["p0001>p0002"] < 0.2 and ratio["p0001>p0002"] == ratio["p0002>p0001"]


def test_codecs_barely_change_if_the_planned_speeds_are_right(job: Job) -> None:
    cluster = line(FAST, SLOW)
    plan = planned(job, cluster)
    _, events = run(job, plan, cluster)
    last = {link: name for link, name in events[-1].fields["codecs"].items() if name != "none"}
    assert set(last) == set(plan.codecs)
    for link, name in plan.codecs.items():
        assert getattr(compress.parse(last[link]), "ratio", 1.0) == pytest.approx(
            getattr(compress.parse(name), "ratio", 1.0), rel=0.5
        )


def test_the_same_run_twice_has_the_same_bits_and_choices(job: Job) -> None:
    plan = planned(job, line(SLOW, FAST))
    truth = line(FAST, SLOW)
    (one, choices) = run(job, plan, truth)
    (two, again) = run(job, plan, truth)
    assert [e.fields for e in choices] == [e.fields for e in again]
    assert all(torch.equal(a, b) for peer in one for a, b in zip(one[peer], two[peer], strict=True))


class Lying:
    """A world in which one peer's messages about codecs are replaced."""

    def __init__(self, world: World, liar: Peer, body: Payload) -> None:
        self._world = world
        self._liar = liar
        self._body = body

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        lied = self._world.me == self._liar and tag.kind == CODECS
        await self._world.send(to, tag, self._body if lied else body, priority=priority)


@pytest.mark.parametrize(
    ("liar", "payload"),
    [
        ("p0001", {"seconds": {"p0002": "long"}}),
        ("p0001", {"seconds": {"p0002": -1.0}}),
        ("p0002", {"seconds": {"p0001": float("nan")}}),
        ("p0002", {"minutes": {}}),
        ("p0000", {"codecs": ["none"]}),
        ("p0000", {"codecs": {"p0001>p0002": 3}}),
        ("p0000", {"codecs": {"p0001>p0002": "zip"}}),
        ("p0000", {"codecs": {"p0001>p0002": "top-k/7"}}),
    ],
)
def test_malformed_codec_messages_are_refused(job: Job, liar: str, payload: dict[str, Any]) -> None:
    plan = planned(job, line(FAST, SLOW))
    cluster = line(FAST, SLOW)
    with pytest.raises(BadMessage, match=rf"peer '{liar}' at step 1: {CODECS}: (not readable|.*codec '(zip|top-k/7)')"):
        run(job, plan, cluster, 2, lambda world: Lying(world, liar, to_payload(payload)))
