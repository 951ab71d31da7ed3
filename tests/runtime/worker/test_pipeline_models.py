"""Whatever the placement, the schedule and the micro-batches: a pipeline trains like one process."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from runtime.worker.networks import CHOOSY, CHOOSY_LAYERS, NET, PERCEPTRON, SPELLER, SPELLER_LAYERS, TOWERS
from runtime.worker.pipelines import BASE, largest_difference, planned, route, single_process, trained
from shoal.core import loading
from shoal.core.graph import OpGraph
from shoal.job import Job, load
from shoal.planners import Draft, Stage
from soak import some

pytestmark = pytest.mark.system

GPT: tuple[str, ...] = ()
HUGGING_FACE = (
    'model={factory="shoal.models.hugging_face:causal", args={n_layer=2, n_embd=16, n_head=2, resid_pdrop=0.0, '
    "embd_pdrop=0.0, attn_pdrop=0.0}}",
)
SCHEDULES = ("gpipe", "1f1b", "interleaved", "zero-bubble")
SIZE = 5


@cache
def expected(job_file: Path, sets: tuple[str, ...]) -> dict[str, Tensor]:
    return single_process(load(job_file, sets), 2)


@st.composite
def placements(draw: st.DrawFn, graph: OpGraph, workers: int) -> tuple[Stage, ...]:
    """Stages that hold any layers whose inputs are made before, on any devices: A, B, A too."""
    layer = graph.layer_of
    before = {
        k: {layer[i] for op in graph.ops_of((k,)) for i in graph.by_name[op].inputs if i in layer} - {k}
        for k in range(len(graph.layers))
    }
    place: list[int] = []
    for k in range(len(graph.layers)):
        earliest = max((place[i] for i in before[k]), default=0)
        place.append(draw(st.integers(earliest, max(earliest, min(k, earliest + 1)))))
    used = sorted(set(place))
    devices = [draw(st.integers(0, workers - 1)) for _ in used]
    return tuple(
        Stage(f"worker-{d}", tuple(k for k, at in enumerate(place) if at == stage))
        for stage, d in zip(used, devices, strict=True)
    )


@pytest.mark.parametrize("model", [GPT, PERCEPTRON, NET, TOWERS], ids=["gpt", "perceptron", "residual", "towers"])
def test_any_placement_trains_like_one_process(job_file: Path, model: tuple[str, ...]) -> None:
    """Tied embeddings, running statistics, ReLU in place, branches, skips over many stages."""
    trains_like_one_process(job_file, model, examples=len(some(range(12), 4)))


PARTS = 'optimizer={name="adamw", lr=1e-2, weight_decay=0.1, betas=[0.9, 0.95]}', "model.local.parts=2"


@pytest.mark.parametrize("model", [GPT, NET], ids=["gpt", "residual"])
def test_parts_with_local_losses_train_like_one_process(job_file: Path, model: tuple[str, ...]) -> None:
    """On any devices, several times on one; nobody waits in a circle for room."""
    trains_like_one_process(job_file, (*model, *PARTS), examples=len(some(range(40), 4)), layers="queue=1")


def test_a_hugging_face_model_trains_like_one_process(job_file: Path) -> None:
    """GPT-2, whose embedding is tied to its head."""
    pytest.importorskip("transformers", reason="needs shoal[hf]")
    trains_like_one_process(job_file, HUGGING_FACE, examples=len(some(range(3), 1)))
    trains_like_one_process(job_file, (*HUGGING_FACE, *PARTS), examples=len(some(range(3), 1)))


@pytest.mark.parametrize(
    ("model", "layers"),
    [(CHOOSY, CHOOSY_LAYERS), ((SPELLER.format(dropout=0.0),), SPELLER_LAYERS)],
    ids=["images", "text"],
)
def test_sequential_modules_that_cannot_be_captured_train_like_one_process(
    job_file: Path, model: tuple[str, ...], layers: str
) -> None:
    """They branch on values, share parameters over stages, and keep running statistics."""
    trains_like_one_process(job_file, model, examples=len(some(range(8), 3)), layers=layers)


def trains_like_one_process(job_file: Path, model: tuple[str, ...], *, examples: int, layers: str = "") -> None:
    base = (*BASE, *model, f"batch.size={SIZE}")
    job = load(job_file, (*base, f"plan={{{layers}}}"))
    graph = loading.capture(job, loading.load(job)).graph

    @settings(max_examples=examples, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
    @given(placements(graph, 4), st.sampled_from(SCHEDULES), st.sampled_from([1, 2, 3, 5]), st.booleans())
    def check(stages: tuple[Stage, ...], schedule: str, micro: int, recompute: bool) -> None:
        sets = (*base, f"batch.micro={micro}")
        plan = ", ".join(filter(None, (f'schedule="{schedule}"', f"recompute={str(recompute).lower()}", layers)))
        job = load(job_file, (*sets, f"plan={{{plan}}}"))
        drawn = planned(job, 4, lambda _: Draft(routes=((SIZE, stages),), micro=micro))
        assert largest_difference(trained(job, drawn, 4, 2), expected(job_file, sets)) < 1e-10

    check()


def test_planning_does_not_change_the_model(job_file: Path) -> None:
    """Capturing and measuring run the model, and no running statistic moves."""
    job = load(job_file, (*BASE, *NET, "batch={size=6, micro=2}"))
    loaded = loading.load(job)
    before = {name: t.clone() for name, t in loaded.model.state_dict().items()}
    loading.capture(job, loaded)
    assert all(torch.equal(t, before[name]) for name, t in loaded.model.state_dict().items())


def hybrid(job: Job, first: list[int], second: list[int]) -> dict[str, dict[str, Tensor]]:
    """Two routes with 4 and 2 samples that are cut before these layers."""
    a = len(first) + 1
    b = len(second) + 1

    def make(count: int) -> Draft:
        one = route(4, [*range(a)], first, count)
        two = route(2, [*range(a, a + b)], second, count)
        return Draft(routes=(one, two), micro=2)

    return trained(job, planned(job, a + b, make), a + b, 2)


@pytest.mark.each_value_once
@pytest.mark.parametrize("clip", ["", "optimizer.clip=0.01"], ids=["loose", "clipped"])
@pytest.mark.parametrize("schedule", ["1f1b", "zero-bubble"])
@pytest.mark.parametrize(("first", "second"), [([2], [2]), ([1, 3], [4]), ([3], [])], ids=["alike", "unlike", "whole"])
def test_routes_of_any_cut_are_clipped_as_one_model(
    job_file: Path, first: list[int], second: list[int], schedule: str, clip: str
) -> None:
    """The norm is over all stages of the mean gradient, not over those of one device."""
    sets = [*BASE, *PERCEPTRON, "batch={size=6, micro=2}", f'plan={{schedule="{schedule}"}}', *([clip] if clip else [])]
    job = load(job_file, sets)
    assert largest_difference(hybrid(job, first, second), single_process(job, 2, micro={0: 4, 1: 2})) < 1e-10


def test_the_clipping_threshold_of_these_tests_changes_the_result(job_file: Path) -> None:
    sets = [*BASE, *PERCEPTRON, "batch={size=6, micro=2}"]
    loose, tight = (single_process(load(job_file, [*sets, f"optimizer.clip={c}"]), 2) for c in (10.0, 0.01))
    assert any(not torch.equal(value, tight[name]) for name, value in loose.items())


def test_gossip_between_routes_is_gossip_of_their_models(job_file: Path) -> None:
    """Two pipelines under gossip are two single devices under gossip that hold the whole model and the same samples."""
    mixing = 'mixing={name="gossip", topology="complete", bucket="2 KiB"}'
    job = load(job_file, (*BASE, *PERCEPTRON, "batch={size=6, micro=2}", mixing))
    cut = hybrid(job, [2], [2])
    two = planned(job, 2, lambda n: Draft(routes=(route(4, [0], [], n), route(2, [1], [], n)), micro=2))
    one = trained(job, two, 2, 2)
    assert largest_difference({k: cut[k] for k in ("worker-0", "worker-1")}, one["worker-0"]) < 1e-10
    assert largest_difference({k: cut[k] for k in ("worker-2", "worker-3")}, one["worker-1"]) < 1e-10
    assert largest_difference({"worker-0": one["worker-0"]}, one["worker-1"]) > 1e-4
