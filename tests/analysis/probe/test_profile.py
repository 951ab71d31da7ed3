"""Layer timing: the clock, the runs that count, their inputs, and the profile file."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any, cast

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from shoal import job as jobs
from shoal.analysis.probe.profile import Asked, profile, save, time_layers
from shoal.core import loading
from shoal.core.graph.operators.capture import Captured
from shoal.core.graph.operators.program import Program
from shoal.core.world import Work
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners.costs.profile import Profile, Timing, read
from shoal.runtime.step.compute import fetch

pytestmark = pytest.mark.system

FLOPS, BYTES = 1e9, 1e8
JOB = """
[model]
args = { layers = 1, width = 16, heads = 2, dropout = 0.1 }
[data]
source = "files"
files = ["corpus.txt"]
sequence = 8
[batch]
size = 8
micro = 3
[run]
threads = 1
"""
NORMED = '''
from torch import nn

class Normed(nn.Module):
    """Buffers that a training pass writes."""

    def __init__(self, vocab, sequence):
        super().__init__()
        self.embed, self.head = nn.Embedding(vocab, 8), nn.Linear(8, vocab)
        self.norm = nn.BatchNorm1d(sequence)

    def forward(self, ids):
        return self.head(self.norm(self.embed(ids)))
'''


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("job")
    (folder / "corpus.txt").write_text("a shoal of fish has no leader\n" * 200)
    (folder / "job.toml").write_text(JOB)
    (folder / "normed_model.py").write_text(NORMED)
    return folder


@pytest.fixture
def job(folder: Path) -> Job:
    return jobs.load(folder / "job.toml")


# ------------------------------------------------------------------------------------------------ by a made clock


class MadeWorld:
    """A world with a manually advanced clock. Its device is probed at FLOPS and BYTES."""

    me, device, at = "me", torch.device("cpu"), 0.0

    def now(self) -> float:
        return self.at

    def wait(self, seconds: float) -> None:
        self.at += seconds

    async def run(self, fn: Callable[[], Any], work: Work) -> Any:
        if work.label.startswith("probe"):
            self.at += work.flops / FLOPS + work.touched_bytes / BYTES
        return fn()


@dataclass
class Watched:
    """A captured model whose layers take the seconds that a test says, and whose calls are kept.

    Args:
        forward, backward: (layer, number of its run) → seconds; run 0 warms up.
        fails: raised instead of computing.
    """

    captured: Captured
    world: MadeWorld
    forward: Callable[[int, int], float] = lambda layer, run: 1.0
    backward: Callable[[int, int], float] = lambda layer, run: 1.0
    fails: Exception | None = None
    runs: dict[int, int] = field(default_factory=lambda: defaultdict(int))
    calls: list[tuple[int, dict[str, Any], dict[str, Any]]] = field(default_factory=list)

    @property
    def graph(self) -> Any:
        return self.captured.graph

    def shape(self, op: str, samples: int) -> tuple[int, ...]:
        return self.captured.shape(op, samples)

    def program(self, ops: Sequence[str], outputs: Sequence[str], *, device: torch.device) -> WatchedProgram:
        layer = next(k for k, one in enumerate(self.graph.layers) if one.ops == tuple(ops))
        return WatchedProgram(self, layer, self.captured.program(ops, outputs, device=device))


class WatchedProgram:
    def __init__(self, watched: Watched, layer: int, program: Program) -> None:
        self.watched, self.layer, self.program = watched, layer, program
        self.inputs, self.parameters, self.buffers = program.inputs, program.parameters, program.buffers

    def __call__(self, how: Any, **given: Any) -> dict[str, Tensor]:
        watched, layer = self.watched, self.layer
        if watched.fails is not None:
            raise watched.fails
        number = watched.runs[layer]
        watched.runs[layer] += 1
        made = self.program(how, **given)
        watched.calls.append((layer, given, made))
        watched.world.at += watched.forward(layer, number)
        first = next((v for v in made.values() if isinstance(v, Tensor) and v.requires_grad), None)
        if first is not None:
            first.register_hook(lambda _: watched.world.wait(watched.backward(layer, number)))
        return made


def timed(
    job: Job, *, repeats: int = 3, seconds: float = 1e9, told: list[tuple[int, int, str]] | None = None, **how: Any
) -> tuple[tuple[Timing, ...], Watched]:
    loaded = loading.load(job)
    world = MadeWorld()
    watched = Watched(loading.capture(job, loaded), world, **how)
    asked = Asked(
        job=job, loaded=loaded, captured=cast(Captured, watched), memory_bytes=2.0**24, repeats=repeats,
        seconds=seconds,
    )  # fmt: skip
    tell = (lambda *at: None) if told is None else lambda *at: told.append(at)
    return asyncio.run(time_layers(cast(Any, world), asked, tell)), watched


def test_medians_of_all_runs_but_the_first(job: Job) -> None:
    """The first one is a thousand times slower, and the others are out of order."""
    scale = [1000.0, 5.0, 1.0, 2.0, 9.0, 3.0]
    found, watched = timed(
        job,
        repeats=5,
        forward=lambda layer, run: scale[run] * (layer + 1),
        backward=lambda layer, run: 10 * scale[-run] * (layer + 1),
    )
    layers = watched.graph.layers
    assert [t.layer for t in found] == [layer.name for layer in layers]
    for k, timing in enumerate(found):
        assert timing.repeats == 5 and watched.runs[k] == 6
        assert timing.forward_s == pytest.approx(median(scale[1:]) * (k + 1))
        assert timing.backward_s == pytest.approx(10 * median(scale[1:]) * (k + 1))


def test_the_roofline_is_that_of_the_measured_speeds(job: Job) -> None:
    found, watched = timed(job)
    for timing, layer in zip(found, watched.graph.layers, strict=True):
        assert (timing.flops_per_s, timing.bytes_per_s) == pytest.approx((FLOPS, BYTES))
        forward = max(layer.forward_flops / FLOPS, layer.touched_bytes / BYTES)
        backward = max(layer.backward_flops / FLOPS, 2 * layer.touched_bytes / BYTES)
        assert timing.roofline_s == pytest.approx(3 * (forward + backward))
        assert timing.efficiency == pytest.approx(min(1.0, timing.roofline_s / 2.0 or 1.0))


def test_when_time_is_up_every_layer_has_run_twice_and_no_oftener(job: Job) -> None:
    found, watched = timed(job, repeats=50, seconds=0.0)
    assert {t.repeats for t in found} == {1} and set(watched.runs.values()) == {2}


def test_time_is_shared_out_among_the_layers(job: Job) -> None:
    """Each run takes 2 s, and each layer may take 7: it warms up, and is timed until the seventh second is over."""
    count = len(loading.capture(job, loading.load(job)).graph.layers)
    found, watched = timed(job, repeats=50, seconds=7.0 * count)
    assert watched.world.at > 0 and found[0].repeats == 3
    assert sum(t.repeats + 1 for t in found) * 2.0 <= 7.0 * count + 2.0


def test_progress_counts_layers(job: Job) -> None:
    told: list[tuple[int, int, str]] = []
    found, _ = timed(job, repeats=1, told=told)
    assert told == [(k + 1, len(found), t.layer) for k, t in enumerate(found)]


def test_a_layer_that_does_not_fit_says_what_to_change(job: Job, folder: Path) -> None:
    with pytest.raises(UserError) as caught:
        timed(job, fails=torch.OutOfMemoryError("out of memory"))
    said = str(caught.value).replace(f"{folder}/", "")
    assert said == "job.toml:10: batch.micro: layer 'embed' does not fit into this device with 3 samples; reduce it"


# ------------------------------------------------------------------------------------------- what is run, and where


@pytest.mark.parametrize("settings", [(), ("run.precision=bfloat16",)])
def test_a_profile_of_this_machine(folder: Path, settings: tuple[str, ...]) -> None:
    job = jobs.load(folder / "job.toml", settings)
    state = torch.get_rng_state()
    found = profile(job, device=torch.device("cpu"), repeats=2)
    assert torch.equal(torch.get_rng_state(), state)
    assert [t.layer for t in found] == [x.name for x in loading.capture(job, loading.load(job)).graph.layers]
    assert {(t.samples, t.dtype, t.kind, t.repeats) for t in found} == {(3, job.run.precision, "cpu", 2)}
    assert all(t.forward_s > 0 and t.backward_s > 0 and 0 < t.efficiency <= 1 for t in found)


def test_layers_read_what_those_before_have_made_of_a_real_batch(job: Job) -> None:
    """Without dropout the chain's loss is the model's own; every value comes without history, and needs a gradient."""
    calm = job.model_copy(
        update={"model": job.model.model_copy(update={"args": {"layers": 1, "width": 16, "heads": 2}})}
    )
    found, watched = timed(calm, repeats=1)
    loaded = loading.load(calm)
    batch = fetch(loaded, calm, torch.device("cpu"), range(3), train=True)
    total, weight = loaded.loss(loaded.model, batch)
    _, _, last = watched.calls[-1]
    torch.testing.assert_close(last[watched.graph.loss].detach(), total.detach())
    assert float(last[watched.graph.weight]) == float(weight)
    values = [(name, value) for _, given, _ in watched.calls for name, value in given["values"].items()]
    assert values and len(found) == len(watched.graph.layers)
    for name, value in values:
        op = watched.graph.by_name[name]
        assert value.grad_fn is None and value.requires_grad == op.value.gradient
        assert tuple(value.shape) == watched.shape(name, 3)


def test_a_part_goes_back_from_its_own_loss(folder: Path) -> None:
    parts = ("model.args={layers=2, width=16, heads=2}", "model.local.parts=2")
    _, watched = timed(jobs.load(folder / "job.toml", parts), repeats=1)
    (end,) = watched.graph.ends
    made = next(made for _, _, made in watched.calls if end.value in made)
    assert (made[end.loss].requires_grad, made[end.value].requires_grad) == (True, False)


def test_the_model_is_left_as_it_was(folder: Path) -> None:
    """Running statistics and gradients are copies'; a corpus may hold fewer samples than a micro-batch."""
    settings = ('model={factory="normed_model:Normed"}', "batch={size=400, micro=300}", "data.sequence=64")
    job = jobs.load(folder / "job.toml", settings)
    loaded = loading.load(job)
    assert len(loaded.corpus.train) < 300
    before = {name: value.clone() for name, value in loaded.model.state_dict().items()}
    captured = loading.capture(job, loaded)
    asked = Asked(job=job, loaded=loaded, captured=captured, memory_bytes=2.0**24, repeats=1, seconds=1e9)
    asyncio.run(time_layers(cast(Any, MadeWorld()), asked, lambda *at: None))
    assert any("running_mean" in name for name in before)
    for name, value in loaded.model.state_dict().items():
        assert torch.equal(value, before[name]), name
    assert all(p.grad is None for p in loaded.model.parameters())


