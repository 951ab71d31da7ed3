"""A block moves its parameters: who shares their memory is named, and who only lies beside them is left in peace."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from core.state.building import blocks_of
from shoal.core.state.sharing import refuse_shared
from shoal.errors import UserError


def two(one: torch.Tensor, other: torch.Tensor) -> nn.Module:
    model = nn.Module()
    model.one, model.other = nn.Parameter(one), nn.Parameter(other)
    return model


def test_parameters_tied_by_memory_are_named() -> None:
    model = nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 6, bias=False))
    model[1].weight.data = model[0].weight.data
    with pytest.raises(UserError, match=r"'1\.weight' shares memory with parameter '0\.weight'.*head\.weight = "):
        blocks_of(model)
    model[1].weight = model[0].weight
    assert len(blocks_of(model)) == 1


def test_a_buffer_that_looks_into_a_parameter_is_named_if_that_is_trained() -> None:
    model = nn.Linear(4, 4)
    model.register_buffer("rows", model.weight.data[1:3])
    with pytest.raises(UserError, match=r"buffer 'rows' shares memory with parameter 'weight'.*\.clone\(\)"):
        blocks_of(model)
    refuse_shared(model, ["bias"])


def test_only_common_elements_count() -> None:
    """Columns of one matrix by turns, parts of one vector, a parameter that is a buffer too, and no elements."""
    whole = torch.zeros(4, 6)
    refuse_shared(two(whole[:, ::2], whole[:, 1::2]), ["one", "other"])
    refuse_shared(two(whole[0], whole[1]), ["one", "other"])
    refuse_shared(two(whole[:0], whole), ["one", "other"])
    model = two(whole[0], whole[1])
    model.register_buffer("again", model.one)
    refuse_shared(model, ["one", "other"])
    with pytest.raises(UserError):
        refuse_shared(two(whole[:, ::2], whole[:, ::3]), ["other"])
