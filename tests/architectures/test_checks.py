"""The checks on a miniature: each finds a real or a planted defect, and the run stores what follows from it."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from architectures.sweep import (
    assert_equals_transformers,
    plain_model,
    records_of,
    save_miniature,
    simulate,
    transformers,
    write_job,
)
from shoal import job as jobs
from shoal.core import loading
from shoal.core.checks import trials, verdicts, with_checked_execution, with_checked_model
from shoal.core.graph.modules import eager
from shoal.errors import Notice, UserError
from shoal.models import miniature
from shoal.models.lean import gated
from shoal.models.losses import IGNORE
from shoal.preparation import finetuning
from task_jobs import CASES, FILMS, write_records

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("architectures")]

Shoal = Callable[..., Any]
LORA = {"model__adapt__name": "lora"}


def job_of(kind: str, folder: Path, config: dict[str, Any] | None = None, **keys: Any) -> jobs.Job:
    """A job on the library's full-size configuration, without weights."""
    transformers.AutoConfig.for_model(kind, **config or {}).save_pretrained(folder / "model")
    return jobs.load(write_job(folder, **keys))


@pytest.mark.filterwarnings("error::shoal.errors.Notice")
def test_a_large_model_is_checked_in_miniature_and_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job, sizes = job_of("llama", tmp_path, **LORA), list[int]()
    randomise = miniature.randomise
    monkeypatch.setattr(miniature, "randomise", lambda m: (sizes.append(m.num_parameters()), randomise(m)))
    for _ in range(2):
        assert with_checked_model(job) is job
    assert len(sizes) == 1 and sizes[0] < 1e6
    next((tmp_path / "cache" / "shoal" / "checks").iterdir()).write_text("[damaged")
    assert with_checked_model(job) is job
    assert with_checked_model(job_of("llama", tmp_path, {"hidden_act": "gelu"}, **LORA)).data.pack
    assert len(sizes) == 3


@pytest.mark.filterwarnings("error::shoal.errors.Notice")
@pytest.mark.parametrize("case", ["few positions", "a long text", "few channels"])
def test_the_miniature_takes_the_inputs_of_its_trials(tmp_path: Path, case: str) -> None:
    if case == "few positions":
        job = job_of("gpt2", tmp_path, {"n_positions": 16}, data__sequence=16, **LORA)
    elif case == "a long text":
        job = jobs.load(CASES["texts"].write(tmp_path, data__sequence=256))
        write_records(tmp_path / "data.csv", [film | {"text": "very " * 200 + film["text"]} for film in FILMS])
    else:
        job = jobs.load(CASES["convolutions"].write(tmp_path, **LORA))
    assert with_checked_model(job) is job


def test_a_verdict_does_not_outlive_the_code_that_reached_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job, source = job_of("gpt2", tmp_path), tmp_path / "shoal" / "models" / "miniature.py"
    source.parent.mkdir(parents=True)
    monkeypatch.setattr("shoal.__file__", str(tmp_path / "shoal" / "__init__.py"))
    monkeypatch.setattr(verdicts, "_versions", verdicts._versions.__wrapped__)
    for code in ("wrong", "corrected"):
        source.write_text(code)
        monkeypatch.setattr(verdicts, "Trials", lambda job, code=code: SimpleNamespace(packing=lambda: code))
        assert verdicts.Verdicts(job).failure("packing") == code


@pytest.mark.parametrize(
    ("kind", "key", "kinds"),
    [("gemma3_text", "layer_types", 2), ("qwen3_5_text", "layer_types", 2), ("jamba", "layers_block_type", 2)],
)
def test_a_miniature_keeps_every_kind_of_layer(kind: str, key: str, kinds: int) -> None:
    real = transformers.AutoConfig.for_model(kind)
    small = miniature.configuration(real, transformers.AutoModelForCausalLM.from_config, sequence=64)
    assert len({*getattr(small, key)}) == kinds
    assert small.num_hidden_layers <= 6
    assert getattr(small, "sliding_window", None) == getattr(real, "sliding_window", None)  # 64 tokens never exceed it


