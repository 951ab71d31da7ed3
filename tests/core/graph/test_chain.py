"""Modules in a row instead of a captured graph: costs, shapes, parts, and what is refused."""

from __future__ import annotations

import copy

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from core.graph.test_exact import by_parts, plainly, same
from shoal.core.graph.operators.capture import Captured, capture
from shoal.errors import UserError
from shoal.models import losses

pytestmark = pytest.mark.system

LAYERS = ["embed", "blocks.*", "head"]


class Block(nn.Module):
    """It writes in place, keeps statistics, and branches on them."""

    def __init__(self) -> None:
        super().__init__()
        self.map = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8)
        self.relu = nn.ReLU(inplace=True)
        self.drop = nn.Dropout(0.3)

    def forward(self, x: Tensor) -> Tensor:
        y = self.relu(self.norm(self.map(x)))
        return x + y if float(self.norm.running_mean.abs().max()) > 0.01 else x - y  # type: ignore[union-attr]


class Deep(nn.Module):
    """`extra`: what it does between its modules."""

    def __init__(self, extra: str = "") -> None:
        super().__init__()
        self.embed = nn.Linear(6, 8)
        self.head = nn.Linear(8, 2)
        self.blocks = nn.ModuleList(Block() for _ in range(3))
        self.blocks[2].map = self.blocks[0].map  # tied
        self.blocks[1].map.weight.requires_grad_(False)  # type: ignore[union-attr]
        self.extra = extra
        if extra == "parameter":
            self.scale = nn.Parameter(torch.ones(2))

    def forward(self, x: Tensor) -> Tensor:
        x = self.embed(x)
        for block in self.blocks:
            x = block(x)
        x = self.head(x * 2 if self.extra == "between" else x)
        return x * self.scale if self.extra == "parameter" else x


def batch(n: int) -> tuple[Tensor, Tensor]:
    return torch.randn(n, 6, dtype=torch.float64), torch.randn(n, 2, dtype=torch.float64)


def made(extra: str = "", layers: list[str] | None = None) -> tuple[nn.Module, Captured]:
    torch.manual_seed(0)
    model = Deep(extra).double()
    return model, capture(model, losses.regression, batch(3), in_a_row=layers or LAYERS)


@pytest.mark.quick
def test_every_module_is_a_layer_with_its_costs() -> None:
    model, captured = made()
    graph = captured.graph
    assert [layer.name for layer in graph.layers] == ["embed", "blocks.0", "blocks.1", "blocks.2", "head", "loss"]
    embed, first, second, third, head, _ = graph.layers
    assert (embed.forward_flops, embed.backward_flops) == (2 * 6 * 8, 2 * 6 * 8)  # the batch needs no gradient
    assert (first.forward_flops, first.backward_flops) == (2 * 64, 4 * 64) and head.backward_flops == 4 * 16
    assert first.weight_flops == 0.0  # made in the backward pass
    assert third.trainable_numel == 16 and first.trainable_numel == 72 + 16  # a tied map is its first user's
    assert second.parameter_bytes == 8 * (72 + 16) and second.trainable_numel == 8 + 16
    assert {op.name for op in graph.ops if op.kind == "variable"} == {"blocks.0.map.weight", "blocks.0.map.bias"}
    assert first.saved_bytes > 8 * 8 and first.touched_bytes > embed.touched_bytes
    assert sum(layer.trainable_numel for layer in graph.layers) == sum(
        p.numel() for p in model.parameters() if p.requires_grad
    )
    assert captured.shape(graph.layers[1].ops[-1], 7) == (7, 8)


@settings(deadline=None, max_examples=15)
@given(st.data())
def test_modules_cut_anywhere_give_the_plain_gradients(data: st.DataObject) -> None:
    model, captured = made()
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    captured = capture(model, losses.regression, batch(3), in_a_row=LAYERS)
    count = len(captured.graph.layers)
    cuts = sorted(data.draw(st.sets(st.integers(1, count - 1))))
    parts = [captured.graph.ops_of(range(a, z)) for a, z in zip([0, *cuts], [*cuts, count], strict=True)]
    here = copy.deepcopy(model)
    there = copy.deepcopy(model)
    one = batch(data.draw(st.integers(2, 5)))
    expected = plainly(there, losses.regression, one)
    assert by_parts(captured, parts, here, one) == pytest.approx(expected, abs=1e-10)
    same(here, there)


