"""Pipelines whose parts learn by losses of their own (PPLL): nothing comes back, and nobody waits for later ones."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from runtime.worker.networks import PERCEPTRON, bigram
from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from runtime.worker.programs import Counted
from shoal import cluster as clusters
from shoal.core import loading
from shoal.errors import UserError
from shoal.export.export import export, newest
from shoal.job import load
from shoal.planners import Draft, planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import judge, rehearse
from shoal.simulation.virtual.simulation import Simulation
from worlds.processes import Crowd

pytestmark = pytest.mark.system

PARTS = (bigram(layers=4), "model.local.parts=3")
STEADY = 'optimizer={name="adamw", lr=1e-2, weight_decay=0.1, betas=[0.9, 0.95]}'
"""Without clipping, which is by the norm of a part in a pipeline and by that of all in one process."""
LAYERS = 9  # embed, dropout, four blocks, norm, output, loss


@pytest.mark.parametrize(
    ("schedule", "cuts"), [("1f1b", (3, 4)), ("1f1b", (5, 7)), ("zero-bubble", (2, 5))], ids=["ends", "after", "inside"]
)
def test_any_cuts_train_like_one_process(job_file: Path, schedule: str, cuts: Sequence[int]) -> None:
    job = load(job_file, (*BASE, *PARTS, STEADY, f'plan.schedule="{schedule}"'))
    plan = planned(job, 3, lambda n: Draft(routes=(route(7, [0, 1, 2], [*cuts], n),), micro=2))
    assert largest_difference(trained(job, plan, 3), single_process(job)) < 1e-10


def test_a_parameter_shared_by_two_parts_gets_both_gradients(job_file: Path) -> None:
    """A table that the model's own code uses twice: it comes and goes once a step, and nothing waits in a circle."""
    tied = bigram(layers=4, tied=True), "model.local.parts=3", "plan.queue=1"
    job = load(job_file, (*BASE, *tied, STEADY))
    plan = planned(job, 3, lambda n: Draft(routes=(route(7, [0, 1, 2], [3, 4], n),), micro=2))
    assert plan.routes[0].part_of("worker-0") == (0, 2)
    assert largest_difference(trained(job, plan, 3), single_process(job)) < 1e-10


@pytest.mark.parametrize("schedule", ["gpipe", "interleaved"])
def test_a_device_with_several_stages_does_not_deadlock_on_its_queues(job_file: Path, schedule: str) -> None:
    job = load(job_file, (*BASE, *PARTS, STEADY, f'plan={{schedule="{schedule}", queue=1}}'))
    plan = planned(job, 2, lambda n: Draft(routes=(route(7, [0, 1, 0], [3, 4], n),), micro=1))
    assert largest_difference(trained(job, plan, 2), single_process(job)) < 1e-10


def test_two_pipelines_agree_on_parts_and_heads(job_file: Path) -> None:
    job = load(job_file, (*BASE, *PARTS, STEADY))
    routes = route(4, [0, 1], [3], LAYERS), route(3, [2, 3], [4], LAYERS)
    plan = planned(job, 4, lambda n: Draft(routes=routes, micro=2))
    assert largest_difference(trained(job, plan, 4), single_process(job, micro={0: 4, 1: 3})) < 1e-10


def test_no_gradient_crosses_in_either_world(job_file: Path, crowd: Crowd) -> None:
    """Neither does the number of targets, nor a norm. And both worlds are equal to the bit."""
    cuts = 'plan={name="manual", devices=["worker-0", "worker-1", "worker-2"], cuts=["blocks.1", "blocks.2"]}'
    steps = Counted(job_file, (*BASE, *PARTS, cuts, 'run.precision="float32"'), 3, steps=3).with_plan()
    expected = Simulation(steps.cluster(), seed=steps.loaded().run.seed, threads=1).run(steps, peers=steps.plan().peers)
    endings = crowd.run(steps, list(steps.plan().peers))
    assert [ending.error for ending in endings.values()] == [None] * 3
    micros = 4 * 3
    for sent in (expected, {peer: ending.value for peer, ending in endings.items()}):
        assert {peer: counts for peer, (_, counts) in sent.items()} == {
            "worker-0": {("value", "worker-1"): micros},
            "worker-1": {("value", "worker-2"): micros, ("taken", "worker-0"): micros},
            "worker-2": {("taken", "worker-1"): micros},
        }
    for peer, (values, _) in expected.items():
        assert all(torch.equal(value, endings[peer].value[0][name]) for name, value in values.items())


