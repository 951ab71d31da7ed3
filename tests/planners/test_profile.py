"""Measured efficiencies: read, chosen, and followed by planners, estimate, virtual world and data-parallel costs."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from planners.graphs import cluster
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.planners.costs.profile import Timing, choose, nearest, read, shapes_of
from shoal.simulation.jobs.evaluator import judge

pytestmark = pytest.mark.system

SPEED = 1e9
JOB = """
[model]
args = { layers = 4, width = 16, heads = 2 }
[data]
source = "files"
files = ["corpus.txt"]
sequence = 8
[batch]
size = 8
micro = 2
[run]
threads = 1
[plan]
name = "equal-compute"
"""


def timing(layer: str = "a", **other: Any) -> Timing:
    fields: dict[str, Any] = {
        "layer": layer, "inputs": ((1, 8),), "samples": 2, "dtype": "float32", "kind": "cpu", "forward_s": 1.0,
        "backward_s": 1.0, "roofline_s": 1.0, "flops_per_s": SPEED, "bytes_per_s": SPEED, "repeats": 3,
    }  # fmt: skip
    return Timing(**{**fields, **other})


def written(path: Path, *timings: Timing) -> Path:
    path.write_text(json.dumps({"format": 1, "entries": [t.model_dump(mode="json") for t in timings]}))
    return path


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A job's folder, one for all: its model is captured once."""
    folder = tmp_path_factory.mktemp("job")
    (folder / "corpus.txt").write_text("a shoal of fish has no leader\n" * 200)
    (folder / "job.toml").write_text(JOB)
    return folder


@pytest.fixture
def make(folder: Path) -> Callable[..., Job]:
    """The job, with settings."""
    return lambda *settings: jobs.load(folder / "job.toml", settings)


def measured(job: Job, shares: Mapping[str, float], **other: Any) -> list[Timing]:
    """As if each layer of the job's model had reached this share (1 by default) of `SPEED`, bytes for nothing."""
    captured = loading.capture(job, loading.load(job))
    samples, found = other.get("samples", job.batch.micro), []
    for layer in captured.graph.layers:
        possible = samples * layer.flops / SPEED
        seconds = possible / shares.get(layer.name, 1.0)
        fields: dict[str, Any] = {"inputs": shapes_of(captured, layer), "samples": samples, "roofline_s": possible}
        fields |= {"forward_s": seconds / 4, "backward_s": 3 * seconds / 4}
        found.append(timing(layer.name, **(fields | other)))
    return found


# --------------------------------------------------------------------------------------------------- one timing


@pytest.mark.quick_cases("fields0-0.25")
@pytest.mark.parametrize(
    ("fields", "share"),
    [
        ({"roofline_s": 0.5}, 0.25),
        ({"roofline_s": 3.0}, 1.0),  # it stayed in a cache
        ({"roofline_s": 0.0}, 1.0),  # nothing to compare with
        ({"forward_s": 0.0, "backward_s": 0.0}, 1.0),  # too short for the clock
        ({"roofline_s": 1e-12}, 5e-13),
    ],
)
def test_efficiency_is_above_0_and_at_most_1(fields: dict[str, Any], share: float) -> None:
    assert timing(**fields).efficiency == pytest.approx(share)


sizes = st.integers(1, 64)


@given(st.lists(sizes, min_size=1, max_size=6), sizes)
def test_the_nearest_micro_batch_counts(measured: list[int], wanted: int) -> None:
    found = nearest([timing(samples=n) for n in measured], wanted).samples

    def apart(n: int) -> float:
        return max(n / wanted, wanted / n)

    assert apart(found) == min(map(apart, measured))


def test_of_two_sizes_equally_near_the_smaller_counts() -> None:
    assert [nearest([timing(samples=a), timing(samples=b)], 4).samples for a, b in ((2, 8), (8, 2))] == [2, 2]


