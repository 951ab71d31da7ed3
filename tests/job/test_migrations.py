"""What earlier releases have stored is converted when it is read. ``tests/released`` resumes their runs."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from models.test_lora_targets import adapt, mixture
from shoal import job as jobs
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.job import Job, migrations
from shoal.job.stored import load_stored
from shoal.runtime.loop.resume_checks import refuse_to_resume
from shoal.utils import toml
from shoal.utils.files import Source

RELEASED = Path(__file__).parents[1] / "released"
FIRST = RELEASED / "stored/tiny/1"
PRIVATE = RELEASED / "members/private/anna/runs/private-open/1"
DELTAS = RELEASED / "members/three/anna/runs/sums-open/1"
MUON = RELEASED / "project/stored/muon/job-virtual/1"
LATEST = RELEASED / "members/shards/anna/runs/notes/1"


def copied(run: Path, folder: Path, *settings: str) -> Path:
    """The job file in a copy of the stored `run`, as if its user had chosen these `settings`."""
    shutil.copytree(run, folder / "1")
    file = folder / "1/job.toml"
    file.write_text(toml.dumps(Source.read(file, overrides=settings).raw))
    return file


def test_every_stored_job_is_in_todays_form_once_it_is_written_again(tmp_path: Path) -> None:
    files = sorted(RELEASED.glob("**/1/job.toml"))
    assert len(files) > 30
    again = tmp_path / "job.toml"
    for file in files:
        again.write_text(jobs.dump(load_stored(file)))
        assert migrations.stored_source(again).raw == Source.read(again).raw, file
        assert not migrations.differences(again)
        assert not migrations.has_other_tokens(again)


@pytest.mark.parametrize("transport", ["streams", "torch-distributed", "in-process"])
def test_the_first_release_gets_todays_transport_and_guard(transport: str, tmp_path: Path) -> None:
    file = copied(FIRST, tmp_path, f"run.transport={transport}")
    run = load_stored(file).run
    assert (run.transport, run.divergence_limit) == (Job().run.transport, Job().run.divergence_limit)
    assert run.collective != "engine"  # which is not encrypted
    assert len(migrations.differences(file)) == 1 + (transport != "streams")


def test_a_limit_of_zero_stays_only_if_the_user_has_chosen_it(tmp_path: Path) -> None:
    implied = ("model.towers=true", "model.share_prefixes=false")  # by a later release that has resumed the run
    resumed = copied(PRIVATE, tmp_path / "resumed", "run.divergence_limit=0", *implied)
    assert load_stored(resumed).run.divergence_limit == Job().run.divergence_limit
    chosen = copied(LATEST, tmp_path / "chosen", "run.divergence_limit=0", "run.transport=tcp")
    assert (load_stored(chosen).run.divergence_limit, load_stored(chosen).run.transport) == (0, "tcp")
    assert not migrations.differences(chosen)


@pytest.mark.parametrize("choice", [None, "secure=false", "codec=int8", "min_clients=1", "name=fedfnn"])
def test_private_data_gets_secure_aggregation_unless_a_choice_excludes_it(choice: str | None, tmp_path: Path) -> None:
    file = copied(PRIVATE, tmp_path, *([f"mixing.{choice}"] if choice else []))
    assert load_stored(file).options["mixing"].secure == (choice is None)
    assert any("secure aggregation" in phrase for phrase in migrations.differences(file)) == (choice is None)


@pytest.mark.parametrize("run", [FIRST, PRIVATE, DELTAS, MUON], ids=lambda run: run.parent.name)
def test_a_checkpoint_is_converted_like_its_job(run: Path) -> None:
    refuse_to_resume(run / "checkpoints", load_stored(run / "job.toml"), if_finished=None)


def test_a_removed_option_leaves_the_inner_algorithms_of_jobs_and_plans() -> None:
    old = {"name": "zero-one-adam", "freeze": 2, "before_freeze": "updates"}
    new = {"name": "zero-one-adam", "freeze": 2}
    tables = {"model": {}, "data": {}, "mixing": {"name": "hierarchical", "between": {**old}, "group": [{**old}]}}
    assert migrations.job_tables(tables)["mixing"] == {"name": "hierarchical", "between": new, "group": [new]}
    plan = json.loads((FIRST / "plan.json").read_text())
    plan["sync"][0]["mixing"] = old
    assert Plan.from_json(json.dumps(plan)).sync[0].mixing == new


def stored_tensors(run: Path) -> dict[str, torch.Tensor]:
    found = checkpoint.newest(run / "checkpoints")
    assert found is not None
    return checkpoint.read_shard(found, min(found.shards)).tensors


def test_the_momentum_of_another_outer_step_is_dropped() -> None:
    (shard,) = DELTAS.glob("checkpoints/*/*.safetensors")
    assert b"mixing.adaptive.velocity/" in shard.read_bytes()
    fields = {key.partition("/")[0] for key in stored_tensors(DELTAS) if key.startswith("mixing")}
    assert fields == {"mixing.adaptive.agreed"}


def test_every_matrix_of_muon_can_pass_to_adamw() -> None:
    moments = [tensor for key, tensor in stored_tensors(MUON).items() if key.startswith("optimizer.exp_avg_sq/")]
    assert moments
    assert all(moment.any() for moment in moments)


ATTENTION = dict.fromkeys(("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj", "self_attn.o_proj"), 2)


@pytest.mark.system
@pytest.mark.parametrize(
    ("family", "targets", "ranks"),  # those of each layer in 0.5.0; a stack of experts has one for all four
    [
        ("qwen3_moe", None, ATTENTION | {"mlp.experts.base_layer": 16, "mlp.experts": 8}),
        ("qwen3_moe", ["q_proj", "down_proj"], {"self_attn.q_proj": 2, "mlp.experts": 8}),
        ("gpt_oss", ["q_proj", "down_proj"], {"self_attn.q_proj": 2}),
        ("phimoe", None, ATTENTION | {"mlp.router": 2}),
    ],
)
def test_an_adapter_keeps_the_layers_that_it_has_trained(
    family: str, targets: list[str] | None, ranks: dict[str, int], tmp_path: Path
) -> None:
    trained = {
        f"base_model.model.model.layers.{layer}.{path}.lora_B.default.weight": rank
        for layer in range(2)
        for path, rank in ranks.items()
    }
    (tmp_path / "plan.json").write_text(json.dumps({"blocks": [{"slices": [{"name": name} for name in trained]}]}))
    tables: dict[str, Any] = {"model": {"adapt": {"name": "lora", "targets": targets}}, "data": {}}
    settings = migrations.job_tables(tables, tmp_path)["model"]["adapt"]
    del settings["name"]
    model = adapt(mixture(family), **settings)
    assert {name: p.shape[1] for name, p in model.named_parameters() if "lora_B" in name} == trained


def test_the_targets_of_a_dense_model_stay_as_they_were_written(tmp_path: Path) -> None:
    assert load_stored(DELTAS / "job.toml").model.adapt.targets is None
    file = copied(DELTAS, tmp_path, 'model.adapt.targets=["all-linear", "down_proj"]')
    assert load_stored(file).model.adapt.targets == ["all-linear", "down_proj"]
