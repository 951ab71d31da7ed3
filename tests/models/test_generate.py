"""The evaluation mode in which a model generates."""

from __future__ import annotations

from contextlib import suppress

from torch import nn

from shoal.models.generation.generate import evaluating


def test_each_module_returns_to_its_own_mode_even_after_a_failure() -> None:
    model = nn.Sequential(nn.Dropout(), nn.BatchNorm1d(3).eval())
    with suppress(IndexError), evaluating(model):
        assert not any(module.training for module in model.modules())
        raise IndexError
    assert [module.training for module in model.modules()] == [True, True, False]
