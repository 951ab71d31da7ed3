"""A model of the user's own factory trains as under plain PyTorch, or is refused."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from cli import unruly
from shoal import cluster as clusters
from shoal.club.fitting import fitted
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.graph.choice import graph_of
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.own_models import recomputation
from shoal.core.own_models.reference import reference_pass, refuse_other_model
from shoal.core.plan import Plan
from shoal.errors import Notice, UserError
from shoal.job import Job, load
from shoal.planners import planning
from shoal.preparation.memory_settings import fit_resumed
from shoal.preparation.slots import here

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::shoal.errors.Notice")]

Shoal = Callable[..., Any]
JOB = """
name = "own"
model = {{ factory = "cli.unruly:{factory}", loss = "cli.unruly:loss", args = {{ {args} }} }}
data = {{ source = "cli.unruly:rows", held_out = 0.25 }}
batch = {{ size = 2, micro = 1 }}
optimizer = {{ name = "sgd", lr = 0.01 }}
mixing.bucket = "1 KiB"
schedule = {{ name = "constant", warmup = 0 }}
run = {{ steps = 4, threads = 1 }}
"""
ANOTHER = "does not build the same model each time"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def written(factory: str, args: str, *overrides: str) -> Job:
    Path("job.toml").write_text(JOB.format(factory=factory, args=args))
    return load("job.toml", overrides)


def table(source: str) -> Job:
    return written("Table", f'source = "{source}"')


def tower(habit: str, *overrides: str, width: int = 16) -> Job:
    return written("Tower", f'habit = "{habit}", width = {width}', *overrides)


def simulated(shoal: Shoal, *arguments: object) -> Any:
    return shoal("simulate", "job.toml", "--workers=1", "--json", *arguments)


def digests(ran: Any) -> Any:
    assert ran.status == 0, ran.err
    return next(report for report in map(json.loads, ran.out.splitlines()) if report["kind"] == "summary")["digests"]


def machine(memory_bytes: float) -> Cluster:
    cluster = here(["small"])
    return replace(cluster, devices=(replace(cluster.devices[0], memory_bytes=memory_bytes),))


@pytest.mark.parametrize("source", ["numpy", "random"])
def test_a_table_from_a_global_generator_survives_a_resume(shoal: Shoal, source: str) -> None:
    table(source)
    whole = digests(simulated(shoal))
    digests(simulated(shoal, "--steps=2"))
    assert digests(simulated(shoal, "--resume")) == whole


@pytest.mark.parametrize(("source", "command"), [("unseeded", "simulate"), ("process", "train")])
def test_a_table_that_no_other_process_would_get_is_refused_before_training(
    shoal: Shoal, source: str, command: str
) -> None:
    table(source)
    ran = shoal(command, "job.toml", "--workers=1")
    assert ran.status == 2
    assert ANOTHER in " ".join(ran.err.split())
    assert not list(Path("runs").glob("**/checkpoints/step-*"))


def test_a_resume_with_another_table_is_refused_unless_the_run_has_no_reference(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    table("machine")
    monkeypatch.setenv("TABLE", "1")
    digests(simulated(shoal, "--steps=2"))
    monkeypatch.setenv("TABLE", "2")
    for _ in range(2):  # a refusal does not replace the reference
        ran = simulated(shoal, "--resume")
        assert ran.status == 2
        assert ANOTHER in ran.out + ran.err
    (file,) = Path("runs").glob("*/1/plan.json")
    file.write_text(replace(Plan.from_json(file.read_text()), reference=None).to_json())
    digests(simulated(shoal, "--resume"))


def test_a_member_keeps_the_reference_of_the_host() -> None:
    job = tower("dropout")
    plan = replace(planning.plan(job, machine(1e9)), reference=reference_pass(job))
    own = fitted(job, Plan.from_json(plan.to_json()), machine(2e6))
    assert plan.reference is not None
    assert own.for_worker("small").reference == plan.reference


@pytest.mark.parametrize("source", ["buffer", "noise"])
def test_random_buffers_and_random_passes_are_accepted(source: str) -> None:
    job = table(source)
    reference = reference_pass(job)
    assert reference is not None
    refuse_other_model(loading.load(job), reference)


def test_a_table_may_differ_by_rounding_but_not_by_a_percent() -> None:
    job = table("numpy")
    reference = reference_pass(job)
    assert reference is not None
    loaded = loading.load(job)
    loaded.model.table *= 1 + 1e-5 * torch.randn(4, 64, generator=torch.Generator().manual_seed(0))
    refuse_other_model(loaded, reference)
    loaded.model.table *= 1 + 1e-2 * torch.randn(4, 64, generator=torch.Generator().manual_seed(0))
    with pytest.raises(UserError, match=ANOTHER):
        refuse_other_model(loaded, reference)


def test_little_memory_gives_the_same_update_as_ample_memory(shoal: Shoal) -> None:
    tower("masks")
    ample = digests(simulated(shoal))
    Path("small.toml").write_text(clusters.dump(machine(2.5e6)))
    with pytest.warns(Notice, match="activation checkpointing does not suit this model"):
        ran = shoal("simulate", "job.toml", "--cluster=small.toml", "--json")
    assert [*digests(ran).values()] == [*ample.values()]


@pytest.mark.parametrize(
    ("habit", "recomputes"),
    [("dropout", True), ("masks", False), ("rare", False), ("warm-up", False), ("spectral", False)],
)
def test_a_small_member_checkpoints_only_if_the_gradients_stay(habit: str, recomputes: bool) -> None:
    job = tower(habit)
    (segment,) = fitted(job, planning.plan(job, machine(1e9)), machine(2.5e6)).routes[0].segments
    assert (segment.recompute, segment.memory == "resident") == (recomputes, recomputes)


def test_checkpointing_that_is_asked_for_is_refused_and_one_that_was_chosen_earlier_is_dropped() -> None:
    job = tower("masks", "plan.recompute=true")
    with pytest.raises(UserError, match="draws other random numbers") as refused:
        planning.fit(job, machine(1e9))
    assert refused.value.key == "plan.recompute"
    inherited = job.model_copy()
    inherited.source.flags["plan", "recompute"] = job.source.file
    assert not fit_resumed(inherited, job, lambda each: planning.fit(each, machine(1e9))).plan.saves_memory


@pytest.mark.parametrize(("habit", "width", "by_block"), [("masks", 1200, True), ("masks", 16, False)])
def test_large_models_and_whole_stages_are_compared_too(habit: str, width: int, by_block: bool) -> None:
    def found(job: Job) -> recomputation.Obstacle | None:
        return recomputation.obstacle(job, loading.inspect_job(job, lambda loaded: loaded), by_block=by_block)

    assert found(tower("dropout", width=width)) is None
    obstacle = found(tower(habit, width=width))
    assert obstacle is not None
    assert obstacle.is_proven


@pytest.mark.parametrize("habit", ["masks", "rare"])
def test_no_operator_graph_freezes_random_numbers(habit: str) -> None:
    model = unruly.Tower(habit)
    with pytest.raises(UserError, match="draws random numbers"):
        graph_of(model, unruly.loss, unruly.rows()[:2], prefer="only operators")


def test_micro_batches_stay_large_enough_for_batch_normalisation() -> None:
    def micro(habit: str) -> int:
        Path("job.toml").write_text(JOB.format(factory="Tower", args=f'habit = "{habit}"').replace(", micro = 1", ""))
        return planning.fit(load("job.toml", ["batch.size=8"]), machine(25e6)).job.batch.micro

    assert micro("none") < 8
    assert micro("batch norm") == 8


def test_a_checkpointed_layer_counts_each_pass_once() -> None:
    model = unruly.Tower("dropout")
    with recomputing(model):
        total = model(torch.ones(1, 4)).sum()
    total.backward()
    assert {block.calls for block in model.blocks} == {1}
