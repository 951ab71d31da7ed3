"""Pools with ``compress.compact``: few bits per activation, the fallback to more, and rounded checkpoints."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

import miniature
from runtime.worker.test_pooled_faults import Ran
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.compress import parse
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.state import checkpoint, merge
from shoal.core.world import World
from shoal.elastic.stages import placement, pool_compaction, resharding
from shoal.job import Job, load
from shoal.preparation.defaults import open_defaults
from shoal.runtime.hooks import codec_check
from shoal.runtime.worker import RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

A, B, C = "pc-0", "pc-1", "pc-2"
SETTINGS = (
    'plan.execution="modules"',
    'model.adapt.targets=["v_proj"]',
    "model.adapt.rank=64",
)


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The job's file. Its adapter counts as slow to copy, and each set of members is planned for once."""
    plans: dict[str, Plan] = {}
    planned = placement.planned

    def cached(job: Job, cluster: Cluster) -> Plan:
        key = repr((job.compress, job.plan, cluster.devices))
        if key not in plans:
            plans[key] = planned(job, cluster)
        return plans[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(placement, "planned", cached)
        patch.setattr(pool_compaction, "SLOW_COPY_S", 0.1)
        yield miniature.write_job(tmp_path_factory.mktemp("pretrained"), outliers=True)


def train(path: Path, root: Path, *overrides: str, faults: tuple[Fault, ...] = (), resume: bool = False) -> Ran:
    """Two members begin, each with a folder of its own."""
    job = open_defaults(load(path, [*SETTINGS, *overrides]))
    cluster = clusters.load(miniature.write_cluster(path.parent, "1 Mbps", count=3))
    plan = placement.planned(job, replace(cluster, devices=cluster.devices[:2]))
    ran = Ran()

    async def program(world: World) -> None:
        ran.outcomes[world.me] = await work(
            world,
            job,
            plan,
            folder=RunFolder(root / world.me).make(),
            cluster=cluster,
            resume=resume,
            tell=lambda report: ran.told.append((world.me, report)),
        )

    simulation = Simulation(cluster, faults=faults, open=True, seed=job.run.seed, threads=1, peer_deadline=0.5)
    simulation.run(program, peers=(A, B))
    ran.seconds = simulation.now
    return ran


@cache
def held_out_loss(path: Path, name: str, *, samples: int = 4, micro: int = 2) -> float:
    """Of the published model, with the codec applied by a hook."""
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(path.with_name("model"))
    codec = parse(name)
    model.model.norm.register_forward_pre_hook(lambda _, x: (codec.decode(codec.encode(x[0]), x[0]), *x[1:]))
    held_out = loading.load_corpus(load(path)).held_out
    batches = [held_out.batch(range(start, start + micro)) for start in range(0, samples, micro)]
    with torch.no_grad():
        losses = [torch.nn.functional.cross_entropy(model(x).logits.flatten(0, 1), y.flatten()) for x, y in batches]
    return float(sum(losses)) / len(losses)


def saved(root: Path, peer: str) -> dict[str, Tensor]:
    return merge.merged(cast(Any, checkpoint.newest(root / peer / "checkpoints")))[0]


def are_equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[key], b[key]) for key in a)


def test_evaluations_use_the_checked_codec(path: Path, tmp_path: Path) -> None:
    ran = train(path, tmp_path)
    plan = Plan.from_json((tmp_path / A / "epochs/0001/plan.json").read_text())
    assert (plan.micro, plan.schedule) == (1, "deep-1f1b")
    (report,) = ran.fields(A, "compression")
    assert report["codecs"] == ["standardised/4"] and not report["harmful"] and not ran.fields(A, "note")
    assert report["exact"] == pytest.approx(held_out_loss(path, "none", samples=2), rel=1e-3)
    assert report["compressed"] == pytest.approx(held_out_loss(path, "standardised/4", samples=2, micro=1), rel=1e-5)
    assert ran.fields(A, "eval")[0]["loss"] == pytest.approx(held_out_loss(path, "standardised/4"), rel=1e-5)


