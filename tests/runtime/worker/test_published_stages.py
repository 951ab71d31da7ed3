"""Pretrained Hugging Face models in stages: planned by modules, loaded per stage, equal to one plain process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from runtime.worker.pipelines import BASE, largest_difference, single_process, trained
from runtime.worker.test_module_stages import held_out_loss, plan_of, runs_modules
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.job import Job, load
from shoal.runtime.worker import work
from shoal.simulation.virtual.simulation import Simulation
from shoal.tensors.storage import is_base_weight

pytestmark = pytest.mark.system

transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")

SMALL = {"vocab_size": 256, "hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2, "pad_token_id": 0}
DECODER = {**SMALL, "intermediate_size": 24, "num_key_value_heads": 1, "max_position_embeddings": 64}
CONFIGS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("llama", {**DECODER, "tie_word_embeddings": True}),
    "dynamic rope": (
        "llama",
        {**DECODER, "rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}},
    ),
    "phi3": ("phi3", DECODER),
    "gemma2": ("gemma2", {**DECODER, "head_dim": 8, "sliding_window": 4}),
    "mixtral": ("mixtral", {**DECODER, "num_local_experts": 3}),
    "gpt2": ("gpt2", {**SMALL, "n_positions": 32, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}),
    "opt": ("opt", {**SMALL, "ffn_dim": 24, "word_embed_proj_dim": 16, "dropout": 0.0}),
}
LORA = 'model.adapt={name="lora", rank=2}'
FEW_ADAPTERS = 'model.adapt.targets=["v_proj"]'


def published(job_file: Path, folder: Path, kind: str, *more: str, **sizes: int) -> Job:
    name, settings = CONFIGS[kind]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(name, **settings | sizes)
    transformers.AutoModelForCausalLM.from_config(config).to(torch.bfloat16).save_pretrained(folder)
    own = (f'model={{pretrained="{folder}"}}', 'data.tokenizer="bytes"', 'run.precision="float32"', "batch.size=3")
    return load(job_file, (*BASE, *own, 'plan={name="even"}', 'compress.name="none"', *more))


def difference(job: Job, workers: int) -> float:
    plan = plan_of(job, workers)
    assert runs_modules(plan) and len(plan.routes[0].segments) == workers
    return apart(job, plan)


def apart(job: Job, plan: Plan) -> float:
    """The largest difference of a parameter from that of a single process, after two steps."""
    actual = trained(job, plan, len(plan.peers), 2)
    return largest_difference(*(_parameters(actual), *_parameters({"": single_process(job, 2)}).values()))


def _parameters(result: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Without the rotary buffers, of which a graph drops those that it does not use."""
    return {peer: {name: t for name, t in own.items() if "inv_freq" not in name} for peer, own in result.items()}


@pytest.mark.smoke
@pytest.mark.parametrize("kind", CONFIGS)
def test_lora_in_three_stages_equals_one_process(job_file: Path, tmp_path: Path, kind: str) -> None:
    assert difference(published(job_file, tmp_path, kind, LORA, num_hidden_layers=3), 3) < 1e-4


@pytest.mark.parametrize("more", ["plan.recompute=true", 'plan.schedule="zero-bubble"'])
def test_full_fine_tuning_with_a_tied_embedding_equals_one_process(job_file: Path, tmp_path: Path, more: str) -> None:
    assert difference(published(job_file, tmp_path, "llama", more, num_hidden_layers=2), 2) < 1e-4


@pytest.mark.parametrize("execution", ["modules", "graph"])
def test_a_frozen_tied_embedding_never_travels(job_file: Path, tmp_path: Path, execution: str) -> None:
    job = published(
        job_file, tmp_path, "llama", LORA, FEW_ADAPTERS, f'plan.execution="{execution}"', num_hidden_layers=2
    )
    plan = plan_of(job, 2)
    assert not any(edge.per_step for edge in plan.routes[0].edges)
    assert apart(job, plan) < 1e-4


def test_a_middle_stage_holds_only_its_own_blocks(job_file: Path, tmp_path: Path) -> None:
    job = published(job_file, tmp_path, "llama", LORA, FEW_ADAPTERS)
    plan = plan_of(job, 3)
    middle = plan.routes[0].segments[1]
    model = loading.load(job).model
    weights = {name for name, p in model.named_parameters() if is_base_weight(p)}
    held = weights & trained(job, plan, 3, 1)[middle.device].keys()
    assert held == {name for name in weights if name.startswith(tuple(f"{layer}." for layer in middle.layers))}
    assert 0 < len(held) < len(weights) / 2


@pytest.mark.parametrize("execution", ["modules", "graph"])
def test_lora_in_bfloat16_evaluates_like_the_whole_model(job_file: Path, tmp_path: Path, execution: str) -> None:
    job = published(
        job_file,
        tmp_path,
        "llama",
        LORA,
        FEW_ADAPTERS,
        'run.precision="bfloat16"',
        f'plan.execution="{execution}"',
        num_hidden_layers=2,
    )
    whole = job.model_copy(update={"plan": job.plan.model_copy(update={"name": "data-parallel"})})
    assert held_out_loss(job, 2) == pytest.approx(held_out_loss(whole, 1), abs=5e-3)


def test_an_empty_slice_is_no_region(job_file: Path, tmp_path: Path) -> None:
    """Phi-3 slices off the channels that it does not rotate, and by default there are none."""
    job = published(job_file, tmp_path, "phi3", 'plan.execution="graph"', num_hidden_layers=1)
    assert loading.capture(job, loading.load(job)).graph.regions
    assert apart(job, plan_of(job, 2)) < 1e-4


@pytest.mark.parametrize(("workers", "more"), [(1, 'plan={name="data-parallel"}'), (3, LORA), (2, "run.seed=0")])
def test_the_sample_before_training_equals_that_of_transformers(
    job_file: Path, tmp_path: Path, workers: int, more: str
) -> None:
    job = published(
        job_file, tmp_path, "llama", "run.sample=6", "run.steps=1", "data.sequence=32", more, num_hidden_layers=2
    )
    plan = plan_of(job, workers)
    reports = []
    cluster = clusters.local(workers, islands=2 if workers > 1 else 1)
    Simulation(cluster, seed=0, threads=1).run(lambda w: work(w, job, plan, tell=reports.append), peers=plan.peers)
    before, after = (report.fields for report in reports if report.kind == "sample")
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    corpus = loading.load_corpus(job)
    ids = model.generate(torch.tensor([corpus.encode(before["prompt"])]), max_new_tokens=6, eos_token_id=0)
    assert (before["step"], after["step"], after["prompt"]) == (0, 1, before["prompt"])
    assert before["text"] == corpus.decode(ids[0].tolist()) != before["prompt"]


@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_a_table_of_positions_needs_no_row_for_every_token(job_file: Path, tmp_path: Path, planner: str) -> None:
    """GPT-2 looks the positions of packed records up in a table with fewer rows than there are tokens."""
    records = tmp_path / "records.jsonl"
    records.write_text("".join(f'{{"text": "zz {n}"}}\n' for n in range(200)))
    data = f'data={{source="records", files=["{records}"], tokenizer="bytes", sequence=16}}'
    job = published(job_file, tmp_path, "gpt2", data, f'plan.name="{planner}"', num_hidden_layers=2)
    assert len(plan_of(job, 2).peers) == 2
