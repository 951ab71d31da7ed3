"""Adapters on unlike workers: what is exact, what travels, and what `peft` and transformers read afterwards."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import Tensor, nn

from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.graph import fake_tensors
from shoal.core.state import checkpoint
from shoal.core.world import World
from shoal.data.tokenizer import save_bytes
from shoal.errors import UserError
from shoal.export.export import ADAPTER, export, newest
from shoal.job import Job
from shoal.models.adapters import lora
from shoal.models.frozen.compact import Kind, compact
from shoal.planners import planning
from shoal.preparation.defaults import open_defaults
from shoal.runtime.step.handshake import brief, refuse_mismatch
from shoal.runtime.step.setup import hello
from shoal.runtime.worker import RunFolder
from shoal.runtime.worker.worker import assemble
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.simulation import Simulation
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
peft = pytest.importorskip("peft", reason="needs shoal[hf]")

LOCAL = {"name": "local-sgd", "period": 2}
GOSSIP = {"name": "gossip", "topology": "ring"}
CONFIGS: dict[str, dict[str, Any]] = {
    "gpt2": {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 16},
    "llama": {
        "num_hidden_layers": 1,
        "hidden_size": 16,
        "intermediate_size": 24,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "max_position_embeddings": 16,
    },
}


@pytest.fixture(scope="module", params=CONFIGS)
def folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A pretrained model, and text."""
    path = tmp_path_factory.mktemp(request.param)
    config = transformers.AutoConfig.for_model(request.param, vocab_size=256, **CONFIGS[request.param])
    torch.manual_seed(1)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(path / "trained")
    save_bytes(path / "trained")
    (path / "text.txt").write_text("".join(f"{n} fish, {n * n % 97} shoals\n" for n in range(300)))
    return path


one_architecture = pytest.mark.parametrize(
    "folder", ["llama", pytest.param("gpt2", marks=pytest.mark.slow)], indirect=True
)
"""For tests of what does not depend on the kind of layer."""


