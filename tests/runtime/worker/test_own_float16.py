"""A member whose GPU has no bfloat16 computes in float16, and the others notice nothing of its overflows."""

from __future__ import annotations

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from transformers.models.llama import modeling_llama

from runtime.worker.test_adaptive import Played
from runtime.worker.test_unequal_records import ADAPTIVE, POOLED, A, B, MakeJob, homes, records, train
from shoal.core.state import loss_scale
from shoal.elastic.stages import pool_plans
from shoal.runtime.hooks import own_float16, stage_float16

__all__ = ["records"]
pytestmark = pytest.mark.system

SETTINGS = (*ADAPTIVE, "run.steps=4", 'run.precision="auto"', "run.max_bad_steps=1")


@pytest.fixture(autouse=True)
def no_bfloat16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOAL_CPU_BFLOAT16", "0")


def with_an_old_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_float16, "suits", lambda world, job, plan: world.me == B)


def events(played: Played, peer: str, kind: str) -> list[dict[str, object]]:
    return [dict(event.fields) for event in played.simulation.traces[peer].events if event.kind == kind]


def notes(played: Played) -> list[str]:
    return [peer for peer, report in played.told if report.fields.get("text") == own_float16.WIDENED]


def test_an_overflow_is_repeated_locally_and_no_step_is_skipped(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = records(*SETTINGS, layers=1)
    exact = train(job, homes(2))
    with_an_old_gpu(monkeypatch)
    monkeypatch.setattr(loss_scale, "INITIAL", 2.0**26)
    mixed = train(job, homes(2))
    scales = [fields["scale"] for fields in events(mixed, B, "overflow")]
    assert scales == [2.0 ** (26 - k) for k in range(len(scales))] != []
    assert events(mixed, A, "overflow") == events(mixed, A, "nonfinite") == notes(mixed) == []
    assert len({outcome.digest for outcome in mixed.stayed}) == 1
    assert mixed.outcomes[A].digest != exact.outcomes[A].digest
    assert mixed.outcomes[A].eval_loss == pytest.approx(exact.outcomes[A].eval_loss, rel=1e-3)


@pytest.mark.parametrize("held_out", [0.0, 0.1], ids=["in a step", "in the first evaluation"])
def test_a_model_that_overflows_in_the_forward_pass_goes_on_in_float32(
    records: MakeJob, monkeypatch: pytest.MonkeyPatch, held_out: float
) -> None:
    forward = modeling_llama.LlamaRotaryEmbedding.forward

    def overflowing(module, x, position_ids):
        large = torch.full((1, 1), 1e3) @ torch.full((1, 1), 1e3)
        return tuple(part + 0 * large for part in forward(module, x, position_ids))

    monkeypatch.setattr(modeling_llama.LlamaRotaryEmbedding, "forward", overflowing)
    job = records(*SETTINGS, f"data.held_out={held_out}", layers=1)
    exact = train(job, homes(2))
    with_an_old_gpu(monkeypatch)
    mixed = train(job, homes(2))
    assert notes(mixed) == [B]
    for kind in ("step", "eval"):
        losses = [[fields["loss"] for fields in played.reports(kind)] for played in (exact, mixed)]
        assert losses[1] == pytest.approx(losses[0], rel=1e-5)


STAGES = (*POOLED, "run.steps=3", 'run.precision="auto"', "batch={size=4, micro=2}", "run.eval_batches=1")


def with_an_old_stage(monkeypatch: pytest.MonkeyPatch, *peers: str) -> None:
    """Simulated members share one device, so only the test of their GPU is replaced."""
    suits = stage_float16.suits
    monkeypatch.setattr(stage_float16, "gpu", SimpleNamespace(prefers_float16=lambda device: True))
    monkeypatch.setattr(stage_float16, "suits", lambda world, job, plan: world.me in peers and suits(world, job, plan))


@pytest.fixture
def staged(records: MakeJob, monkeypatch: pytest.MonkeyPatch) -> MakeJob:
    monkeypatch.setattr(pool_plans, "CPU_TOKENS", 16)
    return partial(records, *STAGES)


@pytest.mark.parametrize("peer", [A, pytest.param(B, marks=pytest.mark.slow)])
def test_a_stage_computes_in_float16_and_sends_true_gradients(
    staged: MakeJob, monkeypatch: pytest.MonkeyPatch, peer: str
) -> None:
    job = staged('optimizer={name="sgd", lr=1.0}')
    exact = train(job, homes(2))
    with_an_old_stage(monkeypatch, peer)
    mixed = train(job, homes(2))
    assert len(mixed.reports("plan")[0]["layers"]) == 2
    assert events(mixed, peer, "overflow") == events(mixed, peer, "nonfinite") == notes(mixed) == []
    gains = [played.reports("eval")[0]["loss"] - played.outcomes[A].eval_loss for played in (exact, mixed)]
    assert gains[1] != gains[0]
    assert gains[1] == pytest.approx(gains[0], rel=0.02)


@pytest.mark.slow
def test_a_stage_whose_gradients_overflow_lowers_its_scale(staged: MakeJob, monkeypatch: pytest.MonkeyPatch) -> None:
    with_an_old_stage(monkeypatch, A, B)
    monkeypatch.setattr(loss_scale, "INITIAL", 2.0**36)
    mixed = train(staged("run.steps=10"), homes(2))
    scales = [fields["scale"] for fields in events(mixed, A, "overflow")]
    assert scales == [2.0 ** (32 - 4 * k) for k in range(len(scales))] != []
    assert events(mixed, A, "overflow")[-1]["step"] < 8
    assert mixed.outcomes[A].eval_loss < mixed.reports("eval")[0]["loss"]


@pytest.mark.parametrize("held_out", [pytest.param(0.0, marks=pytest.mark.slow), 0.1], ids=["step", "evaluation"])
def test_a_stage_that_overflows_in_the_forward_pass_goes_on_in_float32(
    staged: MakeJob, monkeypatch: pytest.MonkeyPatch, held_out: float
) -> None:
    forward = modeling_llama.LlamaDecoderLayer.forward

    def overflowing(module, *arguments, **named):
        hidden = forward(module, *arguments, **named)
        large = hidden.new_full((1, 1), 1e3)
        return hidden + 0 * (large @ large)

    monkeypatch.setattr(modeling_llama.LlamaDecoderLayer, "forward", overflowing)
    with_an_old_stage(monkeypatch, A)
    mixed = train(staged(f"data.held_out={held_out}"), homes(2))
    assert notes(mixed) == [A]
    assert not events(mixed, A, "nonfinite")
    assert all(math.isfinite(fields["loss"]) for fields in mixed.reports("step") + mixed.reports("eval"))
