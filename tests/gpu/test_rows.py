"""The rows into which GPUs pack records, chosen on the CPU."""

import pytest

import tiny_llama
from shoal import cluster as clusters
from shoal.job import Job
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

    def run():
        rows = []

        def recording(*arguments, **options):
            batch = fetch(*arguments, **options)
            if options["train"]:
                rows.append(batch[0].numel())
            return batch

        monkeypatch.setattr(pipeline, "fetch", recording)
        (outcome,) = rehearse(job, cluster, plan).outcomes.values()
        return outcome.eval_loss, rows

    return run


def test_fused_attention_gets_rows_of_the_planned_tokens(train, monkeypatch):
    loss, rows = train()
    assert len(rows) == 4
    monkeypatch.setattr(pipeline, "is_gpu", lambda device: True)
    assert train() == (pytest.approx(loss, rel=1e-5), [sum(rows)])
