"""The rows into which GPUs pack records, chosen on the CPU."""

import json
from dataclasses import replace
from unittest import mock

import pytest
import torch.nn.functional as F

import tiny_llama
from gpu.test_recovery import finetune
from shoal import cluster as clusters
from shoal.core.plan import Plan, Segment
from shoal.core.rows import row_of_samples
from shoal.devices import kernels
from shoal.job import Job
from shoal.models.lean import causal
from shoal.planners import planning
from shoal.runtime.step import pipeline
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Trains on eight records of about 12 tokens per step. Returns the held-out loss and the lengths of the rows."""
    tiny_llama.write_inputs(tmp_path, num_hidden_layers=1, hidden_size=32, intermediate_size=32)
    data = {"source": "records", "files": ["data.jsonl"], "template": "none", "pack": "dynamic", "sequence": 64}
    tables = {"model": {"pretrained": "llama"}, "data": data, "batch": {"size": 8, "micro": 2}, "run": {"steps": 1}}
    job = Job.model_validate({"folder": str(tmp_path), **tables})
    cluster = clusters.local(1)
    plan = planning.plan(job, cluster)
    fetch = pipeline.fetch

    def run(row_tokens=0):
        own = plan.with_memory_settings(like=Segment(name="", device="", row_tokens=row_tokens))
        rows = []

        def recording(*arguments, **options):
            batch = fetch(*arguments, **options)
            if options["train"]:
                rows.append(batch[0].numel())
            return batch

        monkeypatch.setattr(pipeline, "fetch", recording)
        (outcome,) = rehearse(job, cluster, own).outcomes.values()
        return outcome.eval_loss, rows

    return run


def test_fused_attention_gets_rows_of_the_planned_tokens(train, monkeypatch):
    loss, rows = train()
    assert len(rows) == 4
    monkeypatch.setattr(pipeline, "is_gpu", lambda device: True)
    assert train() == (pytest.approx(loss, rel=1e-5), [sum(rows)])


def test_planned_rows_take_any_number_of_records(train):
    loss, rows = train()
    assert train(row_tokens=64) == (pytest.approx(loss, rel=1e-5), [sum(rows) // 2] * 2)


def test_planned_rows_fit_into_the_memory_that_they_were_planned_for(tmp_path):
    tiny_llama.write_inputs(tmp_path, num_hidden_layers=1, hidden_size=64, intermediate_size=512)
    records = [{"prompt": f"{n}:", "completion": "a" * (30 + n * 37 % 90)} for n in range(32)]
    (tmp_path / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    data = {"source": "records", "files": ["data.jsonl"], "template": "none", "pack": "dynamic", "sequence": 128}
    model = {"pretrained": "llama", "adapt": {"name": "lora", "rank": 4}}
    job = Job.model_validate({"folder": str(tmp_path), "model": model, "data": data, "batch": {"micro": 4}})
    cluster = clusters.local(1)
    cluster = replace(cluster, devices=(replace(cluster.devices[0], kind="mps"),))  # it has the stand-in's attention
    memory = 0.98 * planning.plan(job, cluster).costs.memory_bytes

    reports = finetune(tmp_path, STAND_IN_MEMORY=memory, STAND_IN_USABLE=memory)
    plan = Plan.from_json((tmp_path / "runs/tiny/1/plan.json").read_text())
    assert "replanned" not in reports
    assert max(plan.planned_rows) > 1.2 * row_of_samples(2, 128, fused=False)


def test_a_mac_gets_rows_and_segments_of_round_lengths(train, monkeypatch):
    loss, _ = train()
    monkeypatch.setattr(kernels, "is_gpu", lambda device: True)
    monkeypatch.setattr(causal, "LONGEST", 0)
    attend = mock.Mock(wraps=F.scaled_dot_product_attention)
    monkeypatch.setattr(F, "scaled_dot_product_attention", attend)
    assert train() == (pytest.approx(loss, rel=1e-5), [64] * 4)
    assert {call.args[0].shape[2] for call in attend.call_args_list} == {64}