def job_of(folder: Path, mixing: Mapping[str, Any], steps: int = 3, **adapt: Any) -> Job:
    return Job.model_validate(
        {
            "folder": str(folder),
            "model": {
                "pretrained": "trained",
                "args": {"attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0} if "gpt2" in folder.name else {},
                "adapt": {"name": "lora", "rank": 2, **adapt},
            },
            "data": {"source": "files", "files": ["text.txt"], "sequence": 8},
            "batch": {"size": 6, "micro": 3},
            "optimizer": {"name": "adamw", "lr": 0.02, "weight_decay": 0.1},
            "schedule": {"name": "constant"},
            "mixing": dict(mixing),
            "run": {"steps": steps, "precision": "float64", "eval_batches": 1},
        }
    )


def trained(job: Job, out: Path, workers: int) -> dict[str, dict[str, Tensor]]:
    """What each worker's checkpoint has of the model."""
    plan = planning.plan(job, clusters.local(workers))
    rehearse(job, clusters.local(workers), plan, folder=RunFolder(out).make()).or_raise()
    stored = newest(out / "checkpoints", None)
    return {
        peer: {
            name.removeprefix("model/"): tensor
            for name, tensor in checkpoint.read_shard(stored, peer).tensors.items()
            if name.startswith("model/")
        }
        for peer in stored.shards
    }


def products(job: Job, state: Mapping[str, Tensor]) -> list[Tensor]:
    """What the adapter adds to each weight."""
    return [
        state[name.replace("lora_A", "lora_B")] @ a * (job.model.adapt.alpha / job.model.adapt.rank)
        for name, a in sorted(state.items())
        if "lora_A" in name
    ]


def test_averaged_gradients_train_like_one_process(folder: Path, tmp_path: Path) -> None:
    job = job_of(folder, {"name": "all-reduce"})
    many, one = (trained(job, tmp_path / str(n), n) for n in (3, 1))
    assert all("lora" in name for name in one["worker-0"]), "only the adapter is stored"
    for name, tensor in one["worker-0"].items():
        torch.testing.assert_close(many["worker-2"][name], tensor, atol=1e-6, rtol=0)
    assert any(product.abs().max() > 1e-3 for product in products(job, one["worker-0"]))


@pytest.mark.each_value_once
@pytest.mark.parametrize("period", [0, 2])
def test_an_open_run_trains_both_factors(folder: Path, tmp_path: Path, period: int) -> None:
    job = open_defaults(job_of(folder, {"name": "adaptive", "period": period}, 6))
    cluster = flat(2 if period else 3, bandwidth=1e12, flops=1e6)
    job = job.model_copy(update={"run": job.run.model_copy(update={"wait_deadline": 1e6, "peer_deadline": 1e6})})
    if period:
        job = job.with_values({"run.steps": 24})  # or a second member would not be worth its lag
    rehearse(job, cluster, planning.plan(job, cluster), folder=RunFolder(tmp_path).make(), open=True).or_raise()
    stored = newest(tmp_path / "checkpoints", None)
    saved = checkpoint.read_shard(stored, "p0001").tensors
    if period:
        begun = {name: p.detach() for name, p in loading.load(job).model.named_parameters() if "lora_" in name}
        assert not any(torch.equal(saved[f"model/{name}"], tensor) for name, tensor in begun.items())
        other = checkpoint.read_shard(stored, "p0000").tensors
        wanted = {name: other[f"model/{name}"] for name in begun}
    else:
        wanted = trained(job_of(folder, {"name": "all-reduce"}, 6), tmp_path / "one", 1)["worker-0"]
    assert any("lora_A" in name for name in wanted)
    for name, tensor in wanted.items():
        torch.testing.assert_close(saved[f"model/{name}"], tensor, atol=1e-6, rtol=0)


@pytest.mark.each_value_once
@pytest.mark.parametrize(("mixing", "turn"), [(GOSSIP, 3), (LOCAL, 4)])
def test_the_mean_of_adapters_is_the_mean_of_models(
    folder: Path, tmp_path: Path, mixing: Mapping[str, Any], turn: int
) -> None:
    """In mid-turn workers differ in one factor alone, so the exported adapter is the mean of their products."""
    plain = 0.0
    for average in ("alternate", "frozen-a", "plain"):
        job = job_of(folder, mixing, 5, average=average, turn=turn)
        states = [*trained(job, tmp_path / average, 3).values()]
        mean = {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}
        wanted = [torch.stack(each).mean(0) for each in zip(*(products(job, state) for state in states), strict=True)]
        error = max(float((a - b).abs().max()) for a, b in zip(products(job, mean), wanted, strict=True))
        apart = max(float((states[0][name] - states[1][name]).abs().max()) for name in mean)
        assert apart > 1e-4, "workers differ, or there is nothing to see"
        if average == "plain":
            plain = error
        else:
            assert error < 1e-15
            rests = "lora_A" if average == "frozen-a" else "lora_B"
            assert all(torch.equal(state[n], states[0][n]) for state in states for n in mean if rests in n)
    assert plain > 1e-8, "with both factors it is not exact"


@one_architecture
def test_a_phase_trains_one_factor(folder: Path, tmp_path: Path) -> None:
    """Neither weight decay nor momentum moves the other one."""
    job = job_of(folder, LOCAL, 2, turn=2)
    begun = loading.load(job).model.state_dict()
    first = trained(job, tmp_path / "2", 2)["worker-0"]
    second = trained(job_of(folder, LOCAL, 4, turn=2), tmp_path / "4", 2)["worker-0"]
    for name, tensor in first.items():
        rests = begun[name] if "lora_A" in name else tensor
        assert torch.equal(tensor, begun[name]) == ("lora_A" in name)
        assert torch.equal(second[name], rests) == ("lora_B" in name)


@one_architecture
def test_only_the_adapter_is_sent(folder: Path) -> None:
    sizes = dict[str, int]()
    for average in ("alternate", "frozen-a"):
        job = job_of(folder, GOSSIP, average=average)
        plan = planning.plan(job, clusters.local(2))
        model = loading.load(job).model
        sizes[average] = sum(piece.numel for spec in plan.blocks for piece in spec.slices)
        parts = lora.factors(model)
        trained_factors = "AB" if average == "alternate" else "B"
        assert sizes[average] == sum(p.numel() for f in trained_factors for p in parts[f])
        assert sizes[average] < sum(p.numel() for p in model.parameters()) / 2
    assert sizes["frozen-a"] < sizes["alternate"]


def test_peft_and_transformers_load_the_export(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    job = job_of(folder, GOSSIP, 6)
    trained(job, tmp_path / "run", 2)
    stored = newest(tmp_path / "run" / "checkpoints", None)
    adapter = export(job, stored, tmp_path / "adapter", layout="huggingface").path
    merged = export(job, stored, tmp_path / "merged", layout="huggingface", merge_adapter=True).path
    assert (adapter / ADAPTER).is_file() and not (adapter / "model.safetensors").exists()
    ids = loading.load(job).corpus.held_out.batch([0])[0]
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "trained")
    with torch.no_grad():
        before = base.eval()(ids).logits
        other = peft.AutoPeftModelForCausalLM.from_pretrained(adapter).eval()(ids).logits
        whole = transformers.AutoModelForCausalLM.from_pretrained(merged).eval()(ids).logits
    torch.testing.assert_close(whole.double(), other.double(), atol=1e-5, rtol=0)
    assert (other - before).abs().max() > 1e-3
    assert safetensors.torch.load_file(merged / "model.safetensors").keys() == base.state_dict().keys() - {
        "lm_head.weight" if base.config.tie_word_embeddings else ""
    }


def test_an_adapter_on_quantised_weights_is_merged_into_the_original_weights(folder: Path, tmp_path: Path) -> None:
    job = job_of(folder, {"name": "all-reduce"}, 2, frozen="nf4")
    state = trained(job, tmp_path / "one", 1)["worker-0"]
    assert all(tensor.dtype == torch.float64 and "lora" in name for name, tensor in state.items())
    stored = newest(tmp_path / "one" / "checkpoints", None)
    merged = export(job, stored, tmp_path / "merged", layout="huggingface", merge_adapter=True).path
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "trained").state_dict()
    whole = transformers.AutoModelForCausalLM.from_pretrained(merged).state_dict()
    moved = [float((whole[name] - value).abs().max()) for name, value in base.items()]
    assert sum(each > 1e-4 for each in moved) == len(products(job, state)), "all others are as they were"


