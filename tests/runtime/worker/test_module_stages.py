"""A cut never changes the model: stages that run its own modules train what one plain process trains."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.graph.modules.module_graph import ModuleGraph
from shoal.core.plan import Plan
from shoal.errors import Notice, UserError
from shoal.export.export import export, newest
from shoal.job import Job, load
from shoal.planners import Draft, planning
from shoal.runtime.worker import RunFolder, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

EXACT = 1e-10
SENTENCES = (
    'data={source="runtime.worker.eager_models:sentences", collate="runtime.worker.eager_models:padded"}',
    "model.args={vocab=32, layers=2, width=16, heads=2}",
)


def stack(job_file: Path, quirk: str, *more: str) -> Job:
    model = f'factory="runtime.worker.eager_models:Stack", args={{quirk="{quirk}"}}'
    model += ', loss="shoal.models.losses:classification"'
    data = 'data={source="runtime.worker.eager_models:vectors"}'
    return load(job_file, (*BASE, f"model={{{model}}}", data, "batch={size=6, micro=3}", 'plan={name="even"}', *more))


def plan_of(job: Job, workers: int) -> Plan:
    return planning.plan(job, clusters.local(workers, islands=2 if workers > 1 else 1))


def runs_modules(plan: Plan) -> bool:
    return all(segment.span is not None for each in plan.routes for segment in each.segments)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    "quirk",
    [
        *("own backward", "hook", "assigned buffer", "unused buffer", "counter", "weight norm", "batch norm"),
        *("training branch", "branch on values", "inner checkpoint", "outer residual", "second activation"),
        "shared scale",
    ],
)
@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
def test_three_stages_train_like_one_process(job_file: Path, quirk: str, schedule: str) -> None:
    job = stack(job_file, quirk, f'plan.schedule="{schedule}"', 'plan.execution="modules"')
    plan = plan_of(job, 3)
    assert runs_modules(plan) and len(plan.routes[0].segments) == 3
    assert largest_difference(trained(job, plan, 3), single_process(job)) < EXACT


@pytest.mark.parametrize("quirk", ["own backward", "hook", "assigned buffer", "counter", "training branch"])
def test_a_model_that_capture_would_change_is_cut_between_modules(job_file: Path, quirk: str) -> None:
    job = stack(job_file, quirk)
    assert loading.capture(job, loading.load(job)).graph.of_modules


@pytest.mark.parametrize("quirk", ["batch norm", "unused buffer"])
def test_cuts_of_the_operator_graph_between_layers_run_modules_too(job_file: Path, quirk: str) -> None:
    job = stack(job_file, quirk)
    assert not loading.capture(job, loading.load(job)).graph.of_modules
    plan = plan_of(job, 2)
    assert runs_modules(plan)
    assert largest_difference(trained(job, plan, 2), single_process(job)) < EXACT


@pytest.mark.parametrize("variant", ['plan.execution="graph"', 'plan.layers=["enter", "layers.*", "head"]'])
def test_parametrized_weights_work_without_spans_too(job_file: Path, variant: str) -> None:
    job = stack(job_file, "weight norm", variant)
    assert largest_difference(trained(job, plan_of(job, 2), 2), single_process(job)) < EXACT


def test_a_skip_connection_past_the_cut_needs_the_operator_graph(job_file: Path) -> None:
    job = stack(job_file, "long skip")
    plan = plan_of(job, 2)
    assert not runs_modules(plan)
    assert largest_difference(trained(job, plan, 2), single_process(job)) < EXACT


def test_a_graph_that_would_train_another_model_is_refused_with_the_cause(job_file: Path) -> None:
    with pytest.raises(UserError, match=r"custom backward pass \(Reversed\)") as refused:
        plan_of(stack(job_file, "own backward", 'plan.execution="graph"'), 2)
    assert refused.value.key == "plan.execution"


def test_local_losses_warn_of_a_graph_that_would_train_another_model(job_file: Path) -> None:
    with pytest.warns(Notice, match=r"custom backward pass \(Reversed\).*model.local"):
        plan_of(stack(job_file, "own backward", "model.local.parts=2"), 2)


def test_a_model_with_few_cuts_is_cut_only_there(job_file: Path) -> None:
    """Its skip connection is an argument of the first layer alone, and ends before the head."""
    job = stack(job_file, "long skip with own backward")
    plan = plan_of(job, 3)
    assert [segment.layers for segment in plan.routes[0].segments] == [("enter",), ("layers.0",), ("head",)]
    assert largest_difference(trained(job, plan, 3), single_process(job)) < EXACT


def test_a_micro_batch_of_one_sample_is_refused_for_batch_norm(job_file: Path) -> None:
    with pytest.raises(UserError, match=r"leave a single sample.*more than 1 value") as refused:
        plan_of(stack(job_file, "batch norm", "batch={size=9, micro=4}"), 2)
    assert refused.value.key == "batch.micro"


def held_out_loss(job: Job, workers: int) -> float:
    plan = plan_of(job, workers)
    cluster = clusters.local(workers, islands=2 if workers > 1 else 1)
    outcomes = Simulation(cluster, seed=0, threads=1).run(lambda world: work(world, job, plan), peers=plan.peers)
    return outcomes[plan.peers[0]].eval_loss


@pytest.mark.parametrize("execution", ["modules", "graph"])
def test_a_buffer_that_nothing_uses_is_exported(job_file: Path, tmp_path: Path, execution: str) -> None:
    job = stack(job_file, "unused buffer", f'plan.execution="{execution}"')
    plan = plan_of(job, 2)
    folder = RunFolder(tmp_path / "run").make()
    Simulation(clusters.local(2, islands=2), threads=1).run(lambda world: work(world, job, plan, folder=folder))
    written = load_file(export(job, newest(folder.checkpoints, None), tmp_path / "out").path)
    assert largest_difference({"": written}, single_process(job, 3)) < EXACT


def test_a_planner_that_cuts_inside_layers_warns_if_it_cannot(job_file: Path) -> None:
    job = stack(job_file, "own backward", 'plan={name="dlplacer"}')
    with pytest.warns(Notice, match="cut between its layers only: the model has a custom backward pass"):
        graph = loading.capture(job, loading.load(job))
    assert isinstance(graph, ModuleGraph)


def test_evaluation_takes_the_branches_of_evaluation(job_file: Path) -> None:
    whole = held_out_loss(stack(job_file, "training branch", 'plan={name="data-parallel"}'), 1)
    assert held_out_loss(stack(job_file, "training branch"), 2) == pytest.approx(whole, abs=EXACT)


@pytest.mark.parametrize("more", ["run.seed=0", "plan.recompute=true"])
def test_batches_may_have_any_length(job_file: Path, more: str) -> None:
    job = load(job_file, (*BASE, *SENTENCES, 'plan={name="even"}', more))
    assert largest_difference(trained(job, plan_of(job, 2), 2), single_process(job)) < EXACT


def test_compressed_activations_may_have_any_length_too(job_file: Path) -> None:
    job = load(job_file, (*BASE, *SENTENCES, 'plan={name="even"}', 'compress.name="int8"'))
    assert EXACT < largest_difference(trained(job, plan_of(job, 2), 2, 1), single_process(job, 1)) < 0.02


def test_the_operator_graph_refuses_another_length(job_file: Path) -> None:
    job = load(job_file, (*BASE, *SENTENCES, 'plan={name="even", execution="graph"}'))
    with pytest.raises(UserError, match="pad all samples to one length"):
        trained(job, plan_of(job, 2), 2)


def cut_at(job: Job, devices: list[int], cuts: list[int]) -> dict[str, dict[str, torch.Tensor]]:
    size = job.batch.size
    workers = max(devices) + 1
    plan = planned(
        job, workers, lambda count: Draft(routes=(route(size, devices, cuts, count),), micro=job.batch.micro)
    )
    assert runs_modules(plan)
    return trained(job, plan, workers)


@pytest.mark.parametrize("recompute", ["false", "true"])
def test_dropout_depends_neither_on_the_cuts_nor_on_recomputation(job_file: Path, recompute: str) -> None:
    base = (*BASE, "model.args={layers=3, width=16, heads=2, dropout=0.3}", 'plan={execution="modules"}')
    (whole,) = cut_at(load(job_file, base), [0], []).values()
    job = load(job_file, (*base, f"plan.recompute={recompute}"))
    assert largest_difference(cut_at(job, [0, 1, 0, 1], [1, 3, 4]), whole) < EXACT


def test_layer_drop_works_at_the_cuts(job_file: Path) -> None:
    job = stack(job_file, "layer drop", "batch={size=12, micro=2}")
    (whole,) = cut_at(job, [0], []).values()
    assert largest_difference(cut_at(job, [0, 1, 2], [1, 2]), whole) < EXACT
