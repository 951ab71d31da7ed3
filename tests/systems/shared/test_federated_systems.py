"""Wireless edge learning, FedFNN, FedDTL and CG-FedLLM in simulated runs of whole jobs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from runtime.worker.test_elastic_run import RUN
from runtime.worker.test_federated_run import notes, simulate
from shoal.core import loading
from shoal.core.world import Payload, Peer, Tag
from shoal.errors import UserError
from shoal.job import Job, load, recipes
from shoal.mixing.federated import GLOBAL
from shoal.planners import planning
from shoal.runtime.worker import RunFolder
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Arrive, Crash
from shoal.simulation.virtual.world import VirtualWorld
from shoal.systems.feddtl.feddtl import FedDTL
from task_jobs import write_images
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
Sent = list[tuple[Peer, Tag, tuple[Tensor, ...]]]
SHORT = {
    "wireless-edge": ("mixing.replan_every=4",),
    "fedfnn": ("mixing.period=1",),
    "cg-fedllm": ("mixing.period=2", "mixing.warmup=1", "mixing.fit_steps=3"),
    "feddtl": ("mixing.period=2", "mixing.supervised_rounds=1", "mixing.text_steps=2", "mixing.embeddings=4"),
}
IMAGES = """
model.args = { layers = 1, width = 16, heads = 2 }
data = { source = "images", files = ["pictures"], held_out = 0.25 }
batch = { size = 6, micro = 6 }
optimizer.lr = 0.01
schedule = { name = "constant", warmup = 0 }
run = { steps = 6, eval_batches = 1, threads = 1 }
"""


@pytest.fixture(scope="module")
def job_of(make_job: MakeJob, tmp_path_factory: pytest.TempPathFactory) -> MakeJob:
    folder = tmp_path_factory.mktemp("images")
    # Which images are held out depends on Pillow's bytes. An odd number is left, so the two classes always differ.
    write_images(folder / "pictures", 12)[0].unlink()
    (folder / "job.toml").write_text(IMAGES)

    def job_of(name: str, *more: str) -> Job:
        settings = (*recipes.load(name).overrides, *SHORT[name], *more)
        return (
            load(folder / "job.toml", settings) if name == "feddtl" else make_job(*RUN, "data.sequence=16", *settings)
        )

    return job_of


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    result = Sent()
    send = VirtualWorld.send

    async def sending(world: VirtualWorld, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        result.append((world.me, tag, tuple(tensor.clone() for tensor in body.tensors)))
        await send(world, to, tag, body, priority=priority)

    monkeypatch.setattr(VirtualWorld, "send", sending)
    return result


@pytest.mark.parametrize("name", SHORT)
def test_a_joiner_and_a_new_aggregator_end_with_one_model(job_of: MakeJob, name: str) -> None:
    job = job_of(name, "run.steps=20", 'run.peer_deadline="0.15 s"')
    faults = Arrive("p0003", 0.25), Crash("p0000", step=13)
    done, reports = simulate(job, 4, None, *faults, flops=5e6 if name == "feddtl" else 2e7, open=True)
    stayed = [done.outcomes[peer] for peer in ("p0001", "p0002", "p0003")]
    assert {(outcome.step, outcome.digest) for outcome in stayed} == {(20, stayed[0].digest)}
    changes = [report.fields for report in reports if report.kind == "members"]
    assert any(c["came"] == ["p0003"] for c in changes) and any(c["left"] == ["p0000"] for c in changes)
    assert stayed[0].eval_loss is not None and stayed[0].eval_loss < (1.0 if name == "feddtl" else 5.53)
    assert name != "cg-fedllm" or sum("autoencoder is trained" in text for text in notes(reports)) >= 2


@pytest.mark.parametrize("name", SHORT)
def test_timing_alone_can_be_simulated(job_of: MakeJob, name: str) -> None:
    done, _ = simulate(job_of(name, "run.steps=6"), 3, timing=True)
    assert {outcome.step for outcome in done.or_raise().outcomes.values()} == {6}


@pytest.mark.parametrize(
    ("name", "setting", "why"),
    [
        ("fedfnn", "secure=true", "learns from single members' updates"),
        ("cg-fedllm", "secure=true", "decodes each member's update"),
        ("feddtl", "secure=true", "embeddings and labels of single images"),
        ("feddtl", "privacy={clip=1, noise=1, epsilon=1}", "embeddings and labels of single images"),
    ],
)
def test_settings_that_would_defeat_privacy_are_refused(job_of: MakeJob, name: str, setting: str, why: str) -> None:
    with pytest.raises(UserError, match=f"mixing.{setting.partition('=')[0]}.*{why}"):
        simulate(job_of(name, f"mixing.{setting}"), 2)


@pytest.mark.parametrize("name", ["wireless-edge", "fedfnn", "cg-fedllm"])
def test_every_released_update_spends_the_privacy_budget(job_of: MakeJob, sent: Sent, name: str) -> None:
    done, reports = simulate(job_of(name, "mixing.privacy={clip=0.1, noise=2.0, epsilon=3.5}"), 2)  # for two rounds
    done.or_raise()
    assert "the run ends: 2 of 2 members have spent their privacy budget" in notes(reports)
    assert sum(tag.part[-1:] == ("update",) for _, tag, _ in sent) == 2


@pytest.mark.parametrize("secure", [False, True])
def test_devices_compute_the_allocated_batches_and_are_weighted_by_them(
    job_of: MakeJob, sent: Sent, secure: bool
) -> None:
    more = ("run.steps=6", "batch={size=48, micro=16}", "mixing.replan_every=9", f"mixing.secure={str(secure).lower()}")
    job = job_of("wireless-edge", *more)
    cluster = flat(3, latency=1e-3, bandwidth=5e5, flops=1e8, speed={2: 0.2})
    done = rehearse(job, cluster, planning.plan(job, cluster)).or_raise()
    (batches,) = (event.fields["batches"] for event in done.traces["p0000"].events if event.kind == "allocation")
    assert 3 * batches["p0002"] <= batches["p0000"]
    for peer, trace in done.traces.items():
        samples = [event.fields["weight"] / job.data.sequence for event in trace.events if event.kind == "step"]
        assert samples == [16, 16, 8, 8, batches[peer], batches[peer]]
        offers = [float(body[0]) for source, tag, body in sent if source == peer and tag.part[-1:] == ("offer",)]
        assert peer == "p0000" or offers == samples
    assert any(tag.part[-1:] == ("invitation",) for _, tag, _ in sent) == secure


def test_feddtl_averages_image_adapters_and_trains_the_text_tower_on_embeddings(
    job_of: MakeJob, sent: Sent, monkeypatch: pytest.MonkeyPatch
) -> None:
    uploads = list[tuple[Tensor, ...]]()
    weights = list[int]()
    ends = list[dict[str, Tensor]]()
    encode = FedDTL.encode

    def encoding(self: FedDTL, update: Tensor, t: int) -> Payload:
        body = encode(self, update, t)
        uploads.append(body.tensors)
        weights.append(self.context.samples)
        return body

    async def after_round(self: FedDTL, *_: Any, **__: Any) -> None:
        ends.append({name: x for block in self.blocks for name, x in block.pieces(block.mixing_state[GLOBAL])})
        ends.append({name: ends[-1][name] for name in self.shared.names})

    monkeypatch.setattr(FedDTL, "encode", encoding)
    monkeypatch.setattr(FedDTL, "after_round", after_round)
    job = job_of("feddtl", "run.steps=2", 'run.precision="float64"', 'data.clients={by="label"}')
    simulate(job, 2)[0].or_raise()
    assert weights[0] != weights[1]

    loaded = loading.load(job)
    result = ends[-1]
    model: Any = loaded.model
    image = [name for name in result if name.startswith("image.")]
    change = torch.cat([(result[name] - model.get_parameter(name)).flatten() for name in image])
    mean = sum(weight * upload[0] for weight, upload in zip(weights, uploads, strict=True)) / sum(weights)
    assert change.any() and (change - mean).abs().max() < 1e-12

    embeddings, labels = (torch.cat([upload[k] for upload in uploads]) for k in (1, 2))
    optimizer = torch.optim.Adam([p for p in model.text.parameters() if p.requires_grad], lr=1e-3)
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(model.logit_scale.exp() * embeddings.double() @ model.text(model.prompts).T, labels).backward()
        optimizer.step()
    for name in result.keys() - image:
        torch.testing.assert_close(result[name], model.get_parameter(name).detach(), atol=1e-6, rtol=0)

    wire = b"".join(tensor.numpy().tobytes() for _, _, body in sent for tensor in body)
    rows = loaded.corpus.train.batch(range(len(loaded.corpus.train)))[0][:, 0, 0, :4]
    assert not any(row.numpy().tobytes() in wire for row in (*rows, *rows.double())) and b"PNG" not in wire
    assert any(upload[1].numpy().tobytes() in wire for upload in uploads)
    assert [(len(upload), upload[1].shape[1]) for upload in uploads] == [(3, 16)] * 2


def test_feddtl_resumes_within_a_reinforced_round(job_of: MakeJob, tmp_path: Path) -> None:
    job = job_of("feddtl", "run.steps=8", "run.checkpoint_every=5", "mixing.exploration=1.0")
    whole = simulate(job, 2, tmp_path)[0].or_raise().outcomes["p0001"]
    (RunFolder(tmp_path).checkpoints / "step-00000008" / "manifest.json").unlink()
    assert simulate(job, 2, tmp_path, resume=True)[0].outcomes["p0001"].digest == whole.digest
    supervised = job_of("feddtl", "run.steps=8", "mixing.supervised_rounds=4")
    assert simulate(supervised, 2)[0].outcomes["p0001"].digest != whole.digest


def test_feddtl_trains_under_autocast(job_of: MakeJob) -> None:
    outcomes = [
        simulate(job_of("feddtl", "run.steps=4", f"run.precision={precision}"), 2)[0].or_raise().outcomes["p0000"]
        for precision in ("float32", "bfloat16")
    ]
    assert outcomes[0].eval_loss is not None and outcomes[1].eval_loss == pytest.approx(outcomes[0].eval_loss, abs=0.2)


def test_feddtl_refuses_other_models_and_other_data(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"mixing.name.*--recipe feddtl"):
        planning.plan(make_job('mixing={name="feddtl"}'), flat(2))
    with pytest.raises(UserError, match=r"data.source.*CLIP needs images"):
        loading.load(make_job(*recipes.load("feddtl").overrides, "model.args={}"))