def test_data_and_finetune_count_the_padded_records_that_training_will_see(
    shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    save_miniature("bloom", tmp_path / "model")
    file = write_job(tmp_path, **LORA)
    asked, padded = (json.loads(shoal("data", file, "--json", *more).out) for more in ([], ["--set=data.pack=false"]))
    assert asked == padded and asked["sizes"]["training"] > len(loading.load_corpus(jobs.load(file)).train)
    chosen = {each.key: each.value for each in finetuning.choose("model", jobs.load(file).data.files)}
    assert chosen["data.pack"] is False


def test_records_that_would_see_each_other_are_padded_also_after_resuming(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("bloom", tmp_path / "model")
    step = simulate(shoal, file := write_job(tmp_path, **LORA))
    assert "does not keep packed records apart" in step.messages
    assert not step.job.data.pack
    assert_equals_transformers(step)
    resumed = simulate(shoal, file, "--resume", "--steps", "2")
    assert resumed.run == step.run and not resumed.job.data.pack
    assert "packed records" not in resumed.messages
    with pytest.warns(Notice, match="start a fresh run"):  # an earlier version packed them
        assert with_checked_model(jobs.load(file), stored=jobs.load(file)).data.pack


def test_a_model_that_sees_its_targets_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="can see the tokens that it is to predict"):
        with_checked_model(job_of("bert", tmp_path, model__task="causal-lm"))
    decoder = job_of("bert", tmp_path, model__task="causal-lm", model__args__is_decoder=True)
    assert with_checked_model(decoder) is decoder


def test_a_wrong_fused_kernel_is_not_used(shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(gated._ACTIVATIONS, "silu", (torch.nn.functional.silu, gated._ACTIVATIONS["gelu"][1]))
    save_miniature("llama", tmp_path / "model", num_hidden_layers=1)
    step = simulate(shoal, write_job(tmp_path, **LORA))
    assert 'using model.kernels = "plain"' in step.messages
    assert (step.job.model.kernels, step.job.model.adapt.frozen) == ("plain", "published")
    assert_equals_transformers(step)


def test_wrong_stages_give_way_to_the_other_mode(shoal: Shoal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill = eager._fill
    monkeypatch.setattr(eager, "_fill", lambda arguments, taken: fill(arguments, [1.1 * value for value in taken]))
    save_miniature("gpt2", tmp_path / "model")
    step = simulate(shoal, write_job(tmp_path, plan__name="even"))
    assert step.job.plan.execution == "graph"
    assert_equals_transformers(step)
    insisting = simulate(shoal, write_job(tmp_path, plan__name="even", plan__execution="modules"))
    assert insisting.run is None and 'write "graph"' in insisting.messages

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "other"))
    monkeypatch.setattr(trials.Trials, "stages", lambda *args, **settings: "cutting it ruins the results")
    with pytest.raises(UserError, match=r"differ from the whole model.*data-parallel"):
        with_checked_execution(jobs.load(write_job(tmp_path, plan__name="even")), "modules")


def test_without_a_miniature_the_safe_settings_are_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(miniature, "MOST_PARAMETERS", 10)
    with pytest.warns(Notice, match="no miniature of it could be built"):
        job = with_checked_model(job_of("llama", tmp_path))
    assert (job.data.pack, job.model.kernels) == (False, "plain")
    monkeypatch.setattr(miniature, "MOST_PARAMETERS", 10**7)  # a check that could not run is not cached
    assert with_checked_model(job_of("llama", tmp_path)).data.pack


def test_the_balancing_loss_follows_the_configuration(shoal: Shoal, tmp_path: Path) -> None:
    save_miniature("mixtral", tmp_path / "model", output_router_logits=True, router_aux_loss_coef=0.5)
    step = simulate(shoal, write_job(tmp_path, data__pack=False, batch__micro=1))
    model, total, count = plain_model(step), torch.zeros(()), 0
    for inputs, targets in records_of(step):
        learned = int((targets != IGNORE).sum())
        loss = model(inputs[None], labels=targets[None], shift_labels=targets[None], use_cache=False).loss
        total, count = total + learned * loss, count + learned
    assert_equals_transformers(step, model, total / count)

    refused = simulate(shoal, write_job(tmp_path, plan__name="even"))
    assert refused.run is None
    assert "balancing loss needs all layers on one device" in refused.messages
    staged = simulate(shoal, write_job(tmp_path, plan__name="even", model__args__output_router_logits=False))
    assert staged.loss < step.loss - 0.5
    assert_equals_transformers(staged)


@pytest.mark.parametrize(("execution", "layers"), [("auto", 2), ("graph", 1)])
def test_phi3_trains_in_stages(shoal: Shoal, tmp_path: Path, execution: str, layers: int) -> None:
    """Its rotary embedding takes an empty slice."""
    save_miniature("phi3", tmp_path / "model", num_hidden_layers=layers)
    assert_equals_transformers(simulate(shoal, write_job(tmp_path, plan__name="even", plan__execution=execution)))


def test_dynamic_rotary_scaling_trains_in_stages(shoal: Shoal, tmp_path: Path, large: None) -> None:
    save_miniature("llama", tmp_path / "model", rope_parameters={"rope_type": "dynamic", "factor": 2.0})
    step = simulate(shoal, write_job(tmp_path, plan__name="even", **LORA))
    assert "all of it is built" not in step.messages
    assert_equals_transformers(step)
