"""MZHybrid: each kind of traffic has its own codec, and lossless ones save bytes without changing a result."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest

from runtime.worker.exact import check_exact, plan_of
from runtime.worker.networks import bigram
from runtime.worker.pipelines import BASE, Steps, largest_difference, trained, virtual
from runtime.worker.test_tensor_parallel import FOUR_HEADS, stages
from shoal import cluster as clusters
from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.world import Payload, Tag, World
from shoal.errors import UserError
from shoal.job import load, recipes
from shoal.planners import Draft
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.world import VirtualWorld

pytestmark = pytest.mark.system

RECIPE = (*FOUR_HEADS, *recipes.load("mzhybrid").overrides)
DRAFT = Draft(routes=((4, stages("01", "2", cuts=(3,))), (3, stages("34", "5", cuts=(3,)))), micro=2)
Sent = dict[str, list[Payload]]


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    """The messages of a simulation by their kind of traffic, for `DRAFT`."""
    send = VirtualWorld.send
    result = defaultdict(list)

    async def noting(self: VirtualWorld, to: str, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        within = self.me[-1] + to[-1] in ("01", "10", "34", "43") and tag.kind in ("value", "gradient")
        kind = tag.part[-1] if tag.kind == "reduce" else tag.kind
        result["tensor-parallel" if within else kind].append(body)
        await send(self, to, tag, body, priority=priority)

    monkeypatch.setattr(VirtualWorld, "send", noting)
    return result


def test_only_gradients_between_replicas_are_lossy(job_file: Path, sent: Sent) -> None:
    job = load(job_file, RECIPE)
    plan = plan_of(job, clusters.local(6), DRAFT)
    trained(job, plan, 6, steps=1)
    assert lossy_activation_codecs(plan) == []
    assert {body.codec for body in sent["up"]} == {"int8/256"}
    for kind in ("value", "gradient", "tensor-parallel", "down"):
        assert {body.codec for body in sent[kind]} - {"dense"} == {"zstd/1"}, kind


def test_lossless_codecs_per_traffic_train_like_one_process(job_file: Path) -> None:
    check_exact(load(job_file, (*RECIPE, "mixing.codec=zstd")), clusters.local(6), DRAFT)


@pytest.mark.parametrize("mixing", ['"zero"', '"all-reduce"', '"local-sgd", period=1', '"gossip", topology="ring"'])
def test_a_lossless_codec_saves_bytes_and_changes_nothing(job_file: Path, sent: Sent, mixing: str) -> None:
    sets = (*BASE, bigram(), "plan.name=data-parallel", f"mixing={{name={mixing}}}")
    plain = virtual(Steps(job_file, sets, 2, steps=2))
    sent.clear()
    actual = virtual(Steps(job_file, (*sets, "mixing.codec=zstd"), 2, steps=2))
    assert all(largest_difference({peer: actual[peer]}, plain[peer]) < 1e-12 for peer in plain)
    assert any(body.codec == "zstd/1" and body.tensors[0].itemsize == 1 for kind in sent.values() for body in kind)


@pytest.mark.parametrize(("key", "codec"), [("gather_codec", "int8"), ("codec", "top-k/0.01")])
def test_zero_refuses_codecs_that_it_cannot_correct(job_file: Path, key: str, codec: str) -> None:
    with pytest.raises(UserError, match=f"mixing.{key}"):
        Steps(job_file, (*BASE, "mixing.name=zero", f'mixing.{key}="{codec}"'), 2).plan()


@pytest.mark.parametrize("mixing", ['"hi-top-k-comm"', '"homomorphic"', '"zero", codec="int8", gather_codec="zstd"'])
def test_timing_mode_counts_the_bytes_that_are_sent_or_their_bound(job_file: Path, mixing: str) -> None:
    steps = Steps(job_file, (*BASE, bigram(), "run.steps=1", "plan.name=data-parallel", f"mixing={{name={mixing}}}"), 3)
    job = steps.loaded()
    plan = steps.plan()
    totals = list[int]()

    async def program(world: World) -> int:
        await assemble(world, job, plan).trainer.step(0)
        return world.sent_bytes

    for numeric in (True, False):
        totals.append(sum(Simulation(steps.cluster(), numeric=numeric).run(program).values()))
    assert totals[0] < totals[1] if "zstd" in mixing else totals[0] == totals[1]
