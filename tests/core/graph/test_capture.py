"""What a capture says of a model: kinds, costs, layers, and what it refuses."""

from __future__ import annotations

from functools import cache

import pytest
import torch
from torch import nn

from core.graph.models import MODELS, Branching, Looping, gpt
from shoal.core import costs
from shoal.core.graph import OpGraph
from shoal.core.graph.operators.capture import capture
from shoal.core.graph.operators.program import Pass
from shoal.errors import UserError
from shoal.models import losses

pytestmark = pytest.mark.system


@cache
def graph_of(name: str) -> OpGraph:
    model, loss, batch = MODELS[name]()
    return capture(model, loss, batch(3)).graph


@pytest.mark.quick
@pytest.mark.smoke
def test_a_gpt_has_one_layer_per_block() -> None:
    graph = graph_of("gpt")
    names = [layer.name for layer in graph.layers]
    assert names[0] == "embed" and names[-1] == "loss" and {"blocks.0", "blocks.1", "norm"} <= set(names)
    embed = graph.by_name["embed.weight"]
    assert embed.kind == "variable" and embed.value.per_step and len(graph.users["embed.weight"]) == 2
    assert graph.layer_of["embed.weight"] == 0


@pytest.mark.parametrize("name", sorted(MODELS))
def test_every_operator_is_in_one_layer_and_every_cut_is_valid(name: str) -> None:
    graph = graph_of(name)
    inside = [op for layer in graph.layers for op in layer.ops]
    assert sorted(inside) == sorted(op.name for op in graph.ops if op.kind != "placeholder")
    for op in graph.ops:
        for other in op.inputs:
            if graph.by_name[other].kind != "placeholder":
                assert graph.layer_of[other] <= graph.layer_of[op.name]
    assert graph.by_name[graph.loss].kind == "loss"
    parameters = [p for op in graph.ops for p in op.parameters]
    assert sorted(parameters) == sorted(name for name, _ in MODELS[name]()[0].named_parameters())


def test_values_without_a_gradient_are_marked() -> None:
    graph = graph_of("odd")
    frozen = next(op for op in graph.ops if "frozen.weight" in op.parameters)
    assert not frozen.value.gradient and frozen.trainable_numel == 0 and frozen.parameter_numel == 42
    assert graph.by_name[graph.loss].value.gradient
    assert graph.by_name["twice"].kind == "variable"


@pytest.mark.smoke
def test_flops_and_saved_bytes_match_closed_forms() -> None:
    graph = graph_of("mlp")
    linears = [op for op in graph.ops if op.target == "aten.linear.default"]
    assert [op.forward_flops for op in linears] == [2 * 6 * 8, 2 * 8 * 8, 2 * 8 * 2]
    assert [op.backward_flops for op in linears] == [2 * 6 * 8, 4 * 8 * 8, 4 * 8 * 2]  # the batch needs no gradient
    assert [op.weight_flops for op in linears] == [op.forward_flops for op in linears]
    assert linears[1].parameter_bytes == 4 * (8 * 8 + 8)
    saved = {op.target: op.saved_bytes for op in graph.ops}
    assert saved["aten.relu.default"] == saved["aten.tanh.default"] == 4 * 8  # their outputs; linears save the same


@pytest.mark.parametrize("name", ["gpt", "residual"])
def test_flops_are_those_of_a_real_pass(name: str) -> None:
    model, loss, batch = MODELS[name]()
    graph = graph_of(name)
    real = costs.profile(model, loss, batch(3))
    assert sum(op.forward_flops for op in graph.ops) == pytest.approx(real.forward_flops, rel=1e-6)
    assert sum(op.backward_flops for op in graph.ops) == pytest.approx(real.backward_flops, rel=0.1)


def test_two_captures_agree() -> None:
    assert graph_of("gpt").digest() == graph_of.__wrapped__("gpt").digest() != graph_of("odd").digest()


def test_a_module_that_is_called_twice_is_two_layers() -> None:
    class Twice(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.a = nn.Linear(4, 4)
            self.b = nn.Linear(4, 4)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.a(torch.relu(self.b(self.a(x))))

    graph = capture(Twice(), losses.regression, (torch.randn(3, 4), torch.randn(3, 4))).graph
    assert [layer.name for layer in graph.layers] == ["a", "b", "a (2)", "loss"]
    assert graph.by_name["a.weight"].kind == "variable"


@pytest.mark.smoke
def test_a_branch_on_a_value_names_its_line() -> None:
    with pytest.raises(UserError, match=r"graph/models\.py:\d+, in branching: it branches on a value") as caught:
        capture(Branching(), losses.regression, (torch.randn(3, 6), torch.randn(3, 2)))
    assert "data-parallel" in caught.value.hint


def test_a_loop_over_the_batch_is_refused() -> None:
    with pytest.raises(UserError, match="fixes the number of samples") as caught:
        capture(Looping(), losses.regression, (torch.randn(3, 6), torch.randn(3, 2)))
    assert "export.py" not in caught.value.problem, "Shoal's own frames are not the user's code"


def test_one_sample_is_too_few_to_capture() -> None:
    model, loss, batch = gpt()
    with pytest.raises(UserError, match="two samples"):
        capture(model, loss, batch(1))


class _Angles(nn.Module):
    """Makes a tensor inside a ``no_grad`` region, which ``torch.export`` turns into a graph of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = self.linear(x)
        with torch.no_grad():
            angles = (y.float() * torch.arange(3, device=x.device)).cos()
        return y * angles


def test_an_inner_graph_runs_on_another_device_and_under_autocast() -> None:
    model = _Angles()
    meta = torch.device("meta")
    batch = torch.ones(2, 4), torch.zeros(2, dtype=torch.int64)
    captured_pass = capture(model, losses.classification, batch, autocast=True)
    program = captured_pass.program(
        [op.name for op in captured_pass.graph.ops], [captured_pass.graph.loss], device=meta
    )
    parameters = {name: p.to(meta) for name, p in model.named_parameters()}
    how = Pass(samples=2, seed=lambda name: None)
    (loss,) = program(how, values={}, parameters=parameters, buffers={}, batch=[t.to(meta) for t in batch]).values()
    assert loss.device == meta
