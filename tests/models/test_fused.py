"""``model.kernels = "fused"`` against the model's own operators, and the jobs that get it."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from miniatures import BATCH, VOCAB, loss_and_gradients, miniature, saved_by
from shoal import cluster
from shoal.core import costs, loading
from shoal.core.checks.trials import distance_between
from shoal.job import Job
from shoal.models import hugging_face, lean
from shoal.models.frozen import stored
from shoal.models.lean import trained_head, windows
from shoal.models.losses import IGNORE, next_token
from shoal.optim import muon
from shoal.planners import planning
from shoal.runtime.step.setup import make_optimizer

QWEN3 = {
    "kind": "qwen3",
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
}


def job_with(kernels: str, **tables: dict[str, object]) -> Job:
    model = {"factory": "shoal.models.hugging_face:causal", "args": QWEN3, "kernels": kernels}
    return Job.model_validate({"model": model, "data": {"sequence": 16}, **tables})


def fused(plain: nn.Module) -> nn.Module:
    model = copy.deepcopy(plain)
    lean.apply(model, fastest=True)
    return model


@pytest.mark.parametrize(("tokens", "key_heads"), [(1, 4), (3, 4), (11, 2), (16, 1)])
def test_attention_in_windows_equals_torchs(monkeypatch: pytest.MonkeyPatch, tokens: int, key_heads: int) -> None:
    monkeypatch.setattr(windows, "_LEAST_QUERIES", 2)
    torch.manual_seed(tokens)
    inputs = [
        torch.randn(2, tokens, heads, 5).double().transpose(1, 2).requires_grad_() for heads in (4, *[key_heads] * 2)
    ]
    expected = F.scaled_dot_product_attention(*inputs, is_causal=True, scale=0.3, enable_gqa=True).transpose(1, 2)
    attended = windows.attend(*inputs, 0.3)
    gradient = torch.randn_like(expected)
    torch.testing.assert_close(attended, expected)
    torch.testing.assert_close(*(torch.autograd.grad(y, inputs, gradient) for y in (attended, expected)))


@pytest.mark.parametrize("ignored", [0, 5, 13])
def test_the_trained_head_equals_torchs_cross_entropy(monkeypatch: pytest.MonkeyPatch, ignored: int) -> None:
    monkeypatch.setattr(stored, "CPU_TILE", 1)
    torch.manual_seed(ignored)
    inputs = [torch.randn(rows, 4).double().requires_grad_() for rows in (13, 7)]
    targets = torch.randint(7, (13,)).index_fill(0, torch.randperm(13)[:ignored], IGNORE)
    expected = F.cross_entropy(F.linear(*inputs), targets, reduction="sum")
    loss = trained_head.cross_entropy(*inputs, targets, IGNORE)
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(*(torch.autograd.grad(0.3 * total, inputs) for total in (loss, expected)))


@pytest.mark.parametrize("family", ["lfm2", "qwen3", "gemma2"])
def test_losses_and_gradients_are_the_models_own(family: str) -> None:
    plain = miniature(family)
    model = fused(plain)
    torch.testing.assert_close(loss_and_gradients(model, BATCH), loss_and_gradients(plain, BATCH), rtol=1e-4, atol=1e-5)
    assert list(model.state_dict()) == list(plain.state_dict())
    assert not any(t.shape[-1:] == (VOCAB,) for t in saved_by(model, lambda: next_token(model, BATCH)))


def test_bfloat16_errs_little_more_than_with_the_models_own_operators() -> None:
    def gradients(model: nn.Module, *, lowered: bool) -> list[torch.Tensor]:
        with torch.autocast("cpu", enabled=lowered):
            total, _ = next_token(model, BATCH)
        return [torch.cat([gradient.flatten() for gradient in torch.autograd.grad(total, [*model.parameters()])])]

    plain = miniature("qwen3")
    exact = gradients(plain, lowered=False)
    own_error = distance_between(gradients(plain, lowered=True), exact)
    assert 0 < distance_between(gradients(fused(plain), lowered=True), exact) < 2 * own_error


@pytest.mark.system
@pytest.mark.parametrize(("kernels", "is_fused"), [("fused", True), ("lean", False)])
def test_a_factorys_model_is_fused_only_if_the_job_asks(kernels: str, is_fused: bool) -> None:
    model = loading.load(job_with(kernels)).model
    assert hasattr(model.lm_head, "shoal_original") == is_fused


@pytest.mark.system
def test_a_fused_model_is_cut_between_modules() -> None:
    job = job_with("fused", plan={"name": "op-fence"})
    assert planning.problem_of(job, cluster.local(2)).graph.of_modules


@pytest.mark.parametrize(
    ("kernels", "batch", "micro"),
    [("fused", {"size": 24}, 24), ("fused", {"size": 999}, 256), ("fused", {"micro": 3}, 3), ("lean", {}, 8)],
)
def test_short_windows_fill_a_pass(kernels: str, batch: dict[str, object], micro: int) -> None:
    job = job_with(kernels, batch=batch)
    assert job.batch.micro == micro
    assert job.batch.model_fields_set == batch.keys()


def test_muon_orthogonalises_offloaded_matrices_on_the_device(monkeypatch: pytest.MonkeyPatch) -> None:
    devices = []
    monkeypatch.setattr(muon, "orthogonal", lambda matrix: devices.append(matrix.device.type) or torch.ones(2, 3))
    flat = nn.Parameter(torch.zeros(6))
    flat.grad = torch.ones(6)
    optimizer = make_optimizer(job_with("fused", optimizer={"name": "muon"}), flat, False, torch.device("meta"))
    optimizer.lay_out(flat, (2, 3), torch.float32)
    optimizer.step()
    assert devices == ["meta"]
    assert (flat < 0).all()


def test_checkpointed_blocks_keep_no_copies_of_their_weights() -> None:
    def pass_bytes(layers: int) -> float:
        model = fused(hugging_face.causal(**QWEN3 | {"num_hidden_layers": layers, "intermediate_size": 1024}))
        batch = (torch.zeros(1, 2, dtype=torch.int64),) * 2
        return costs.profile(model, next_token, batch, precision=torch.autocast("cpu"), recompute=True).pass_bytes

    assert pass_bytes(4) < 1.1 * pass_bytes(2)
