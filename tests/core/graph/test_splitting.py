"""Regions in parts, against the plain model: values and gradients, for any sizes of the parts."""

from __future__ import annotations

import copy
import random
from collections.abc import Mapping
from functools import partial

import pytest
import torch
from torch import Tensor, nn

from core.graph.models import MODELS, Made, gpt
from core.graph.test_exact import by_parts, doubles, plainly
from shoal.core.graph import Region, split
from shoal.core.graph.operators.capture import Captured, capture
from shoal.core.graph.operators.slicing import sliced
from shoal.models import build, losses
from shoal.tensors import slices
from soak import some

pytestmark = pytest.mark.system

Splits = Mapping[str, tuple[int, ...]]


def shares(units: int, parts: int, rng: random.Random) -> tuple[int, ...]:
    """`units` in so many parts, which are seldom equal."""
    cuts = sorted(rng.sample(range(1, units), parts - 1))
    return tuple(z - a for a, z in zip([0, *cuts], [*cuts, units], strict=True))


def some_splits(regions: tuple[Region, ...], rng: random.Random) -> Splits:
    return {r.name: shares(r.units, rng.randint(1, min(4, r.units)), rng) for r in regions if rng.random() < 0.7}


def gradients(model: nn.Module) -> dict[str, Tensor]:
    """By whole parameter, put together of those of its slices."""
    joined: dict[str, Tensor] = {}
    named = {name: p.grad for name, p in model.named_parameters() if p.grad is not None}
    for name, pieces in slices.by_whole(named).items():
        joined[name] = torch.cat([named.pop(piece.name) for piece in pieces], pieces[0].dim)
    return joined | named


def check(captured: Captured, model: nn.Module, case: Made, splits: Splits, samples: int, rng: random.Random) -> None:
    """Layers of the rewritten graph on devices of their own, or several together."""
    _, loss, batch = case
    parted = captured.split(splits)
    assert parted.graph.digest() == split(captured.graph, splits).digest()
    graph = parted.graph
    here = sliced(copy.deepcopy(model), [name for op in graph.ops for name in op.parameters])
    there = copy.deepcopy(model)
    one = doubles(batch(samples))
    count = len(graph.layers)
    cuts = sorted(rng.sample(range(1, count), rng.randint(1, count - 1)))
    parts = [graph.ops_of(range(a, z)) for a, z in zip([0, *cuts], [*cuts, count], strict=True)]
    assert by_parts(parted, parts, here, one) == pytest.approx(plainly(there, loss, one), abs=1e-10)
    actual = gradients(here)
    plain = gradients(there)
    assert actual.keys() == plain.keys()
    for name, gradient in plain.items():
        assert torch.allclose(actual[name], gradient, rtol=0, atol=1e-10), name


def convolutions() -> Made:
    """As VGG has them: two by two, with a pool behind them, then linear maps."""
    conv = [nn.Conv2d(1, 6, 3, padding=1), nn.ReLU(inplace=True), nn.Conv2d(6, 4, 3), nn.ReLU(), nn.MaxPool2d(2)]
    model = nn.Sequential(*conv, nn.Flatten(), nn.Linear(16, 9), nn.ReLU(), nn.Linear(9, 5))
    return model, losses.classification, lambda n: (torch.randn(n, 1, 6, 6), torch.randint(0, 5, (n,)))


def library(kind: str, **config: float) -> Made:
    """A tiny model of the Hugging Face library."""
    pytest.importorskip("transformers", reason="needs shoal[hf]")
    sizes = {
        "gpt2": {"n_layer": 1, "n_embd": 16, "n_head": 4},
        "llama": {"num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 4, "num_key_value_heads": 2},
    }
    args = {"kind": kind, **sizes[kind], **config} | ({"intermediate_size": 24} if kind == "llama" else {})
    model = build("shoal.models.hugging_face:causal", args, seed=1, context={"vocab": 40, "sequence": 12})
    return model.train(), losses.next_token, lambda n: (torch.randint(40, (n, 12)), torch.randint(40, (n, 12)))


STILL = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
KINDS = {
    **{name: MODELS[name] for name in ("gpt", "mlp", "residual")},
    "convolutions": convolutions,
    "gpt2": partial(library, "gpt2", **STILL),
    "llama": partial(library, "llama"),
}


@pytest.mark.quick_cases("gpt")
@pytest.mark.parametrize("name", some(KINDS, 4))
def test_any_split_gives_the_plain_gradients(name: str) -> None:
    torch.manual_seed(0)
    case = KINDS[name]()
    model, _, batch = case
    captured = capture(model.double(), case[1], doubles(batch(3)))
    assert captured.graph.regions
    for seed in some(range(12), 3):
        rng = random.Random(seed)
        check(captured, model, case, some_splits(captured.graph.regions, rng), rng.randint(2, 4), rng)


@pytest.mark.parametrize("name", ["gpt", "gpt2"])
def test_a_dropout_mask_does_not_depend_on_the_split(name: str) -> None:
    case = gpt(dropout=0.3, layers=1) if name == "gpt" else library("gpt2")
    model, loss, batch = case
    one = doubles(batch(3))
    captured = capture(model.double(), loss, one)
    whole = copy.deepcopy(model)
    plain = by_parts(captured, [captured.graph.ops_of(range(len(captured.graph.layers)))], whole, one)
    parted = captured.split(
        {r.name: shares(r.units, min(3, r.units), random.Random(0)) for r in captured.graph.regions}
    )
    graph = parted.graph
    here = sliced(model, [name for op in parted.graph.ops for name in op.parameters])
    assert by_parts(parted, [graph.ops_of([k]) for k in range(len(graph.layers))], here, one) == pytest.approx(plain)
    actual = gradients(here)
    theirs = gradients(whole)
    assert all(torch.allclose(actual[name], gradient, rtol=0, atol=1e-10) for name, gradient in theirs.items())
