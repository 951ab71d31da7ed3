"""Poseidon in data-parallel jobs: the training of one process, in the bytes that its rule predicts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.core.graph.modules.factors import linear_maps, recording
from shoal.core.plan import Plan
from shoal.job import Job, load
from shoal.models.gpt import GPT
from shoal.planners import planning
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

POSEIDON = (*BASE, "model.args={layers=1, width=32, heads=2}", "data.sequence=6", 'mixing={name="poseidon"}')
CLUSTER = clusters.local(3)
ROWS = 7 * 6


def factored(plan: Plan) -> dict[str, tuple[int, ...]]:
    return {piece.name: piece.shape for block in plan.blocks if block.rows for piece in block.slices}


def sent_bytes(job: Job, *, timing: bool = False) -> int:
    """The bytes of all gradient messages in a step."""
    traces = rehearse(job, CLUSTER, planning.plan(job, CLUSTER), timing=timing).or_raise().traces.values()
    sends = (span for trace in traces for span in trace.spans if span.lane == "send" and span.name == "reduce")
    return sum(span.args["bytes"] for span in sends if span.args["step"] == 1)


@pytest.mark.parametrize("variant", ["plan.recompute=false", "plan.recompute=true", "memory.name=window"])
def test_poseidon_trains_like_one_process_and_sends_the_predicted_bytes(job_file: Path, variant: str) -> None:
    job = load(job_file, (*POSEIDON, variant))
    plan = check_exact(job, CLUSTER)
    matrices = {p.name: p.shape for b in plan.blocks for p in b.slices if p.name.startswith("blocks") and b.decay}
    wanted = {name: (m, n) for name, (m, n) in matrices.items() if ROWS * (m + n) < 2 * m * n}
    assert factored(plan) == wanted and 0 < len(wanted) < len(matrices)
    saved = sum(8 * 2 * (2 * m * n - ROWS * (m + n)) for m, n in wanted.values())
    dense = sent_bytes(load(job_file, (*POSEIDON, variant, 'mixing={name="all-reduce"}')), timing=True)
    assert dense - sent_bytes(job) == pytest.approx(saved, rel=0.02)


class Penalised(GPT):
    """Uses a weight outside its layer in micro-batches of one sample, which planning does not see."""

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        logits = super().forward(ids, position_ids)
        weight = self.get_parameter("blocks.0.feed.down.weight")
        return logits * (1.0 + weight.square().sum()) if len(ids) == 1 else logits


def test_factors_that_miss_a_part_of_one_workers_gradient_are_not_used(job_file: Path) -> None:
    plan = check_exact(load(job_file, (*POSEIDON, f'model.factory="{__name__}:Penalised"')), CLUSTER)
    assert "blocks.0.feed.down.weight" in factored(plan)


def test_a_weight_with_another_use_has_no_factors() -> None:
    model = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4), nn.Linear(4, 5))
    model[2].weight = model[0].weight

    def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, float]:
        return model(batch[0]).sum(), 1.0

    result = linear_maps(model, loss, (torch.zeros(2, 3, dtype=torch.int64),), "all")
    assert [(one.weight, one.rows) for one in result] == [("1.weight", 3)]


def test_the_factors_of_a_transposed_layer_multiply_to_its_gradient() -> None:
    layer = pytest.importorskip("transformers.pytorch_utils").Conv1D(5, 3)
    noted = list[Tensor]()
    with recording(layer, {id(layer.weight): lambda x, g: noted.append(g.flatten(0, 1).t() @ x.flatten(0, 1))}):
        layer(torch.randn(2, 4, 3)).relu_().square().sum().backward()
    torch.testing.assert_close(noted, [layer.weight.grad])


def test_plain_all_reduce_gets_no_factors(make_job: Callable[..., Job]) -> None:
    assert not factored(planning.plan(make_job(*POSEIDON, 'mixing={name="all-reduce"}'), CLUSTER))
