"""A member whose GPU has no bfloat16 computes in float16, and the others notice nothing of its overflows."""

from __future__ import annotations

import pytest
import torch
from transformers.models.llama import modeling_llama

from runtime.worker.test_adaptive import Played
from runtime.worker.test_unequal_records import ADAPTIVE, A, B, MakeJob, homes, records, train
from shoal.core.state import loss_scale
from shoal.runtime.hooks import own_float16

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
