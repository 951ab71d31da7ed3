"""Operators on fake tensors return from memory what torch would compute."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from miniatures import BATCH, adapted
from shoal.core import costs
from shoal.core.graph import fake_results, fake_tensors
from shoal.core.graph.counting import FlopCount
from shoal.devices.torch_private import storage_id
from shoal.models import lean
from shoal.models.frozen.compact import compact
from shoal.models.losses import next_token


def test_repeated_calls_keep_their_dtypes_layouts_and_aliases() -> None:
    def results(x: torch.Tensor, counts: torch.Tensor) -> list[Any]:
        other = torch.empty(4, 4)
        values = [counts + 1, counts + 1.0, x.t(), x[1:], x.t() * 2, x.view(torch.int16), x.add_(x), x.add_(other)]
        values += [torch.addmm(x, other, other, out=x), torch.addmm(x, other, other, out=torch.empty(4, 4))]
        own = storage_id(x.untyped_storage())
        return [
            (t.dtype, t.shape, t.stride(), t.storage_offset(), storage_id(t.untyped_storage()) == own) for t in values
        ]

    expected = results(torch.ones(4, 4), torch.ones(3, dtype=torch.int64))
    with fake_tensors.mode(), FlopCount():
        for _ in range(2):
            assert results(torch.ones(4, 4), torch.ones(3, dtype=torch.int64)) == expected


@pytest.mark.system
def test_a_trial_pass_is_as_without_them(monkeypatch: pytest.MonkeyPatch) -> None:
    model = compact(adapted("qwen3", torch.bfloat16, num_hidden_layers=1), "nf4")
    lean.apply(model)
    fake_tensors.strip(model)
    costs.profile(model, next_token, BATCH)
    remembered = costs.profile(model, next_token, BATCH)
    monkeypatch.setattr(fake_results, "call", lambda operator, args, kwargs: operator(*args, **kwargs))
    assert costs.profile(model, next_token, BATCH) == remembered
