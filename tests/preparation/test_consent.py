"""A received job runs no code that the user has not allowed."""

from __future__ import annotations

import inspect
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.models import (
    clip,
    games,
    gpt,
    hugging_face,
    local,
    losses,
    mirror,
    mixture_gpt,
    pretraining,
    projected,
    subspace,
)
from shoal.planners import planning
from shoal.preparation.consent import HARMLESS, check, check_plan


def job(**tables: Any) -> Job:
    return Job.model_validate(tables)


def test_built_in_callables_need_no_consent(tmp_path: Path) -> None:
    check(job(), (), tmp_path)
    check(job(optimizer={"name": "torch.optim:Adagrad"}), (), tmp_path)
    check(job(model={"factory": "shoal.models.hugging_face:causal", "args": {"kind": "llama"}}), (), tmp_path)


def test_the_options_of_a_codec_are_not_a_path(tmp_path: Path) -> None:
    check(job(mixing={"codec": "top-k/1e-05/int8"}, compress={"gradients": "int4/64/random"}), (), tmp_path)
    check(job(mixing={"mean": "trimmed-mean/0.2"}), (), tmp_path)
    foreign = [{"mixing": {"codec": name}} for name in ("mine:Codec/64", "mine/64", "int8/../x", "int8/mine:Codec")]
    for tables in (*foreign, {"model": {"args": {"codec": "int8/256"}}}):
        with pytest.raises(UserError, match="not part of Shoal"):
            check(job(**tables), (), tmp_path)


def test_every_built_in_callable_is_listed_as_harmless() -> None:
    shipped = {
        f"{module.__name__}:{name}"
        for module in (games, gpt, hugging_face, local, losses, mixture_gpt, pretraining, projected, subspace)
        for name, value in vars(module).items()
        if getattr(value, "__module__", "") == module.__name__ and not name.startswith("_")
        if inspect.isfunction(value) or name.endswith("GPT")
    }
    shipped |= {f"{clip.__name__}:{function.__name__}" for function in (clip.classifier, clip.loss)}
    shipped |= {f"{mirror.__name__}:{each.__name__}" for each in (mirror.Mirror, mirror.loss, mirror.rows)}
    helpers = {
        "rotations",
        "turn",
        "own_past",
        "frozen",
        "vocabulary",
        "logits_of",
        "token_losses",
        "class_logits",
        "ends",
        "attach",
        "detach",
        "orthonormal",
        "no_weights",
        "sources_in",
        "of_tokens",
        "quiet",
        "from_config",
        "without_progress_bars",
        "loading_locally",
        "reloaded",
    }
    assert {name for name in shipped if name.partition(":")[2] not in helpers} == HARMLESS


@pytest.mark.parametrize(
    ("tables", "key", "name"),
    [
        ({"model": {"factory": "os:system", "args": {"command": "true"}}}, "model.factory", "os:system"),
        ({"model": {"factory": "shoal.models.build:build"}}, "model.factory", "shoal.models.build:build"),
        ({"model": {"factory": "shoal.models.gpt:torch.load"}}, "model.factory", "shoal.models.gpt:torch.load"),
        ({"model": {"loss": "os:system"}}, "model.loss", "os:system"),
        ({"data": {"source": "shutil:rmtree"}}, "data.source", "shutil:rmtree"),
        ({"data": {"source": "a:b", "collate": "os:system"}}, "data.collate", "os:system"),
        ({"optimizer": {"name": "torch.optim:lr_scheduler.os"}}, "optimizer.name", "torch.optim:lr_scheduler.os"),
        ({"mixing": {"name": "os:system"}}, "mixing.name", "os:system"),
        ({"mixing": {"name": "gossip", "codec": {"name": "os:x"}}}, "mixing.codec.name", "os:x"),
        ({"mixing": {"topology": {"name": "os:x"}}}, "mixing.topology.name", "os:x"),
        ({"plan": {"schedule": "os:x"}}, "plan.schedule", "os:x"),
        ({"compress": {"name": "os:x"}}, "compress.name", "os:x"),
        ({"run": {"transport": "os:x"}}, "run.transport", "os:x"),
        ({"data": {"source": "files", "files": ["letters.txt"]}}, "data.files", "letters.txt"),
        ({"data": {"tokenizer": "../t.json"}}, "data.tokenizer", "../t.json"),
        ({"model": {"args": {"deep": [{"path": "/etc/passwd"}]}}}, "model.args.deep.path", "/etc/passwd"),
    ],
)
def test_other_callables_and_paths_need_consent(tables: dict[str, Any], key: str, name: str, tmp_path: Path) -> None:
    with pytest.raises(UserError) as refused:
        check(job(**tables), ("a:b",), tmp_path)
    assert f"{key} = {name!r}" in str(refused.value)
    assert f"--allow {name}" in str(refused.value)


def test_the_refusal_names_the_missing_module_and_its_folder(tmp_path: Path) -> None:
    named = job(model={"factory": "friends_model:Net"})
    with pytest.raises(UserError, match=f"trust it, put friends_model.py into {tmp_path}, and join again with --allow"):
        check(named, (), tmp_path)
    with pytest.raises(
        UserError, match=f"factory: it is not on this machine, .*; put friends_model.py into {tmp_path}"
    ):
        check(named, ("friends_model:Net",), tmp_path)
    (tmp_path / "friends_model.py").write_text("")
    check(named, ("friends_model:Net",), tmp_path)
    with pytest.raises(UserError, match="if you trust it, join again with --allow friends_model:Net"):
        check(named, (), tmp_path)


@pytest.mark.parametrize("key", ["mixing", "mixing.topology", "memory", "plan.schedule"])
def test_strategies_in_a_plan_need_consent(key: str, tmp_path: Path) -> None:
    plan = planning.plan(job(), clusters.local(2))
    check_plan(plan, (), tmp_path)
    sync = plan.sync[0]
    route = plan.routes[0]
    name = "os:system"
    segment = replace(route.segments[0], memory={"name": name})
    changed: dict[str, Plan] = {
        "mixing": replace(plan, sync=(replace(sync, mixing=name),)),
        "mixing.topology": replace(plan, sync=(replace(sync, topology={"name": name}),)),
        "memory": replace(plan, routes=(replace(route, segments=(segment,)), *plan.routes[1:])),
        "plan.schedule": replace(plan, schedule=name),
    }
    with pytest.raises(UserError, match=f"{key}.* = 'os:system'"):
        check_plan(changed[key], (), tmp_path)
    check_plan(changed[key], (name,), tmp_path)