def test_sizes_of_other_layers_shapes_dtypes_and_kinds_do_not_count() -> None:
    near = [timing("b"), timing(inputs=((1, 9),)), timing(dtype="bfloat16"), timing(kind="cuda")]
    wanted = {"samples": 2, "dtype": "float32", "kind": "cpu", "file": "f"}
    assert choose([*near, timing(samples=50)], {"a": ((1, 8),)}, **wanted)["a"].samples == 50


# ---------------------------------------------------------------------------------------------- what is refused


def refused(job: Job, where: Cluster) -> str:
    with pytest.raises(UserError) as caught:
        planning.plan(job, where)
    return str(caught.value).replace(f"{job.folder}/", "")


def test_a_profile_that_is_not_there(make: Callable[..., Job]) -> None:
    said = refused(make("plan.profile=gone.json"), cluster([1e9]))
    assert (
        said == "--set plan.profile=gone.json: plan.profile: no such file, got 'gone.json'; "
        "`shoal plan --measure` writes it, or `shoal probe --operators`"
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{", "p.json: not a profile: Invalid JSON"),
        ("{}", "p.json: format: not a profile: Field required"),
        (
            '{"format": 2, "entries": []}',
            "p.json: format: not a profile: Input should be 1, got 2; delete the file and",
        ),
        ('{"format": 1, "entries": [{"layer": 3}]}', "p.json: entries.0.layer: not a profile: Input should be a valid"),
    ],
)
def test_a_file_that_is_no_profile(tmp_path: Path, text: str, said: str) -> None:
    (tmp_path / "p.json").write_text(text)
    with pytest.raises(UserError) as caught:
        read(tmp_path / "p.json")
    assert str(caught.value).replace(f"{tmp_path}/", "").startswith(said)
    assert "run `shoal plan --measure` again" in caught.value.hint


@pytest.mark.parametrize(
    ("key", "value"), [("forward_s", -1.0), ("samples", 0), ("flops_per_s", 0.0), ("repeats", 1.5), ("kind", None)]
)
def test_a_damaged_entry_names_its_key(tmp_path: Path, key: str, value: object) -> None:
    path = written(tmp_path / "p.json", timing(), timing("b"))
    raw = json.loads(path.read_text())
    raw["entries"][1][key] = value
    path.write_text(json.dumps(raw))
    with pytest.raises(UserError) as caught:
        read(path)
    assert caught.value.key == f"entries.1.{key}" and caught.value.file == str(path)


def test_layers_that_have_changed_or_were_not_measured(make: Callable[..., Job], folder: Path) -> None:
    job, where = make("plan.profile=p.json"), cluster([1e9, 1e9])
    timings = measured(job, {})
    written(folder / "p.json", timings[0].model_copy(update={"inputs": ((1, 16),)}), *timings[1:])
    assert refused(job, where) == (
        "p.json: entries: layer 'embed' reads 1×8 now, and was measured with 1×16; run `shoal plan --measure` again"
    )
    written(folder / "p.json", *(t.model_copy(update={"dtype": "bfloat16"}) for t in timings))
    assert "layer 'embed' was not measured on cpu in float32" in refused(job, where)
    written(folder / "p.json", *[t for t in timings if t.layer != "blocks.2"])
    assert "layer 'blocks.2' was not measured on cpu in float32" in refused(job, where)


@pytest.mark.parametrize("planner", ["even", "data-parallel"])
def test_devices_of_no_measured_kind(make: Callable[..., Job], folder: Path, planner: str) -> None:
    job = make("plan.profile=p.json", f"plan.name={planner}")
    written(folder / "p.json", *measured(job, {}, kind="cuda"))
    said = refused(job, cluster([1e9]))
    assert "measured on cuda, but the cluster has only cpu; run `shoal plan --measure` there" in said


# ----------------------------------------------------------------------------------------- who goes by the figures


