"""Inductor's blocks pass the check on a real device, and are then used with activation checkpointing."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from shoal.core.compiling import compile_blocks
from shoal.core.graph.modules.recomputing import recomputing
from shoal.devices.gpu import autocast
from shoal.models import lean
from shoal.models.losses import next_token
from shoal.models.pretraining import lfm2

pytestmark = [pytest.mark.system, pytest.mark.gpu, pytest.mark.timeout(600)]


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_the_blocks_of_a_new_model_compile(device: str, precision: str) -> None:
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    model = lfm2(hidden_size=128, intermediate_size=352, num_hidden_layers=3, **heads).to(device).train()
    lean.apply(model, fastest=True)
    batch = (torch.randint(256, (4, 128), device=device),) * 2
    lowered = partial(autocast, torch.device(device), precision)
    notes = list[str]()
    forward_pass = partial(next_token, model, batch)
    compiled = compile_blocks(
        model.model.layers, forward_pass, lowered, backend="inductor", keeps_activations=True, note=notes.append
    )
    assert compiled is not None, notes
    with lowered(), compiled.applied(), recomputing(model):
        total, _ = forward_pass()
    total.backward()
    assert notes == []
    assert all(weight.grad.isfinite().all() for weight in model.parameters())