THREE = """
name = "three"
island = [{ name = "x" }, { name = "y" }, { name = "z" }]

[defaults.between_islands]
latency = "40 ms"
bandwidth = "200 Mbps"

[[device]]
name = "a"
island = "x"
speed = "50 GFLOP/s"
memory = "8 GiB"

[[device]]
name = "b"
island = "y"
speed = "50 GFLOP/s"
memory = "8 GiB"

[[device]]
name = "c"
island = "z"
speed = "%s GFLOP/s"
memory = "8 GiB"
"""
LARGE = (
    bigram(layers=3, width=256),
    "model.local.parts=3",
    "data.sequence=128",
    "batch={size=32, micro=2}",
    'plan={name="manual", devices=["a", "b", "c"], cuts=["blocks.1", "blocks.2"]}',
)


@pytest.mark.parametrize("speed", [50, 20])
def test_a_step_lasts_as_long_as_that_of_the_slowest_part(job_file: Path, speed: int) -> None:
    """No bubble behind slow links, and the planner knows it."""
    job = load(job_file, LARGE)
    cluster = clusters.parse(THREE % speed)
    plan = planning.plan(job, cluster)
    prediction = judge(job, cluster, plan).prediction
    assert plan.prediction is not None
    assert prediction is not None
    slowest = max(load.compute_s for load in prediction.loads.values())
    assert prediction.step_s == pytest.approx(slowest, rel=0.02)
    assert plan.prediction.step_s == pytest.approx(prediction.step_s, rel=0.02)


@pytest.mark.parametrize("room", [1, 3])
def test_a_stage_runs_ahead_by_at_most_the_queue_length(job_file: Path, room: int) -> None:
    job = load(job_file, (*LARGE, f"plan.queue={room}", "run.steps=4"))
    cluster = clusters.parse(THREE % 5)
    traces = rehearse(job, cluster, planning.plan(job, cluster), timing=True).or_raise().traces
    forward = {peer: [span for span in trace.spans if span.name == "forward"] for peer, trace in traces.items()}
    ahead = [
        sum(span.start <= now.start for span in forward["b"]) - sum(span.start <= now.start for span in forward["c"])
        for now in forward["b"]
    ]
    assert max(ahead) == room


def test_queued_activations_count_in_the_planned_memory(job_file: Path) -> None:
    cluster = clusters.parse(THREE % 50)
    held = []
    for room in (2, 5):
        prediction = planning.plan(load(job_file, (*LARGE, f"plan.queue={room}")), cluster).prediction
        assert prediction is not None
        held.append([prediction.loads[device].memory_bytes for device in "abc"])
    value = 2 * 128 * 256 * 4
    assert [after - before for before, after in zip(*held, strict=True)] == pytest.approx([0, 3 * value, 3 * value])