# --------------------------------------------------------------------------------------------------------- the file

positive = st.floats(min_value=1e-12, max_value=1e18)
entries = st.lists(
    st.builds(
        Timing,
        layer=st.sampled_from("ab"),
        inputs=st.sampled_from([(), ((1, 8),), ((1, 8), (3,))]),
        samples=st.integers(1, 2),
        dtype=st.sampled_from(["float32", "bfloat16"]),
        kind=st.sampled_from(["cpu", "cuda"]),
        forward_s=positive,
        backward_s=positive,
        roofline_s=positive,
        flops_per_s=positive,
        bytes_per_s=positive,
        repeats=st.integers(1, 9),
    ),
    max_size=6,
)


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("file") / "profile.json"


@given(entries)
def test_what_is_written_is_read(file: Path, timings: list[Timing]) -> None:
    file.write_text(Profile.of(timings).as_text())
    assert list(read(file).entries) == timings


@given(entries, entries)
def test_of_two_measurements_of_the_same_the_newer_stays(old: list[Timing], new: list[Timing]) -> None:
    def name(timing: Timing) -> Any:
        return timing.layer, timing.inputs, timing.samples, timing.dtype, timing.kind

    merged = Profile.of(old).merged(Profile.of(new)).entries
    assert {name(timing): timing for timing in merged} == {name(timing): timing for timing in [*old, *new]}
    assert len({name(timing) for timing in merged}) == len(merged)


def test_saving_adds_to_what_is_there_and_leaves_nothing_beside_it(tmp_path: Path) -> None:
    one = Timing(
        layer="a", inputs=((1, 8),), samples=2, dtype="float32", kind="cpu", forward_s=1.0, backward_s=2.0,
        roofline_s=1.0, flops_per_s=FLOPS, bytes_per_s=BYTES, repeats=3,
    )  # fmt: skip
    path = tmp_path / "p.json"
    again, other = one.model_copy(update={"forward_s": 5.0}), one.model_copy(update={"samples": 4})
    saved = [save(Profile.of([timing]), path) for timing in (one, other, again)]
    assert [len(each.entries) for each in saved] == [1, 2, 2]
    assert read(path).entries == (again, other) and [p.name for p in tmp_path.iterdir()] == ["p.json"]


def test_what_is_no_profile_is_not_overwritten(tmp_path: Path) -> None:
    (tmp_path / "p.json").write_text('{"precious": 1}')
    with pytest.raises(UserError, match="not a profile"):
        save(Profile.of(), tmp_path / "p.json")
    assert (tmp_path / "p.json").read_text() == '{"precious": 1}'
