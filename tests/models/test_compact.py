"""Compact frozen weights: their accuracy, the tensors saved for the backward pass, and tied weights."""

from __future__ import annotations

import copy
from collections import Counter

import pytest
import torch
from torch import Tensor, nn

from miniatures import BATCH, adapted, loss_and_gradients, saved_by
from shoal.core.graph.operators.capture import capture
from shoal.models.frozen import quantize, stored
from shoal.models.frozen.compact import Kind, Matrix, compact
from shoal.models.frozen.quantize import BLOCK
from shoal.models.losses import next_token
from shoal.tensors import placeholders
from shoal.tensors.storage import mark_base_weight

HALF_A_STEP = {"bfloat16": 2.0**-9, "int8": 1 / 254, "nf4": (1 - 0.6961928009986877) / 2}
"""Of the largest magnitude in a block: the most that one element can be off, but for the scale's own rounding."""


def given(module: nn.Module) -> nn.Module:
    for parameter in module.parameters():
        mark_base_weight(parameter)
    return module


@pytest.mark.parametrize("kind", HALF_A_STEP)
@pytest.mark.parametrize("shape", [(48, 64), (7, 13)])
def test_each_element_is_within_half_a_step(kind: Kind, shape: tuple[int, int]) -> None:
    layer = nn.Linear(*shape)
    layer.weight.data[0].zero_()
    before = layer.weight.detach().clone()
    whole = Matrix(given(layer), kind).stored().whole(torch.float32)
    pad = -before.numel() % BLOCK
    blocks, off = (nn.functional.pad(x.reshape(-1), (0, pad)).view(-1, BLOCK) for x in (before, whole - before))
    allowed = (HALF_A_STEP[kind] + 2.0**-8) * blocks.abs().amax(1)
    assert bool((off.abs().amax(1) <= allowed).all())
    assert not whole[0].any(), "zero stays zero"


@pytest.mark.parametrize("kind", HALF_A_STEP)
def test_a_pass_keeps_no_matrix_and_has_its_gradient(kind: Kind) -> None:
    model = nn.Sequential(nn.Linear(64, 32), nn.Linear(32, 96))
    compact(given(model), kind)
    x = torch.randn(5, 64, requires_grad=True)
    y = model(x)
    (got,) = torch.autograd.grad(y.square().sum(), x)
    wanted = x
    for layer in model:
        assert isinstance(layer, Matrix)
        wanted = nn.functional.linear(wanted, layer.stored().whole(torch.float32), layer.bias)
    torch.testing.assert_close(y, wanted)
    torch.testing.assert_close(got, torch.autograd.grad(wanted.square().sum(), x)[0])
    assert not saved_by(model, lambda: model(x))
    with torch.autocast("cpu", torch.bfloat16):
        assert model(x).dtype == torch.bfloat16