@pytest.mark.parametrize(
    ("harmful_checks", "change", "codec"), [(1, -1.0, "standardised/6"), (2, 1.0, "rotated/8"), (3, 1.0, "none")]
)
def test_a_harmful_codec_gives_way_to_more_bits(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, harmful_checks: int, change: float, codec: str
) -> None:
    """A loss that is lower only through the codec counts too, since the export has none."""
    compare = codec_check.CodecFallback._compare
    harmful = {"standardised/4": 1, "standardised/6": 2, "rotated/8": 3}

    async def exaggerated(self: Any, *arguments: Any) -> tuple[float, float]:
        exact, compressed = cast(Any, await compare(self, *arguments))
        return exact, compressed + change * (harmful[self._codecs[0]] <= harmful_checks)

    monkeypatch.setattr(codec_check.CodecFallback, "_compare", exaggerated)
    ran = train(path, tmp_path, "run.steps=1")
    assert [report["codecs"] for report in ran.fields(B, "compression")] == [[codec]] * (codec != "none")
    assert len(ran.fields(B, "note")) == harmful_checks
    assert ran.fields(B, "eval")[0]["loss"] == pytest.approx(held_out_loss(path, codec), rel=1e-5)


def test_members_store_the_same_rounded_checkpoint_for_a_fraction_of_the_traffic(path: Path, tmp_path: Path) -> None:
    compact = train(path, tmp_path / "compact")
    exact = train(path, tmp_path / "exact", "compress.compact=false", "compress.both_losses=false")
    assert "compressed_loss" not in compact.fields(A, "eval")[-1]
    assert compact.outcomes[A].sent_bytes < 0.5 * exact.outcomes[A].sent_bytes
    assert compact.outcomes[A].eval_loss == pytest.approx(exact.outcomes[A].eval_loss, abs=0.01)
    assert exact.fields(A, "eval")[0]["loss"] == pytest.approx(held_out_loss(path, "none"), rel=1e-5)
    for name, is_rounded in (("compact", True), ("exact", False)):
        state = saved(tmp_path / name, A)
        assert are_equal(state, saved(tmp_path / name, B))
        weights = [value for key, value in state.items() if key.startswith("model/")]
        assert all(torch.equal(value, value.bfloat16().float()) for value in weights) == is_rounded


def test_training_goes_on_while_two_checkpoints_are_copied(path: Path, tmp_path: Path) -> None:
    ran = train(path, tmp_path, "run.steps=3", "run.checkpoint_every=1")
    order = [(report.kind, report.fields.get("step")) for peer, report in ran.told if peer == A]
    assert order.index(("step", 3)) < order.index(("checkpoint", 2)) < order.index(("checkpoint", 3))
    assert order.index(("step", 2)) < order.index(("checkpoint", 1))
    assert are_equal(saved(tmp_path, A), saved(tmp_path, B))


def test_a_compact_pool_survives_a_join_and_a_failure(path: Path, tmp_path: Path) -> None:
    settings = ("run.steps=12", "run.checkpoint_every=4")
    undisturbed = train(path, tmp_path / "undisturbed", *settings)
    seconds = {report["step"]: report["seconds"] for report in undisturbed.fields(A, "step")}
    ran = train(path, tmp_path, *settings, faults=(Arrive(C, at=seconds[2]), Crash(B, at=seconds[11])))
    assert ran.fields(A, "plan")[-1]["layers"].keys() == {A, C}
    assert ran.fields(A, "plan")[-1]["step"] >= 4
    assert ran.outcomes[A].eval_loss == pytest.approx(undisturbed.outcomes[A].eval_loss, abs=0.01)
    assert are_equal(saved(tmp_path, A), saved(tmp_path, C))


def test_a_compact_pool_resumes_with_a_member_that_has_lost_its_folder(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inflated = Mock(wraps=resharding.inflated)
    monkeypatch.setattr(resharding, "inflated", inflated)
    train(path, tmp_path / "resumed", "schedule.name=constant")
    shutil.rmtree(tmp_path / "resumed" / A)
    resumed = train(path, tmp_path / "resumed", "schedule.name=constant", "run.steps=4", resume=True)
    undisturbed = train(path, tmp_path / "undisturbed", "schedule.name=constant", "run.steps=4")
    assert resumed.fields(A, "start")[0]["first_step"] == 2 and inflated.called
    assert resumed.outcomes[A].eval_loss == pytest.approx(undisturbed.outcomes[A].eval_loss, abs=0.005)


def test_every_member_of_a_pool_with_a_named_codec_reports_both_losses(path: Path, tmp_path: Path) -> None:
    ran = train(path, tmp_path, "compress.name=int4", "optimizer.lr=1e-12")
    for member in (A, B):
        last = ran.fields(member, "eval")[-1]
        assert last["loss"] == pytest.approx(held_out_loss(path, "none"), rel=1e-4)
        assert last["compressed_loss"] == pytest.approx(held_out_loss(path, "int4"), rel=1e-4)
