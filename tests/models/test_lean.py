"""The fused kernels against the model's own operators: equal losses and gradients, fewer saved bytes."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from miniatures import BATCH, VOCAB, adapted, loss_and_gradients, miniature, saved_by
from shoal import job as jobs
from shoal.cluster import local
from shoal.core import costs
from shoal.core.graph import fake_tensors
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.graph.operators import program
from shoal.core.graph.operators.capture import capture
from shoal.data.tokenizer import save_bytes
from shoal.models import lean
from shoal.models.frozen import stored
from shoal.models.frozen.compact import compact
from shoal.models.lean import adapter, attention, causal, head
from shoal.models.losses import IGNORE, next_token
from shoal.planners.planning import problem_of

PACKED = (*BATCH, torch.tensor([[*range(5), *range(7)], [*range(8), *range(3), 0]]))


@pytest.fixture(autouse=True)
def _small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored, "CPU_TILE", 1000)
    monkeypatch.setattr(head, "_LEAST_WORDS", 64)
    monkeypatch.setattr(attention, "_LEAST_MEAN_LENGTH", 1)
    monkeypatch.setattr(causal, "_QUERIES", 3)


def leaner(model: nn.Module) -> nn.Module:
    made = copy.deepcopy(model)
    lean.apply(made)
    return copy.deepcopy(made)  # evaluations use copies


def assert_equal_training(model: nn.Module, plain: nn.Module, batch: tuple[Tensor, ...] = PACKED) -> None:
    torch.testing.assert_close(loss_and_gradients(model, batch), loss_and_gradients(plain, batch), rtol=1e-4, atol=1e-5)


def saves_logits(model: nn.Module) -> bool:
    return any(t.shape[-1:] == (VOCAB,) for t in saved_by(model, lambda: next_token(model, PACKED)))


def fused(model: nn.Module) -> set[str]:
    return {name.rpartition(".")[2] for name, module in model.named_modules() if hasattr(module, "shoal_original")}


@pytest.mark.parametrize("make", [adapted, miniature])
@pytest.mark.parametrize("family", ["llama", "gpt2", "gemma2", "granite", "qwen3", "lfm2", "phi", "mixtral"])
def test_losses_and_gradients_are_the_models_own(family: str, make: Callable[[str], nn.Module]) -> None:
    plain = make(family)
    model = leaner(plain)
    assert_equal_training(model, plain)
    assert_equal_training(model, plain, BATCH)
    assert list(model.state_dict()) == list(plain.state_dict())
    assert saves_logits(plain) and not saves_logits(model)
    with torch.no_grad():
        torch.testing.assert_close(next_token(model.eval(), BATCH), next_token(plain.eval(), BATCH))
        torch.testing.assert_close(model(BATCH[0]).logits, plain(BATCH[0]).logits)


@pytest.mark.system
@pytest.mark.parametrize("kind", ["published", "nf4"])
@pytest.mark.parametrize("dropout", [0.0, 0.3])
def test_with_compact_weights_dropout_and_recomputation(kind: Any, dropout: float) -> None:
    plain = compact(adapted("llama", torch.bfloat16, dropout=dropout, attention_bias=True), kind)
    model = leaner(plain)
    assert {"lm_head", "mlp", "q_proj", "input_layernorm"} <= fused(model)
    assert_equal_training(model, plain)
    with recomputing(model):
        assert_equal_training(model, plain)


@pytest.mark.smoke
def test_recomputation_skips_the_last_product_of_each_block(monkeypatch: pytest.MonkeyPatch) -> None:
    model = leaner(adapted("llama"))
    output = Mock(wraps=adapter._output)
    monkeypatch.setattr(adapter, "_output", output)
    expected = loss_and_gradients(model, PACKED)
    layers = output.call_count
    output.reset_mock()
    with recomputing(model):
        torch.testing.assert_close(loss_and_gradients(model, PACKED), expected, rtol=0, atol=0)
    assert output.call_count == 2 * layers - model.config.num_hidden_layers


def test_reentrant_checkpointing_gives_the_same_gradients() -> None:
    plain = adapted("llama")
    model = leaner(plain)
    for name, module in model.named_modules():
        if name.endswith(".mlp"):
            module.forward = partial(checkpoint, module.forward, use_reentrant=True)
    assert_equal_training(model, plain)


@pytest.mark.smoke
@pytest.mark.system
@pytest.mark.parametrize("make", [adapted, miniature])
def test_in_bfloat16_the_error_is_no_larger(make: Callable[[str], nn.Module]) -> None:
    plain = make("llama")
    exact = loss_and_gradients(plain, PACKED)

    def error(model: nn.Module) -> float:
        model.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            total, count = next_token(model, PACKED)
        (total / count).backward()
        return sum(float((p.grad - exact[n]).square().sum()) for n, p in model.named_parameters() if p.grad is not None)

    assert 0 < error(leaner(plain)) < 1.5 * error(plain)


@pytest.mark.smoke
def test_an_mlp_saves_two_of_its_four_wide_activations() -> None:
    plain = adapted("llama")
    fewer, usual = (saved_by(model, partial(next_token, model, PACKED)) for model in (leaner(plain), plain))
    assert [sum(t.shape[-1:] == (96,) for t in saved) for saved in (fewer, usual)] == [2 * 2, 2 * 4]
    assert sum(t.untyped_storage().nbytes() for t in fewer) < 0.75 * sum(t.untyped_storage().nbytes() for t in usual)


def test_a_batch_without_labels_has_no_loss() -> None:
    model = leaner(adapted("llama"))
    total, count = next_token(model, (BATCH[0], torch.full_like(BATCH[1], IGNORE)))
    total.backward()
    assert (total.item(), int(count)) == (0, 0)
    assert not any(p.grad.any() for p in model.parameters() if p.grad is not None)
    with pytest.raises((IndexError, RuntimeError)):
        next_token(model, (BATCH[0], torch.full_like(BATCH[1], VOCAB)))


def _masked(logits: Any) -> Any:
    logits[..., 3] = -5.0
    return logits


@pytest.mark.parametrize(
    "change",
    [lambda z: z + 1, lambda z: z.clamp(-0.1, 0.1), lambda z: F.relu(z / 2), lambda z: 2 * z.float(), _masked],
)
def test_whatever_the_model_does_to_its_logits_is_done(change: Callable[[Any], Any]) -> None:
    class Changed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.config, self.table, self.out = None, nn.Embedding(VOCAB, 8), nn.Linear(8, VOCAB)

        def get_output_embeddings(self) -> nn.Module:
            return self.out

        def forward(self, ids: Tensor) -> Tensor:
            return change(self.out(self.table(ids)))

    torch.manual_seed(0)
    plain = Changed()
    assert fused(leaner(plain)) == {"out"}
    assert_equal_training(leaner(plain), plain, BATCH)


@pytest.mark.system
@pytest.mark.parametrize("path", ["q_proj.lora_A.default", "up_proj.base_layer", "act_fn", "down_proj", "lm_head"])
def test_hooks_still_see_and_change_values(path: str) -> None:
    plain = adapted("llama")
    model = leaner(plain)
    for each in (model, plain):
        module = next(module for name, module in each.named_modules() if name.endswith(path))
        module.register_forward_hook(lambda module, args, output: output.flip(-1))
        module.register_forward_pre_hook(lambda module, args: (args[0] * 3,))
    assert_equal_training(model, plain)


def test_modules_that_only_look_alike_are_left_alone() -> None:
    plain: Any = miniature("llama")
    layer = plain.model.layers[0]

    class Clamped(type(layer.mlp)):
        def forward(self, x: Tensor) -> Tensor:
            return self.down_proj(self.act_fn(self.gate_proj(x).clamp(max=1e3)) * self.up_proj(x))

    class CentredRMSNorm(type(layer.input_layernorm)):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x - x.mean(-1, keepdim=True))

    layer.mlp.__class__, layer.input_layernorm.__class__ = Clamped, CentredRMSNorm
    assert fused(leaner(layer)) == {"post_attention_layernorm", "self_attn"}


@pytest.mark.system
def test_packed_samples_are_attended_apart_unless_a_window_slides(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, usual = [], F.scaled_dot_product_attention
    monkeypatch.setattr(
        F, "scaled_dot_product_attention", lambda q, *a, **k: seen.append(q.shape[2]) or usual(q, *a, **k)
    )
    monkeypatch.setattr(causal, "LONGEST", 4)
    plain = miniature("llama")
    assert_equal_training(leaner(plain), plain)
    assert seen == [5, 7, 8, 3, 1] * 2 + [12] * 2
    sliding = miniature("mistral", sliding_window=4)
    assert_equal_training(leaner(sliding), sliding)


def test_keys_are_repeated_where_no_fused_kernel_shares_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on CUDA in float32, where ``enable_gqa`` selects the kernel that stores all scores."""
    plain, seen, usual = miniature("llama"), [], F.scaled_dot_product_attention
    wanted, model = loss_and_gradients(plain), copy.deepcopy(plain)
    lean.apply(model, fused=False)
    monkeypatch.setattr(attention, "shares_keys", lambda query: False)
    monkeypatch.setattr(F, "scaled_dot_product_attention", lambda *a, **k: seen.append(k) or usual(*a, **k))
    torch.testing.assert_close(loss_and_gradients(model), wanted)
    assert len(seen) == 2 and not any(k.get("enable_gqa") for k in seen)


