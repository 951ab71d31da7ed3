"""Models of the Hugging Face library, from configurations alone: captured, cut anywhere, equal to the plain model."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from core.graph.test_exact import by_parts, plainly, same
from shoal.core.graph.operators.capture import Captured, capture
from shoal.core.graph.operators.trace import is_random
from shoal.errors import UserError
from shoal.models import build, losses
from soak import some

pytestmark = pytest.mark.system

pytest.importorskip("transformers", reason="needs shoal[hf]")

VOCAB = 40
LENGTH = 12
SMALL: dict[str, dict[str, Any]] = {
    "gpt2": {"n_layer": 2, "n_embd": 16, "n_head": 2},
    "llama": {"num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 4, "num_key_value_heads": 2},
    "bert": {"num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 2, "intermediate_size": 24},
}
SMALL["llama"]["intermediate_size"] = 24
FACTORY = {"gpt2": "causal", "llama": "causal", "bert": "masked"}
LOSS: dict[str, Callable[..., tuple[Tensor, Tensor]]] = {
    "gpt2": losses.next_token,
    "llama": losses.next_token,
    "bert": losses.masked_token,
}


def made(kind: str, **config: Any) -> nn.Module:
    name = f"shoal.models.hugging_face:{FACTORY[kind]}"
    args = {"kind": kind, **SMALL[kind], **config}
    return build(name, args, seed=1, context={"vocab": VOCAB, "sequence": LENGTH}).double().train()


def batch(samples: int) -> tuple[Tensor, Tensor]:
    ids = torch.randint(VOCAB, (samples, LENGTH + 1), generator=torch.Generator().manual_seed(samples))
    return ids[:, :-1].contiguous(), ids[:, 1:].contiguous()


def still(kind: str) -> dict[str, float]:
    """Without dropout."""
    known = {"gpt2": ("resid", "embd", "attn"), "bert": ("hidden_dropout", "attention_probs_dropout"), "llama": ()}
    return {f"{name}_{'prob' if kind == 'bert' else 'pdrop'}": 0.0 for name in known[kind]}


@cache
def captured(kind: str) -> tuple[nn.Module, Captured]:
    model = made(kind, **still(kind))
    return model, capture(model, LOSS[kind], batch(2))


@pytest.mark.quick_cases("bert")
@settings(deadline=None, max_examples=3)
@given(st.data())
@pytest.mark.parametrize("kind", sorted(SMALL))
def test_a_model_cut_anywhere_gives_the_plain_gradients(kind: str, data: st.DataObject) -> None:
    """Tied embeddings (GPT-2, BERT), shared heads (Llama), and micro-batches of any size, one included."""
    model, captured_pass = captured(kind)
    count = len(captured_pass.graph.layers)
    cuts = sorted(data.draw(st.sets(st.integers(1, count - 1))))
    samples = data.draw(st.integers(1, 5))
    parts = [captured_pass.graph.ops_of(range(a, z)) for a, z in zip([0, *cuts], [*cuts, count], strict=True)]
    here = copy.deepcopy(model)
    there = copy.deepcopy(model)
    one = batch(samples)
    assert by_parts(captured_pass, parts, here, one) == pytest.approx(plainly(there, LOSS[kind], one), abs=1e-10)
    same(here, there)


@pytest.mark.parametrize("kind", some(["gpt2", "bert"], 1))
def test_dropout_stays_and_does_not_depend_on_the_cut(kind: str) -> None:
    model = made(kind)
    captured_pass = capture(model, LOSS[kind], batch(2))
    trace = captured_pass._trace
    assert sum(is_random(trace.nodes[name]) for name in trace.ops) >= 5
    count = len(captured_pass.graph.layers)
    whole = copy.deepcopy(model)
    cut = copy.deepcopy(model)
    without = captured(kind)[0]
    first = by_parts(captured_pass, [captured_pass.graph.ops_of(range(count))], whole, batch(3))
    second = by_parts(captured_pass, [captured_pass.graph.ops_of((k,)) for k in range(count)], cut, batch(3))
    same(whole, cut)
    assert first == second != plainly(copy.deepcopy(without), LOSS[kind], batch(3))


@pytest.mark.smoke
@pytest.mark.parametrize("kind", sorted(SMALL))
def test_layers_are_the_models_own(kind: str) -> None:
    names = [layer.name for layer in captured(kind)[1].graph.layers]
    block = {"gpt2": "transformer.h", "llama": "model.layers", "bert": "bert.encoder.layer"}[kind]
    assert [name for name in names if name.startswith(block)] == [f"{block}.0", f"{block}.1"]


def test_the_same_window_has_the_same_mask() -> None:
    """About 15 in 100 tokens are targets, wherever the window stands in a batch."""
    model = made("bert", **still("bert")).eval()
    ids, _ = batch(5)
    with torch.no_grad():
        whole, weight = losses.masked_token(model, (ids, ids))
        parts = [losses.masked_token(model, (ids[k : k + 1], ids)) for k in range(5)]
    assert float(whole) == pytest.approx(sum(float(total) for total, _ in parts), abs=1e-9)
    assert int(weight) == sum(int(count) for _, count in parts)
    many = torch.randint(VOCAB, (200, 64), generator=torch.Generator().manual_seed(0))
    counted = losses.masked_token(_Guess(), (many, many))[1]
    assert 0.13 < int(counted) / many.numel() < 0.17


class _Guess(nn.Module):
    """Knows the size of its vocabulary, and nothing else."""

    config = SimpleNamespace(vocab_size=VOCAB + 1)

    def forward(self, ids: Tensor) -> Tensor:
        return torch.zeros(*ids.shape, VOCAB + 1)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ({"kind": "gpt5"}, r"model\.args\.kind.*no such architecture"),
        ({"kind": "gpt2", "layers": 3}, r"model\.args\.layers.*gpt2 has no such key"),
    ],
)
def test_arguments_unknown_to_transformers_are_refused(args: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message):
        build("shoal.models.hugging_face:causal", args, seed=0)