def test_a_run_resumes_with_other_cuts_and_exports_no_heads(job_file: Path, tmp_path: Path) -> None:
    def run(steps: int, cuts: Sequence[int], folder: Path, *, resume: bool = False) -> float:
        job = load(job_file, (*sets, f"run.steps={steps}"))
        plan = planned(job, 3, lambda n: Draft(routes=(route(6, [0, 1, 2], [*cuts], n),), micro=2))
        run_folder = RunFolder(folder).make()
        ended = rehearse(job, clusters.local(3, islands=2), plan, folder=run_folder, resume=resume).or_raise()
        return float(ended.outcomes["worker-0"].eval_loss or 0.0)

    sets = (*BASE, *PARTS, STEADY, "batch={size=6, micro=2}", 'schedule={name="constant"}', "run.eval_batches=3")
    expected = run(4, (3, 4), tmp_path / "whole")
    run(2, (3, 4), tmp_path / "cut")
    assert run(4, (2, 6), tmp_path / "cut", resume=True) == pytest.approx(expected, rel=1e-12)

    job = load(job_file, sets)
    written = export(job, newest(tmp_path / "cut" / "checkpoints", None), tmp_path / "out")
    plain = load(job_file, (*sets, "model.local.parts=1", "model.args.tied=false", f'model.weights="{written.path}"'))
    loaded = loading.load(plain)
    held_out = loaded.corpus.held_out
    with torch.no_grad():
        run_folder = [loaded.loss(loaded.model, held_out.batch(range(k, k + 2))) for k in (0, 2, 4)]
    assert float(sum(t for t, _ in run_folder) / sum(w for _, w in run_folder)) == pytest.approx(expected, rel=1e-6)


def test_a_classifier_and_coded_values(job_file: Path) -> None:
    """What a part hands on may travel in a codec like any other value."""
    sets = (*BASE, *PERCEPTRON, 'model.local.after=["hidden.0"]', STEADY)
    job = load(job_file, (*sets, 'compress={name="int8"}'))
    plan = planned(job, 2, lambda n: Draft(routes=(route(7, [0, 1], [1], n),), micro=2))
    assert plan.codecs == {"worker-0>worker-1": "int8/256"}
    actual = trained(job, plan, 2)
    assert 0 < largest_difference(actual, single_process(job)) < 0.1


@pytest.mark.parametrize(("planner", "workers"), [("data-parallel", 1), ("op-fence", 1), ("even", 2)])
def test_a_classifier_reports_its_own_accuracy_and_not_its_heads(job_file: Path, planner: str, workers: int) -> None:
    """The rate is too small to change a prediction, so a run without heads is the reference."""

    step = ("batch={size=64, micro=32}", "run.steps=1", "optimizer.lr=1e-12")

    def accuracies(*settings: str) -> list[float]:
        job = load(job_file, (*BASE, *PERCEPTRON, *step, *settings))
        cluster = clusters.local(workers)
        reports: list[Report] = []
        rehearse(job, cluster, planning.plan(job, cluster), tell=reports.append).or_raise()
        training, held_out = (report.fields["accuracy"] for report in reports if report.kind in ("eval", "step"))
        return [training, held_out]

    assert accuracies('model.local.after=["hidden.0"]', f"plan.name={planner}") == accuracies()


def test_auxiliary_heads_are_not_computed_in_evaluation(job_file: Path) -> None:
    job = load(job_file, (*BASE, *PARTS))
    captured = loading.capture(job, loading.load(job))
    graph = captured.graph
    ops = [op.name for op in captured.graph.ops]
    read = [
        captured.program(selected_ops, [graph.loss, graph.weight], device=torch.device("cpu")).parameters
        for selected_ops in (ops, captured.behind([graph.loss, graph.weight], ops))
    ]
    heads = {name for name in read[0] if name.startswith("local_heads.")}
    assert len(heads) == 2 * 3 and set(read[1]) == set(read[0]) - heads


def test_local_losses_are_refused_with_incompatible_plans(job_file: Path) -> None:
    with pytest.raises(UserError, match=r"model\.local"):
        planning.plan(load(job_file, (*BASE, *PARTS, 'plan={name="pools"}')), clusters.local(4))
    with pytest.raises(UserError, match=r"plan\.layers"):
        planning.plan(load(job_file, (*BASE, *PARTS, 'plan={name="even", layers=["embed"]}')), clusters.local(2))