@pytest.mark.system
def test_the_exported_graph_is_the_plain_one() -> None:
    plain = adapted("llama", num_hidden_layers=1)
    assert (
        capture(leaner(plain), next_token, PACKED).graph.digest() == capture(plain, next_token, PACKED).graph.digest()
    )


@pytest.mark.system
def test_a_pass_without_values_costs_what_a_real_one_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(causal, "_QUERIES", 12)  # torch's formula counts masked scores too
    model, batch = leaner(compact(adapted("llama", torch.bfloat16), "published")), (BATCH[0], BATCH[0])
    real, plain = costs.profile(model, next_token, batch), costs.profile(adapted("llama"), next_token, batch)
    fake_tensors.strip(model)
    planned = costs.profile(model, next_token, batch)
    assert planned.forward_flops + planned.backward_flops == real.forward_flops + real.backward_flops
    assert real.forward_flops + real.backward_flops == plain.forward_flops + plain.backward_flops
    assert real.pass_bytes * 0.9 <= planned.pass_bytes <= real.pass_bytes * 1.15


@pytest.mark.system
def test_a_plan_for_gpus_counts_the_repeated_keys(tmp_path: Path) -> None:
    miniature("llama", vocab=256).save_pretrained(tmp_path / "model")
    save_bytes(tmp_path / "model")
    (tmp_path / "text.txt").write_text("a shoal turns as one. " * 50)
    (tmp_path / "job.toml").write_text(
        'model.pretrained = "model"\nplan.name = "even"\n'
        'data = { source = "files", files = ["text.txt"], sequence = 32 }'
    )
    job, cpus = jobs.load(tmp_path / "job.toml"), local(2)
    cpus, gpus = (replace(cpus, devices=tuple(replace(d, kind=k) for d in cpus.devices)) for k in ("cpu", "cuda"))
    saved = [sum(layer.saved_bytes for layer in problem_of(job, each).graph.layers) for each in (cpus, gpus)]
    layers, tokens, more_heads, width = 2, 32, 2, 16
    assert saved[1] - saved[0] >= layers * tokens * more_heads * width * 2 * 4


