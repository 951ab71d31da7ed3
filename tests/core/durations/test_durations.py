"""Regressors of operators: a known law is found again, what was not measured is not claimed, and layers add up."""

from __future__ import annotations

import math
import warnings
from dataclasses import replace
from itertools import islice
from pathlib import Path

import pytest

from planners.graphs import cluster
from released.stored import command
from shoal import job as jobs
from shoal.analysis.probe import operators
from shoal.analysis.probe.host_facts import host_name
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.durations import KNOWN, Curve, Point, Side, Sizes, fit, seconds_of
from shoal.core.durations.layers import calls_of
from shoal.core.durations.sizes import spread
from shoal.errors import Notice, UserError
from shoal.job import recipes
from shoal.planners import planning
from shoal.planners.costs.durations import durations
from shoal.planners.costs.profile import Profile, read
from shoal.simulation.jobs import judge

FLOPS, BYTES = 1e12, 1e11
LOW, HIGH = Sizes(16.0, 16.0, 16.0), Sizes(4096.0, 1024.0, 1024.0)
SPEEDS = {"kind": "cpu", "dtype": "float32", "flops_per_s": FLOPS, "bytes_per_s": BYTES}


def law(at: Sizes) -> float:
    """A device that starts in 5 µs, and is the nearer to its speed the wider its matrices are."""
    return 5e-6 + 2.0 * at.rows * at.width * at.depth / FLOPS * (1.2 + 64.0 / at.width)


def learned(operator: str = "linear", count: int = 50, **other: float) -> Curve:
    sizes = islice(spread(LOW, HIGH), count)
    found = fit(operator, [Point(sizes=at, forward_s=law(at), backward_s=2.0 * law(at)) for at in sizes], **SPEEDS)
    assert found is not None
    return found