def test_an_evaluation_has_no_dropout_and_leaves_statistics_alone() -> None:
    from shoal.core.graph.operators.program import Pass

    model, captured = made()
    graph = captured.graph
    one = batch(4)
    before = copy.deepcopy(model)
    program = captured.program(graph.ops_of(range(len(graph.layers))), [graph.loss], device=torch.device("cpu"))
    how = Pass(samples=4, seed=lambda name: None, training=False)
    with torch.no_grad():
        out = program(
            how, values={}, batch=one, parameters=dict(model.named_parameters()), buffers=dict(model.named_buffers())
        )
        expected, _ = losses.regression(copy.deepcopy(before).eval(), one)
    assert float(out[graph.loss]) == pytest.approx(float(expected), abs=1e-12)
    same(model, before)


@pytest.mark.parametrize(
    ("extra", "layers", "words"),
    [
        ("", ["embed", "block.*", "head"], "plan.layers: no such module, got 'block.*'; did you mean blocks"),
        ("", ["embed", "head"], "leave out parameter blocks.0.map.weight and"),
        ("parameter", LAYERS, "leave out parameter scale"),
        ("between", LAYERS, "in sequence give a loss of"),
        ("", ["embed", "head", "blocks.*"], "cannot be run in sequence"),
        ("", ["embed", "blocks", "head"], "cannot be run in sequence"),
    ],
)
def test_layers_that_do_not_compute_the_model_are_refused(extra: str, layers: list[str], words: str) -> None:
    with pytest.raises(UserError) as raised:
        made(extra, layers)
    assert words in str(raised.value) and "plan.layers" in str(raised.value)


class Forked(nn.Module):
    """Hands on two streams, as reversible networks do; `pair` gives them to the loss, too."""

    def __init__(self, pair: bool) -> None:
        super().__init__()
        self.split = Split()
        self.blocks = nn.ModuleList(Coupled() for _ in range(3))
        self.pair = pair
        self.join = Joined(pair)

    def forward(self, x: Tensor) -> Tensor | tuple[Tensor, Tensor]:
        streams = self.split(x)
        for block in self.blocks:
            streams = block(*streams)
        return self.join(*streams)


class Split(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.left = nn.Linear(6, 4)
        self.right = nn.Linear(6, 4)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        return self.left(x), self.right(x)


class Coupled(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.one = nn.Linear(4, 4)
        self.other = nn.Linear(4, 4)

    def forward(self, left: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
        left = left + torch.tanh(self.one(right))
        return left, right + torch.tanh(self.other(left)) * (1 if float(left.detach().sum()) > 1e9 else 2)


class Joined(nn.Module):
    def __init__(self, pair: bool) -> None:
        super().__init__()
        self.map = nn.Linear(8, 2)
        self.pair = pair

    def forward(self, left: Tensor, right: Tensor) -> Tensor | tuple[Tensor, Tensor]:
        y = self.map(torch.cat([left, right], 1))
        return (y, y.square()) if self.pair else y


def pair_loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    y, square = model(batch[0])
    return (y - batch[1]).square().sum() + 0.1 * square.sum(), torch.tensor(y.numel())


@settings(deadline=None, max_examples=15)
@given(st.data(), st.booleans())
def test_modules_may_hand_on_several_tensors(data: st.DataObject, pair: bool) -> None:
    torch.manual_seed(0)
    model = Forked(pair).double()
    loss = pair_loss if pair else losses.regression
    captured = capture(model, loss, batch(3), in_a_row=["split", "blocks.*", "join"])
    assert [layer.name for layer in captured.graph.layers] == [
        "split", "blocks.0", "blocks.1", "blocks.2", "join", "loss",
    ]  # fmt: skip
    assert [len(captured.graph.crossing(k)) for k in range(1, 5)] == [2, 2, 2, 2]
    cuts = sorted(data.draw(st.sets(st.integers(1, 5))))
    parts = [captured.graph.ops_of(range(a, z)) for a, z in zip([0, *cuts], [*cuts, 6], strict=True)]
    here = copy.deepcopy(model)
    there = copy.deepcopy(model)
    one = batch(data.draw(st.integers(2, 5)))
    expected = plainly(there, loss, one)
    assert by_parts(captured, parts, here, one) == pytest.approx(expected, abs=1e-10)
    same(here, there)


def test_a_module_that_gives_no_tensor_is_named() -> None:
    model = nn.Sequential(nn.Linear(6, 8), nn.LSTM(8, 8)).double()
    with pytest.raises(UserError, match="module 1 returns tuple instead of a tensor in place 1"):
        capture(model, losses.regression, batch(3), in_a_row=["0", "1"])


def test_a_loss_that_changes_the_inputs_is_refused() -> None:
    def loss(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, int]:
        return model(batch[0] * 2).square().sum(), len(batch[0])

    model = nn.Sequential(nn.Linear(6, 8)).double()
    with pytest.raises(UserError, match="not a tensor of the batch"):
        capture(model, loss, batch(3), in_a_row=["0"])
