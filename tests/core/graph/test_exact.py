"""Parts of a captured model, run one after another, against the plain model: values and gradients."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Callable, Mapping
from functools import cache

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from core.graph.models import MODELS, Made, gpt
from shoal.core.graph.operators.capture import Captured, capture
from shoal.core.graph.operators.program import Pass, Program

pytestmark = pytest.mark.system

CPU = torch.device("cpu")


def seed(name: str) -> None:
    torch.manual_seed(zlib.crc32(name.encode()))


@cache
def made(name: str) -> tuple[Made, Captured]:
    torch.manual_seed(0)
    model, loss, batch = MODELS[name]()
    return (model.double(), loss, batch), capture(model, loss, doubles(batch(3)))


def doubles(batch: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return tuple(t.double() if t.is_floating_point() else t for t in batch)


def by_parts(
    captured: Captured,
    parts: list[tuple[str, ...]],
    model: nn.Module,
    batch: tuple[Tensor, ...],
    *,
    later: bool = False,
) -> tuple[float, float]:
    """Forward and backward of `model` in parts that know only what is handed to them; gradients end in the model."""
    graph = captured.graph
    home = {op: k for k, part in enumerate(parts) for op in part}
    parameters = dict(model.named_parameters())
    buffers = dict(model.named_buffers())
    results: dict[str, Tensor] = {}
    runs: list[tuple[Mapping[str, Tensor], Mapping[str, Tensor], Pass]] = []
    for k, part in enumerate(parts):
        outputs = [op for op in part if any(home.get(user) != k for user in graph.users[op])]
        outputs += [op for op in (graph.loss, graph.weight) if op in part and op not in outputs]
        program: Program = captured.program(part, outputs, device=CPU)
        how = Pass(samples=batch[0].shape[0], seed=seed, later=[] if later else None)
        leaves = {
            name: results[name].detach().requires_grad_(graph.by_name[name].value.gradient) for name in program.inputs
        }
        for name, leaf in leaves.items():
            assert captured.shape(name, how.samples) == leaf.shape
            assert graph.by_name[name].value.numel(how.samples) == leaf.numel()
        out = program(how, values=leaves, parameters=parameters, buffers=buffers, batch=batch)
        results |= out
        runs.append((leaves, out, how))
    gradients: dict[str, Tensor] = {graph.loss: torch.ones((), dtype=torch.float64)}
    for leaves, out, how in reversed(runs):
        roots = [(v.view_as(v), gradients[name]) for name, v in out.items() if name in gradients and v.requires_grad]
        if roots:
            torch.autograd.backward([v for v, _ in roots], [g for _, g in roots])
        for weights in how.later or ():
            weights.add()
        for name, leaf in leaves.items():
            if leaf.grad is not None:
                gradients[name] = gradients[name] + leaf.grad if name in gradients else leaf.grad
    return float(results[graph.loss].detach()), float(results[graph.weight])


def plainly(
    model: nn.Module, loss: Callable[..., tuple[Tensor, Tensor]], batch: tuple[Tensor, ...]
) -> tuple[float, float]:
    total, weight = loss(model, batch)
    total.backward()
    return float(total.detach()), float(weight)


def same(model: nn.Module, other: nn.Module) -> None:
    for (name, p), (_, q) in zip(model.named_parameters(), other.named_parameters(), strict=True):
        if q.grad is None:
            assert p.grad is None, name
        else:
            assert p.grad is not None and torch.allclose(p.grad, q.grad, rtol=0, atol=1e-10), name
    for (name, b), (_, c) in zip(model.named_buffers(), other.named_buffers(), strict=True):
        assert torch.allclose(b.double(), c.double(), rtol=0, atol=1e-12), name


@pytest.mark.quick
@settings(deadline=None, max_examples=25)
@given(st.sampled_from(sorted(MODELS)), st.data())
def test_layers_cut_anywhere_give_the_plain_gradients(name: str, data: st.DataObject) -> None:
    """Contiguous or not: every layer is given to one of the parts that the order allows."""
    (model, loss, batch), captured = made(name)
    count = len(captured.graph.layers)
    cuts = sorted(data.draw(st.sets(st.integers(1, count - 1))))
    samples = data.draw(st.integers(1, 5))
    later = data.draw(st.booleans())
    if name == "residual":
        samples = max(2, samples)  # one value per channel has no variance
    parts = [captured.graph.ops_of(range(a, z)) for a, z in zip([0, *cuts], [*cuts, count], strict=True)]
    here = copy.deepcopy(model)
    there = copy.deepcopy(model)
    torch.manual_seed(samples)
    one = doubles(batch(samples))
    assert by_parts(captured, parts, here, one, later=later) == pytest.approx(plainly(there, loss, one), abs=1e-10)
    same(here, there)


@pytest.mark.parametrize("name", ["gpt", "odd", "mlp"])
def test_cuts_between_operators_give_the_plain_gradients(name: str) -> None:
    """Every operator a part of its own, but for those that must stay together."""
    (model, loss, batch), captured = made(name)
    layers = captured.graph.layers
    parts: list[tuple[str, ...]] = []
    for layer in layers:
        pure = (
            not any(op.startswith(("getitem", "unbind", "chunk", "split")) for op in layer.ops) and layer.name != "loss"
        )
        if pure:
            parts += [(op,) for op in layer.ops]
        else:
            parts.append(layer.ops)
    here = copy.deepcopy(model)
    there = copy.deepcopy(model)
    one = doubles(batch(4))
    by_parts(captured, parts, here, one)
    plainly(there, loss, one)
    same(here, there)


def test_dropout_is_drawn_by_operator() -> None:
    model, loss, batch = gpt(dropout=0.3, layers=1)
    model.double().train()
    one = batch(3)
    captured = capture(model, loss, one)
    count = len(captured.graph.layers)
    whole = copy.deepcopy(model)
    cut = copy.deepcopy(model)
    first = by_parts(captured, [captured.graph.ops_of(range(count))], whole, one)
    second = by_parts(captured, [captured.graph.ops_of([k]) for k in range(count)], cut, one)
    assert first == second and any("dropout" in op.target for op in captured.graph.ops)
    for p, q in zip(whole.parameters(), cut.parameters(), strict=True):
        assert torch.allclose(p.grad, q.grad, rtol=0, atol=1e-12)  # type: ignore[arg-type]


def test_an_evaluation_has_no_dropout_and_leaves_statistics_alone() -> None:
    for model, loss, batch in (gpt(dropout=0.5, layers=1), MODELS["residual"]()):
        model.double().train()
        one = doubles(batch(4))
        captured = capture(model, loss, one)
        before = copy.deepcopy(model)
        graph = captured.graph
        program = captured.program(graph.ops_of(range(len(graph.layers))), [graph.loss, graph.weight], device=CPU)
        named = {"parameters": dict(model.named_parameters()), "buffers": dict(model.named_buffers())}
        with torch.no_grad():
            out = program(Pass(samples=4, seed=seed, training=False), values={}, batch=one, **named)
            total, weight = loss(before.eval(), one)
        assert float(out[graph.loss]) == pytest.approx(float(total), abs=1e-10)
        assert float(out[graph.weight]) == float(weight)
        same(model, before)