def test_bytes_and_ties() -> None:
    """A head tied to an embedding stays tied and in 16 bits; trainable parameters are unchanged."""

    class Tied(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.table, self.inner = nn.Embedding(64, 128), nn.Linear(128, 128, bias=False)
            self.out = nn.Linear(128, 64, bias=False)
            self.out.weight = self.table.weight

        def forward(self, ids: Tensor) -> Tensor:
            return self.out(self.inner(self.table(ids)))

    ids = torch.arange(8)
    for kind, nbytes in (("int8", 128 * 128 * (1 + 2 / 64)), ("nf4", 128 * 128 * (0.5 + 2 / 64) + 256 * 2 * 4)):
        model = Tied()
        before = given(model)(ids)
        compact(model, kind)  # type: ignore[arg-type]
        assert model.out.weight is model.table.weight and model.table.weight.dtype == torch.bfloat16
        assert sum(p.nbytes for p in model.inner.parameters()) == nbytes
        after = model(ids)
        assert after.dtype == torch.float32 and (after - before).norm() < 0.2 * before.norm()
    trained = nn.Sequential(nn.Linear(4, 4))
    assert type(compact(trained, "int8")[0]) is nn.Linear


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_nf4_codes_are_the_nearest_levels(dtype: torch.dtype) -> None:
    levels = quantize.nf4_levels()[:16, 1]
    borders = (levels[1:] + levels[:-1]) / 2
    weight = torch.randn(300_001, generator=torch.Generator().manual_seed(0))
    weight[:46] = torch.cat([borders, borders.nextafter(borders + 1), borders.nextafter(borders - 1), torch.ones(1)])
    weight[46:128] = 0
    codes, scales = quantize.quantize(weight.to(dtype), "nf4")
    blocks = nn.functional.pad(weight.to(dtype).float(), (0, -len(weight) % BLOCK)).view(-1, BLOCK)
    assert torch.equal(scales, blocks.abs().amax(1, keepdim=True).bfloat16())
    nearest = torch.bucketize(blocks / torch.where(scales > 0, scales, 1).float(), borders).to(torch.uint8)
    assert torch.equal(codes.view(torch.uint8), nearest[:, ::2] << 4 | nearest[:, 1::2])


@pytest.mark.parametrize("kind", ["published", *HALF_A_STEP])
def test_placeholders_are_read_once_and_only_when_materialised(kind: Kind) -> None:
    real, lazy, reads = adapted("llama", torch.bfloat16), adapted("llama", torch.bfloat16), Counter[Tensor]()

    def stand_in(weight: Tensor) -> nn.Parameter:
        made = placeholders.placeholder(weight.shape, weight.dtype, lambda: reads.update([weight]) or weight.clone())
        mark_base_weight(made)
        return made

    made = {p: stand_in(p) for p in lazy.parameters() if not p.requires_grad}
    for module in lazy.modules():
        module._parameters.update({name: made[p] for name, p in module._parameters.items() if p in made})
    compact(real, kind)
    compact(lazy, kind)
    assert [(n, p.shape, p.dtype) for n, p in lazy.named_parameters()] == [
        (n, p.shape, p.dtype) for n, p in real.named_parameters()
    ]
    assert not reads
    placeholders.materialize(lazy)
    assert list(reads.values()) == [1] * len(made)
    torch.testing.assert_close(lazy.state_dict(), real.state_dict(), rtol=0, atol=0)


@pytest.mark.system
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("family", ["llama", "gpt2", "gemma2", "falcon", "mixtral", "gpt_oss", "mamba"])
def test_published_weights_compute_what_float32_does(
    family: str, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored, "CPU_TILE", 1000)
    model = compact(adapted(family, dtype), "published")
    wanted = adapted(family, dtype, widen=True)
    torch.testing.assert_close(loss_and_gradients(model), loss_and_gradients(wanted), rtol=1e-4, atol=1e-4)
    assert sum(p.dtype == dtype for p in model.parameters()) >= 2


@pytest.mark.system
@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe", "olmoe", "gpt_oss", "falcon"])
def test_experts_and_subclasses_of_linear_stay_quantised(family: str) -> None:
    model, wanted = compact(adapted(family), "nf4"), adapted(family)
    weights, codes = dict(wanted.named_parameters()), dict(model.named_parameters())
    large = [name for name, p in weights.items() if not p.requires_grad and p.numel() >= 64 * 64]
    for name in (name for name in large if "embed" not in name and "lm_head" not in name):
        assert codes[name].nbytes == weights[name].numel() / 2
        values = quantize.dequantize(*quantize.quantize(weights[name], "nf4"), quantize.nf4_levels(), torch.float32)
        weights[name].data = values.view(weights[name].shape)
    for name, weight in weights.items():
        if codes[name].dtype == torch.bfloat16:
            weight.data = codes[name].float()
        elif codes[name].dtype == torch.int8 and name not in large:
            weight.data = model.get_submodule(name.removesuffix(".weight")).stored().whole(torch.float32)  # type: ignore[operator]
    torch.testing.assert_close(
        loss_and_gradients(copy.deepcopy(model)), loss_and_gradients(wanted), rtol=1e-4, atol=1e-4
    )
    few = tuple(t[:1, :3] for t in BATCH)
    assert max(t.numel() for t in saved_by(model, lambda: next_token(model, few))) < 32 * 64


@pytest.mark.system
@pytest.mark.parametrize("family", ["llama", "mixtral"])
def test_an_exported_graph_saves_no_widened_matrix(family: str) -> None:
    graph = capture(compact(adapted(family, num_hidden_layers=1), "nf4"), next_token, BATCH).graph
    products = [op for op in graph.ops if op.target == "shoal.product.default"]
    assert len(products) >= 7 and all(op.saved_fixed_bytes <= 64 for op in products)
    assert all(op.forward_flops > 0 for op in products)
    if family == "llama":
        plain = capture(adapted(family, num_hidden_layers=1), next_token, BATCH).graph
        assert sum(op.forward_flops for op in graph.ops) == sum(op.forward_flops for op in plain.ops)