@one_architecture
def test_frozen_weights_that_have_changed_are_noticed(folder: Path, tmp_path: Path) -> None:
    """Whoever goes on, or exports, would have an adapter for another model. What they are kept in may change."""
    job = job_of(folder, GOSSIP, 2)
    run = tmp_path / "run"
    trained(job, run, 2)
    plan = planning.plan(job, clusters.local(2))
    more = job_of(folder, GOSSIP, 3, frozen="int8")
    rehearse(more, clusters.local(2), plan, folder=RunFolder(run), resume=True).or_raise()
    file = folder / "trained" / "model.safetensors"
    before = file.read_bytes()
    try:
        weights = safetensors.torch.load(before)
        safetensors.torch.save_file({name: weight + 1 for name, weight in weights.items()}, file, {"format": "pt"})
        with pytest.raises(UserError, match=r"model.pretrained: model.safetensors is not what the .* adapter"):
            rehearse(job_of(folder, GOSSIP, 4), clusters.local(2), plan, folder=RunFolder(run), resume=True).or_raise()
        with pytest.raises(UserError, match=r"model.pretrained: model.safetensors is not"):
            export(job, newest(run / "checkpoints", None), tmp_path / "out", layout="huggingface")
    finally:
        file.write_bytes(before)


@pytest.mark.parametrize("frozen", some(["nf4", "int8", "bfloat16"], 1))
def test_a_pipeline_of_quantised_weights_trains_like_one_process(folder: Path, tmp_path: Path, frozen: str) -> None:
    job = job_of(folder, {"name": "all-reduce"}, frozen=frozen)
    one = trained(job, tmp_path / "one", 1)["worker-0"]
    cut = job.model_copy(update={"plan": job.plan.model_copy(update={"name": "even"})})
    both = trained(cut, tmp_path / "cut", 2)
    for name, tensor in {name: t for state in both.values() for name, t in state.items()}.items():
        torch.testing.assert_close(tensor, one[name], atol=1e-9, rtol=0)


def test_a_large_model_is_planned_without_allocating_its_weights(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fake_tensors, "LARGE_BYTES", 1000)
    for frozen in ("float32", "nf4"):
        job = job_of(folder, GOSSIP, frozen=frozen)
        seen = loading.inspect_job(job, lambda result: result)
        assert fake_tensors.has_fake_parameters(seen.model)
        assert loading.model_digest(seen.model) == loading.model_digest(loading.load(job).model)


@pytest.mark.parametrize("frozen", [None, "int8"])
def test_evaluation_includes_the_adapter(frozen: Kind | None) -> None:
    """Without gradients torch's own encoder reads the weights of its layers itself, and would pass adapters by."""
    layer = nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True)
    model = lora.adapt(layer, rank=2, alpha=4.0, dropout=0.0, targets=None, freeze_a=False)
    for factor in lora.factors(model)["B"]:
        nn.init.normal_(factor)
    model = model if frozen is None else compact(model, frozen)
    x = torch.randn(2, 3, 16)
    trained = model.train()(x)
    with torch.no_grad():
        torch.testing.assert_close(model.eval()(x), trained)


def test_unknown_target_modules_are_refused(folder: Path) -> None:
    with pytest.raises(UserError, match=r"model.adapt.targets: no module matches 'nothing'"):
        loading.load(job_of(folder, GOSSIP, targets=["nothing"]))


@one_architecture
def test_a_joiner_with_other_base_weights_is_refused(folder: Path) -> None:
    """Frozen weights are handed over by nobody, so a newcomer's must be the same, whenever it comes."""
    job = job_of(folder, GOSSIP)
    plan = planning.plan(job, clusters.local(1))

    async def say(world: World) -> dict[str, str]:
        parts = assemble(world, job, plan)
        own = brief(hello(plan, parts, []))
        assert parts.loaded is not None
        next(p for p in parts.loaded.model.parameters() if not p.requires_grad).data.add_(1.0)
        parts = replace(parts, described=loading.describe(parts.loaded.model))
        other = brief(hello(plan, parts, []))
        del own["weights"], other["weights"]  # as when a run is under way
        with pytest.raises(
            UserError, match=r"trains with another pretrained model.*copy the files of model.pretrained"
        ):
            refuse_mismatch(own, other, "other")
        return own

    Simulation(clusters.local(1)).run(say)