def test_an_operator_graph_repeats_keys_where_no_fused_kernel_shares_them(monkeypatch: pytest.MonkeyPatch) -> None:
    query, key = torch.randn(1, 4, 5, 8, requires_grad=True), torch.randn(1, 2, 5, 8)
    run = partial(program.grouped_attention, query, key, -key, None, 0.0, True, enable_gqa=True)
    wanted = F.scaled_dot_product_attention(query, key, -key, is_causal=True, enable_gqa=True)
    monkeypatch.setattr(program, "shares_keys", lambda query: False)
    torch.testing.assert_close(run(), wanted)
    assert sum(tensor.shape == query.shape for tensor in saved_by(nn.Module(), run)) >= 3


def test_a_norm_and_its_adapters_save_no_float32_activations_in_bfloat16() -> None:
    plain = adapted("llama")
    model = leaner(plain)
    block = model.get_base_model().model.layers[1]
    x = torch.randn(2, 12, model.config.hidden_size, requires_grad=True)

    def gradients(layer: Any) -> tuple[Tensor, ...]:
        trained = [parameter for parameter in layer.mlp.parameters() if parameter.requires_grad]
        return torch.autograd.grad(output(layer).float().square().sum(), [x, *trained])

    def output(layer: Any) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16):
            return layer.mlp(layer.post_attention_layernorm(x))

    saved = [tensor for tensor in saved_by(model, partial(output, block)) if tensor.shape == x.shape]
    assert {tensor.dtype for tensor in saved} == {torch.bfloat16}
    assert len({tensor.data_ptr() for tensor in saved}) == 1
    for fused_gradient, expected in zip(
        gradients(block), gradients(plain.get_base_model().model.layers[1]), strict=True
    ):
        assert (fused_gradient - expected).norm() <= 0.03 * expected.norm()
