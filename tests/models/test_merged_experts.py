"""Adapters of stacked experts are merged one stack at a time."""

import pytest
import torch

from miniatures import adapted
from shoal.models import saving
from shoal.tensors import placeholders


@pytest.mark.parametrize("family", ["qwen3_moe", "mixtral"])
def test_merging_loads_no_weight_and_equals_peft(family):
    def unloaded(weight):
        return weight if weight.requires_grad else placeholders.placeholder(weight.shape, weight.dtype, weight.detach)

    model = adapted(family)
    assert any(type(module).__name__ == "ParamWrapper" for module in model.modules())
    placeholders.replace(model, unloaded)
    merged = saving.merged(model)
    assert all(map(placeholders.is_placeholder, merged.parameters()))
    placeholders.materialize(merged)
    torch.testing.assert_close(merged.state_dict(), adapted(family).merge_and_unload().state_dict())
