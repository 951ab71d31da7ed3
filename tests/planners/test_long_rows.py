"""A GPU's spare memory goes to longer rows of packed records."""

from __future__ import annotations

import json
import random
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from unittest import mock

import pytest

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.club.fitting import fitted
from shoal.cluster import Cluster
from shoal.cluster.cards import homes, named_card
from shoal.core import costs, loading, resolution, rows
from shoal.core.plan import Plan
from shoal.data.packing import dynamically_packed
from shoal.data.tokenizer import save_bytes
from shoal.planners import planning
from shoal.preparation.prepare import Prepared, prepare
from shoal.preparation.resources import less_launcher
from shoal.processes import recovery
from shoal.runtime.step.division import SampleCosts
from shoal.utils import toml

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]

QWEN3_8B = {
    "architectures": ["Qwen3ForCausalLM"],
    "model_type": "qwen3",
    "vocab_size": 151_936,
    "hidden_size": 4096,
    "intermediate_size": 12_288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40_960,
    "dtype": "bfloat16",
}
SMALL = {"vocab_size": 256, "hidden_size": 16, "intermediate_size": 64, "num_hidden_layers": 1, "head_dim": 8}
SMALL |= {"num_attention_heads": 2, "num_key_value_heads": 1}


def write_job(folder: Path, sequence: int, **sizes: int) -> Path:
    """Its records are like GSM8K's: 214 tokens on average if the longest has 576."""
    (folder / "model").mkdir()
    (folder / "model/config.json").write_text(json.dumps(QWEN3_8B | sizes))
    save_bytes(folder / "model")
    generator = random.Random(0)
    lengths = [min(sequence, round(sequence / 576 * generator.lognormvariate(5.32, 0.32))) for _ in range(1000)]
    records = [{"prompt": "q" * (length // 3), "completion": "a" * (length - length // 3)} for length in lengths]
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    tables = {
        "model": {"pretrained": "model", "adapt": {"name": "lora", "rank": 16}},
        "data": {"source": "records", "files": ["data.jsonl"], "template": "none", "pack": "dynamic"},
        "batch": {"size": 8},
        "run": {"precision": "bfloat16"},
    }
    tables["data"]["sequence"] = sequence
    (folder / "job.toml").write_text(toml.dumps(tables))
    return folder / "job.toml"


def cards(*memories: float) -> Cluster:
    cluster = homes([named_card("4090", key="")] * len(memories), 1e6)
    devices = [replace(each, memory_bytes=nbytes) for each, nbytes in zip(cluster.devices, memories, strict=True)]
    return replace(cluster, devices=tuple(devices))


def test_an_8b_model_takes_at_most_three_passes_on_a_4090(tmp_path: Path) -> None:
    job = jobs.load(write_job(tmp_path, 576))
    cluster = less_launcher(homes([named_card("4090", key="")], 1e6))
    with resolution.resolving():
        found = planning.fit(job, cluster)
        with mock.patch.object(costs, "profile", side_effect=AssertionError("a command measures each pass once")):
            assert planning.fit(job, cluster).plan == found.plan
        loaded = loading.preview(job)
    (segment,) = found.plan.routes[0].segments
    assert (found.job.batch.micro, segment.recompute, segment.memory) == (1, False, "resident")
    assert 0 <= cluster.devices[0].memory_bytes - found.plan.costs.memory_bytes < 0.15e9

    train = dynamically_packed(loaded.corpus.train)
    assert train is not None
    assert 8 * train.mean_length == pytest.approx(1711, rel=0.02)

    def passes(row_tokens: int) -> float:
        division = SampleCosts(loaded, train, 1, fills_rows=True, row_tokens=row_tokens)
        return fmean(len(division.micro_batches(range(k, k + 8), 1)) for k in range(0, len(train) - 8, 8))

    assert passes(segment.row_tokens) <= 3 < passes(0)
    for plan in (found.plan, found.plan.with_memory_settings(), found.plan.with_memory_settings(2)):
        counted = passes(plan.routes[0].segments[0].row_tokens or 576 * plan.micro)
        assert rows.passes_per_step(found.job, plan, "host", "cuda") == pytest.approx(counted, abs=0.2)
    assert rows.passes_per_step(found.job, found.plan.with_memory_settings(), "host", "cpu") == 8


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, float, float]:
    """A job file, and the memory in which one and a half, and three, of its sequences fit."""
    path = write_job(tmp_path_factory.mktemp("small"), 64, **SMALL)
    job = jobs.load(path)
    one, two = (planning.plan(job.with_values({"batch.micro": n}), cards(1e9)).costs.memory_bytes for n in (1, 2))
    return path, (one + two) / 2, 2 * two - one


def test_each_device_gets_the_rows_that_fit_it_unless_the_job_sets_micro(small: tuple[Path, float, float]) -> None:
    job = jobs.load(small[0])
    one, two = (planning.plan(job.with_values({"batch.micro": n}), cards(1e9, 1e9)).costs.memory_bytes for n in (1, 2))
    cluster = cards(2 * two - one, (one + two) / 2)
    plan = planning.fit(job, cluster).plan
    longer, shorter = (plan.route_of(device.name).segments[0].row_tokens for device in cluster.devices)
    assert 64 < shorter < 128 < longer
    assert plan.with_shortest_rows().planned_rows == [shorter, shorter]
    assert all(plan.planned_bytes(device.name) <= device.memory_bytes for device in cluster.devices)
    assert plan.shares == {"host": 4, "friend-1": 4}
    assert Plan.from_json(plan.to_json()) == plan
    assert not planning.fit(job.with_values({"batch.micro": 1}), cluster).plan.planned_rows


def test_a_member_plans_rows_for_its_own_memory(small: tuple[Path, float, float]) -> None:
    path, less, _ = small
    host = planning.fit(jobs.load(path), cards(less))
    own = fitted(host.job, host.plan, cards(2e9))
    assert max(host.plan.planned_rows) < 128
    assert own.planned_rows == [8 * 64]
    assert own.with_memory_settings().digest() == host.plan.with_memory_settings().digest()
    assert not fitted(host.job, host.plan, clusters.local(1)).planned_rows


def test_a_resumed_run_keeps_its_rows_and_recovery_shortens_them(
    small: tuple[Path, float, float], tmp_path: Path
) -> None:
    path, less, more = small

    def prepared(memory_bytes: float, *overrides: str, job_file: Path = path) -> Prepared:
        cluster_file = tmp_path / "cluster.toml"
        cluster_file.write_text(clusters.dump(cards(memory_bytes)))
        how = {"runs": tmp_path, "resume": True, "world": "virtual", "weights": False}
        return prepare(job_file, overrides=overrides, cluster_file=cluster_file, **how)  # type: ignore[arg-type]

    first = prepared(less)
    assert max(first.plan.planned_rows) > 64
    run = first.folder.root
    assert prepared(more, job_file=run).plan.planned_rows == first.plan.planned_rows

    smaller = recovery._replanned(first, recovery._reduced(first.cluster, {"host": less}, 0.85))
    assert smaller is not None
    assert smaller.plan.planned_rows < first.plan.planned_rows

    assert not prepared(more, "batch.micro=1", job_file=run).plan.planned_rows
    assert not prepared(more, job_file=run).plan.planned_rows  # like a run of an earlier release
