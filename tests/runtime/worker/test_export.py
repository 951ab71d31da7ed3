"""What a run has trained, as others load it: the model whose held-out loss the run reported."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import safetensors.torch
import torch

from plain_generation import sample
from runtime.worker.networks import NET, bigram
from runtime.worker.pipelines import BASE, planned, route
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.decisions import to_payload
from shoal.core.plan import Plan
from shoal.core.world import Tag, World
from shoal.errors import BadMessage, Notice, UserError
from shoal.export.export import FILE, export, newest
from shoal.job import Job, load
from shoal.planners import Draft, planning
from shoal.runtime.loop.gathering import gather
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.simulation import Simulation
from shoal.worlds.seeds import generator

pytestmark = pytest.mark.system

SETS = ("run.eval_batches=3", "batch={size=6, micro=2}", 'run.precision="float64"', "run.steps=3")
GOSSIP = 'mixing={name="gossip", topology="ring"}'
TIED = bigram(layers=2, dropout=0.1)


def ran(job: Job, plan: Plan, folder: Path, workers: int) -> float:
    """Trains; the held-out loss that was reported last."""
    done = rehearse(job, clusters.local(workers), plan, folder=RunFolder(folder).make()).or_raise()
    loss = done.outcomes[plan.peers[0]].eval_loss
    assert loss is not None
    return loss


def loss_of(job: Job, file: Path) -> float:
    """Of a fresh model that loads the file as anybody would."""
    loaded = loading.load(job)
    loaded.model.load_state_dict(safetensors.torch.load_file(file))
    count = min(6, len(loaded.corpus.held_out))
    batch = (t.double() if t.is_floating_point() else t for t in loaded.corpus.held_out.batch(range(count)))
    with torch.no_grad():
        total, weight = loaded.loss(loaded.model.eval(), tuple(batch))
    return float(total) / float(weight)


@pytest.mark.parametrize("mixing", [GOSSIP, 'mixing={name="all-reduce"}'])
def test_replicas_are_averaged(job_file: Path, tmp_path: Path, mixing: str) -> None:
    job = load(job_file, (*SETS, TIED, mixing))
    outcomes = ran(job, planning.plan(job, clusters.local(3)), tmp_path / "run", 3)
    done = export(job, newest(tmp_path / "run" / "checkpoints", None), tmp_path / "out")
    assert (done.step, done.peers) == (3, ("worker-0", "worker-1", "worker-2"))
    assert loss_of(job, done.path) == pytest.approx(outcomes, abs=1e-10)


@pytest.mark.parametrize("kind", ["tied", "residual"])
def test_stages_are_put_together(job_file: Path, tmp_path: Path, kind: str) -> None:
    """Tied embeddings have both their names; running statistics are there."""
    job = load(job_file, (*BASE, *((TIED,) if kind == "tied" else NET), *SETS))
    plan = planned(job, 3, lambda n: Draft(routes=(route(6, [0, 1, 0, 2], [1, 2, 4], n),), micro=2))
    outcomes = ran(job, plan, tmp_path / "run", 3)
    done = export(job, newest(tmp_path / "run" / "checkpoints", 3), tmp_path / "out")
    assert done.path == tmp_path / "out" / FILE
    assert loss_of(job, done.path) == pytest.approx(outcomes, abs=1e-10)


def test_a_pipeline_generates_the_same_sample_as_its_export(job_file: Path, tmp_path: Path) -> None:
    """Two routes that are cut differently under gossip: the mean over both, put together at the leader for its text."""
    job = load(job_file, (*BASE, TIED, *SETS, "batch={size=6, micro=3}", "run.sample=20", GOSSIP))
    plan = planned(
        job, 5, lambda n: Draft(routes=(route(3, [0, 1, 0, 2], [1, 2, 4], n), route(3, [3, 4], [3], n)), micro=3)
    )
    reports: list[Report] = []
    done = rehearse(job, clusters.local(5), plan, folder=RunFolder(tmp_path / "run").make(), tell=reports.append)
    assert done.error is None
    loaded = loading.load(job)
    file = export(job, newest(tmp_path / "run" / "checkpoints", None), tmp_path / "out").path
    loaded.model.load_state_dict(safetensors.torch.load_file(file))
    corpus = loaded.corpus
    wanted = sample(
        loaded.model,
        corpus.held_out.batch([0])[0][0, :12].tolist(),
        tokens=20,
        context=corpus.tokens_per_sample,
        temperature=0.8,
        generator=generator(job.run.seed, "sample"),
    )
    assert [report.fields["text"] for report in reports if report.kind == "sample"] == [corpus.decode(wanted)]


def test_a_stage_that_keeps_a_part_back_is_named(job_file: Path) -> None:
    """What it left out would be random weights in the model that writes."""
    job = load(job_file, (*BASE, TIED, *SETS))
    plan = planned(job, 2, lambda n: Draft(routes=(route(6, [0, 1], [2], n),), micro=2))

    async def program(world: World) -> None:
        mean = loading.load(job).model
        if world.me == "worker-1":
            await world.send("worker-0", Tag("whole", 3), to_payload({"names": ["head.weight"]}))
        else:
            await gather(world, job, plan, plan.routes[0].devices, mean, 3)

    with pytest.raises(BadMessage, match=r"'worker-1' at step 3: whole: not the names"):
        Simulation(clusters.local(2)).run(program)


def test_models_that_do_not_agree_are_not_averaged(job_file: Path, tmp_path: Path) -> None:
    job = load(job_file, (*SETS, TIED, 'mixing={name="none"}'))
    ran(job, planning.plan(job, clusters.local(2)), tmp_path, 2)
    saved = newest(tmp_path / "checkpoints", None)
    with pytest.raises(UserError, match=r"--peer: .* their mean is meaningless.*worker-0, worker-1"):
        export(job, saved, tmp_path / "out")
    one, other = (export(job, saved, tmp_path / peer, peer=peer).path for peer in ("worker-0", "worker-1"))
    first = safetensors.torch.load_file(one)
    second = safetensors.torch.load_file(other)
    assert not torch.equal(first["embed.weight"], second["embed.weight"])


def test_invalid_export_requests_are_refused(job_file: Path, tmp_path: Path) -> None:
    job = load(job_file, (*SETS, TIED, GOSSIP, "run.steps=1"))
    with pytest.raises(UserError, match="no checkpoint was ever finished"):
        newest(tmp_path, None)
    ran(job, planning.plan(job, clusters.local(2)), tmp_path, 2)
    saved = newest(tmp_path / "checkpoints", None)
    with pytest.raises(UserError, match="Bigram is not a Hugging Face model"):
        export(job, saved, tmp_path / "out", layout="huggingface")
    with pytest.raises(UserError, match=r"no worker of that name.*worker-0, worker-1"):
        export(job, saved, tmp_path / "out", peer="w")
    other = load(job_file, (*SETS, bigram(layers=2, width=24)))
    with pytest.raises(UserError, match="another model: blocks"):
        export(other, saved, tmp_path / "out")
    shard = next(saved.path.glob("*.safetensors"))
    shard.write_bytes(shard.read_bytes()[:-1])
    with pytest.raises(UserError, match="bytes instead of"):
        export(job, saved, tmp_path / "out")
    assert not (tmp_path / "out" / FILE).exists()


def test_a_hugging_face_export_loads_with_from_pretrained(job_file: Path, tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    model = 'model={factory="shoal.models.hugging_face:causal", args={n_layer=1, n_embd=16, n_head=2}}'
    job = load(job_file, (*SETS, model, 'mixing={name="all-reduce"}', 'run.precision="float32"'))
    outcomes = ran(job, planning.plan(job, clusters.local(2)), tmp_path / "run", 2)
    done = export(job, newest(tmp_path / "run" / "checkpoints", None), tmp_path / "out", layout="huggingface")
    again = transformers.AutoModelForCausalLM.from_pretrained(done.path).eval()
    held_out = loading.load(job).corpus.held_out
    inputs, targets = held_out.batch(range(min(6, len(held_out))))
    with torch.no_grad():
        logits = again(inputs).logits
    loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
    assert float(loss) == pytest.approx(outcomes, abs=1e-5)
    assert transformers.AutoTokenizer.from_pretrained(done.path).encode("é") == list("é".encode())


def test_a_machine_exports_without_the_shards_of_other_machines(make_job: Callable[..., Job], tmp_path: Path) -> None:
    job = make_job(*SETS, TIED)
    loss = ran(job, planning.plan(job, clusters.local(2)), tmp_path, 2)
    saved = newest(RunFolder(tmp_path).checkpoints, None)
    elsewhere, here = sorted(saved.shards)
    (saved.path / saved.shards[elsewhere].file).unlink()
    done = export(job, saved, tmp_path / "out")
    assert done.peers == (here,) and loss_of(job, done.path) == pytest.approx(loss, abs=1e-12)
    with pytest.warns(Notice, match=f"the shards of {elsewhere} are not on this disk"):
        export(make_job(*SETS, TIED, GOSSIP), saved, tmp_path / "out")