@pytest.mark.system
def test_a_known_law_is_found_again_at_sizes_that_were_not_measured() -> None:
    curve, off = learned(), []
    for at in islice(spread(Sizes(20.0, 24.0, 24.0), Sizes(3000.0, 900.0, 900.0)), 50, 250):
        seconds = curve.seconds(at)
        if seconds is not None:  # a corner that nothing is in
            off += [abs(seconds[0] / law(at) - 1.0), abs(seconds[1] / law(at) / 2.0 - 1.0)]
    off.sort()
    assert len(off) > 300 and off[len(off) // 2] < 0.02 and off[int(0.95 * len(off))] < 0.1
    assert curve.forward.error < 0.03 and curve.forward.error_95 < 0.3  # what it says of itself


def test_nothing_is_said_of_what_was_not_measured() -> None:
    curve = learned()
    for at in (Sizes(2.0, 100.0, 100.0), Sizes(9000.0, 100.0, 100.0), Sizes(100.0, 100.0, 2000.0)):
        assert curve.seconds(at) is None
    assert curve.seconds(Sizes(4096.0, 1024.0, 1024.0)) is None or curve.covers(Sizes(4096.0, 1024.0, 1024.0))


def test_too_few_points_teach_nothing() -> None:
    assert fit("linear", [Point(sizes=LOW, forward_s=1.0)] * 7, **SPEEDS) is None


@pytest.mark.parametrize("operator", sorted(KNOWN))
def test_examples_of_all_operators_run_forward_and_back_at_the_sizes_that_they_say(operator: str) -> None:
    import torch

    known = KNOWN[operator]
    for at in (known.low, Sizes(*(math.sqrt(a * min(b, 64 * a)) for a, b in zip(known.low, known.high, strict=True)))):
        example = known.make(at, torch.device("cpu"))
        made = example.call()
        tensors = [made] if isinstance(made, torch.Tensor) else list(made)
        torch.autograd.backward(tensors, [torch.ones_like(t) for t in tensors])
        assert all(t.grad is not None for t in (*example.values, *example.parameters))
        numel = max(t.numel() for t in (*tensors, *example.values) if operator != "embedding" or t in tensors)
        if known.high.depth == 1.0:
            assert example.sizes.rows * example.sizes.width == numel


# ------------------------------------------------------------------------------------------------- a job's layers

JOB = """
[model]
args = { layers = 2, width = 32, heads = 2 }
[data]
source = "files"
files = ["corpus.txt"]
sequence = 16
[batch]
size = 8
micro = 4
[run]
threads = 1
[plan]
profile = "p.json"
"""


def plain(operator: str, factor: float = 3.0) -> Curve:
    """Takes `factor` times as long as expected, at any size, and twice that back."""
    sides = [
        Side(seconds=(1.0, 1.0), level=math.log(f), weights=(0.0, 0.0), lengths=(1.0,) * 3, error=0.0, error_95=0.0)
        for f in (factor, 2.0 * factor)
    ]
    ends = ((0.0, 0.0, 0.0), (20.0, 20.0, 20.0))
    return Curve(operator=operator, start_s=1e-6, sizes=ends, forward=sides[0], backward=sides[1], **SPEEDS)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A job whose profile knows all operators."""
    folder = tmp_path_factory.mktemp("job")
    (folder / "corpus.txt").write_text("a shoal of fish has no leader\n" * 200)
    (folder / "job.toml").write_text(JOB)
    (folder / "p.json").write_text(Profile.of(operators=map(plain, KNOWN)).as_text())
    return folder


@pytest.mark.system
def test_a_layer_takes_what_its_operators_take(folder: Path) -> None:
    job = jobs.load(folder / "job.toml", [])
    captured = loading.capture(job, loading.load(job))
    curves = {curve.operator: curve for curve in read(folder / "p.json").operators}
    layer = next(layer for layer in captured.graph.layers if layer.name == "norm")
    found, seconds = seconds_of(captured, layer, curves, 4), 1e-6 + 8.0 * 4 * 16 * 32 / BYTES
    assert (found.forward_s, found.backward_s) == (pytest.approx(3.0 * seconds), pytest.approx(6.0 * seconds))
    assert not found.guessed
    without = seconds_of(captured, layer, {"linear": curves["linear"]}, 4)
    assert without.guessed.keys() == {"layer_norm"}
    assert without.forward_s == pytest.approx(4 * layer.touched_bytes / BYTES)


def device(factor: float) -> Cluster:
    """One device, so many times as fast as the one that was measured."""
    (mine,) = cluster([factor * FLOPS]).devices
    return replace(cluster([1.0]), devices=(replace(mine, memory_bandwidth_bytes_per_s=factor * BYTES),))


@pytest.mark.system
@pytest.mark.parametrize("settings", [["plan.name=even"], ["plan.name=data-parallel"]])
def test_estimate_rehearsal_and_formula_all_go_by_it(folder: Path, settings: list[str]) -> None:
    """One device, all alone: a step takes what the layers take, whoever is asked."""
    job = jobs.load(folder / "job.toml", settings)
    captured = loading.capture(job, loading.load(job))
    curves = {curve.operator: curve for curve in read(folder / "p.json").operators}
    took = [seconds_of(captured, layer, curves, 4) for layer in captured.graph.layers]
    seconds = 2 * sum(each.forward_s + each.backward_s for each in took)
    where = device(1.0)
    made = planning.plan(job, where)
    rehearsed = judge(job, where, made).prediction
    assert rehearsed is not None and rehearsed.loads["d00"].compute_s == pytest.approx(seconds, rel=1e-3)
    if made.prediction is not None:
        assert made.prediction.loads["d00"].compute_s == pytest.approx(seconds, rel=1e-3)
    slower = judge(job, device(0.25), planning.plan(job, device(0.25))).prediction
    assert slower is not None and slower.loads["d00"].compute_s == pytest.approx(4.0 * seconds, rel=1e-3)


@pytest.mark.system
@pytest.mark.parametrize(("kind", "factors"), [("cpu", [1.0, 1.0, 2.0]), ("cuda", [1.0, 4.0, 2.0])])
def test_times_are_not_scaled_on_the_probed_device(folder: Path, kind: str, factors: list[float]) -> None:
    job = jobs.load(folder / "job.toml", [f"plan.profile={kind}.json"])
    curves = {name: plain(name).model_copy(update={"kind": kind, "host": "probed"}) for name in KNOWN}
    (folder / f"{kind}.json").write_text(Profile.of(operators=curves.values()).as_text())
    speeds = [("probed", 0.8), ("probed", 0.25), ("other", 0.5)]
    devices = [replace(device(speed).devices[0], name=f"d{speed}", host=host, kind=kind) for host, speed in speeds]
    captured = loading.capture(job, loading.load(job))
    layer = captured.graph.layers[1]
    took = durations(job, replace(device(1.0), devices=tuple(devices)), captured)
    sample_s = seconds_of(captured, layer, curves, 4).forward_s / 4
    assert [took[layer.name, each.name].forward_s / sample_s for each in devices] == pytest.approx(factors)


def test_a_released_profile_has_neither_host_nor_calls(tmp_path: Path) -> None:
    curve = plain("linear").model_dump_json(exclude={"host", "calls"})
    (tmp_path / "p.json").write_text(f'{{"format": 1, "entries": [], "operators": [{curve}]}}')
    assert read(tmp_path / "p.json").operators == (plain("linear"),)


@pytest.mark.system
def test_the_probe_times_every_call_of_a_job(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The range of sizes is reduced to the smallest, so that it covers none of the job's."""
    monkeypatch.setattr(operators, "_sizes", lambda operator, *_, **__: [KNOWN[operator].low] * 8)
    monkeypatch.setattr(operators, "ROUNDS", 2)
    printed = command("probe", "--operators", folder / "job.toml", "--device=cpu", "--set=batch.micro=2")
    assert 'profile = "profile.json"' in printed
    job = jobs.load(folder / "job.toml", [*recipes.load("operator-times").overrides, "batch.micro=2"])
    curves = {curve.operator: curve for curve in read(folder / "profile.json").operators}
    linear = curves["linear"]
    assert linear.host == host_name()
    feed_forward = next(call for call in linear.calls if call.sizes == (2 * 16, 4 * 32, 32))
    assert linear.seconds(Sizes(*feed_forward.sizes)) == (feed_forward.forward_s, feed_forward.backward_s)
    timed = {(curve.operator, call.sizes) for curve in curves.values() for call in curve.calls}
    assert timed == set(calls_of(loading.capture(job, loading.load(job)), 2))
    with warnings.catch_warnings(action="error", category=Notice):
        planning.plan(job, cluster([1e9]))


def test_what_is_guessed_is_said(folder: Path) -> None:
    job = jobs.load(folder / "job.toml", ["plan.name=even", "plan.profile=few.json"])
    (folder / "few.json").write_text(Profile.of(operators=[plain("linear")]).as_text())
    with pytest.warns(Notice, match=r"few.json: \d+% of the computing is in operators or sizes that were not measured"):
        planning.plan(job, cluster([1e9]))


def test_operators_of_no_device_of_the_cluster_are_refused(folder: Path) -> None:
    job = jobs.load(folder / "job.toml", ["plan.name=even", "plan.profile=other.json"])
    other = plain("linear").model_copy(update={"dtype": "bfloat16"})
    (folder / "other.json").write_text(Profile.of(operators=[other]).as_text())
    with pytest.raises(UserError, match=r"operators were measured only on cpu in bfloat16; run `shoal probe"):
        planning.plan(job, cluster([1e9]))