def busiest(job: Job, shares: Mapping[str, float]) -> list[int]:
    """How many layers each of two equal devices gets, by trying every cut."""
    layers = loading.capture(job, loading.load(job)).graph.layers

    def slowest(cut: int) -> float:
        spans = pairwise((0, cut, len(layers)))
        return max(sum(layer.flops / shares.get(layer.name, 1.0) for layer in layers[i:j]) for i, j in spans)

    best = min(range(1, len(layers)), key=slowest)
    return [best, len(layers) - best]


@pytest.mark.parametrize("slow", ["blocks.0", "blocks.1"])
def test_a_layer_that_proved_slow_moves_the_cuts_and_lengthens_the_step(
    make: Callable[..., Job], folder: Path, slow: str
) -> None:
    job, where = make("plan.profile=p.json"), cluster([SPEED, SPEED])
    shares = {slow: 0.1}
    written(folder / "p.json", *measured(job, shares))
    plain, slowed = planning.plan(make(), where), planning.plan(job, where)

    def layers(made: Any) -> list[int]:
        return [len(segment.layers) for segment in made.routes[0].segments]

    assert layers(slowed) == busiest(job, shares) != layers(plain) == busiest(job, {})
    alone = next(s.work for s in slowed.routes[0].segments if slow in s.layers)
    other = next(s.work for s in slowed.routes[0].segments if slow not in s.layers)
    assert alone is not None and alone.efficiency < 0.5
    assert other is not None and other.efficiency == pytest.approx(1.0)
    for made, before in ((slowed, plain), (judge(job, where, slowed), judge(make(), where, plain))):
        assert made.prediction is not None and before.prediction is not None
        assert made.prediction.step_s > 1.5 * before.prediction.step_s


def test_a_device_as_fast_as_the_one_that_was_measured_computes_as_long(make: Callable[..., Job], folder: Path) -> None:
    """Micro-batches of 4 were measured, those of 2 are planned; a device twice as fast takes half."""
    job = make("plan.profile=p.json", "plan.name=even")
    timings = measured(job, {"blocks.0": 0.5, "blocks.1": 0.2, "blocks.3": 0.3}, samples=4)
    written(folder / "p.json", *timings)
    made = planning.plan(job, cluster([SPEED]))
    seconds = job.batch.size * sum(t.forward_s + t.backward_s for t in timings) / 4
    assert made.prediction is not None and made.prediction.step_s == pytest.approx(seconds)
    faster = planning.plan(job, cluster([2 * SPEED]))
    assert faster.prediction is not None and faster.prediction.step_s == pytest.approx(seconds / 2)


def mixed() -> Cluster:
    """A cpu and a cuda device, equally fast."""
    both = cluster([SPEED, SPEED])
    first, second = both.devices
    return replace(both, devices=(first, replace(second, kind="cuda")))


def test_only_devices_of_the_measured_kind_are_slowed_down(make: Callable[..., Job], folder: Path) -> None:
    job = make("plan.profile=p.json", "plan.name=even")
    layers = [t.layer for t in measured(job, {})]
    written(folder / "p.json", *measured(job, dict.fromkeys(layers, 0.5), kind="cuda"))
    first, second = planning.plan(job, mixed()).routes[0].segments
    assert first.work is not None and first.work.efficiency == 1.0
    assert second.work is not None and second.work.efficiency == pytest.approx(0.5)


def test_data_parallel_costs_are_what_the_whole_model_took(make: Callable[..., Job], folder: Path) -> None:
    plain = make("plan.name=data-parallel")
    job = make("plan.name=data-parallel", "plan.profile=p.json")
    timings = measured(job, {"blocks.0": 0.5, "blocks.1": 0.2})
    written(folder / "p.json", *timings)
    before, after = (planning.plan(one, cluster([SPEED, SPEED])).costs for one in (plain, job))
    seconds = sum(t.forward_s + t.backward_s for t in timings) / job.batch.micro
    assert after.forward_flops + after.backward_flops == pytest.approx(seconds * SPEED)
    assert after.forward_flops / after.backward_flops == pytest.approx(before.forward_flops / before.backward_flops)
    assert planning.plan(job, mixed()).costs == before  # two kinds, and one number for both
