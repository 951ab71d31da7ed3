"""The model of `shoal pretrain`, against the LFM2 of transformers."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import transformers

from miniatures import BATCH, VOCAB, loss_and_gradients, miniature
from shoal.core.state.matrices import divide
from shoal.models import lean
from shoal.models.generation.decoding import Decoder, Prompt, batches
from shoal.models.pretraining import lfm2

SIZES = {"hidden_size": 32, "intermediate_size": 96, "num_attention_heads": 1, "num_key_value_heads": 1}


def stock(model: Any) -> Any:
    """A copy that runs only the code of transformers."""
    copy = transformers.Lfm2ForCausalLM(model.config).to(model.dtype)
    copy.load_state_dict(model.state_dict())
    return copy


@pytest.mark.parametrize("settings", [{}, {"conv_bias": True, "conv_L_cache": 4}], ids=["usual", "longer, with a bias"])
def test_losses_and_gradients_are_those_of_transformers(settings: dict[str, Any]) -> None:
    model = miniature("lfm2", **settings)
    torch.testing.assert_close(loss_and_gradients(model), loss_and_gradients(stock(model)), rtol=1e-4, atol=1e-5)


@torch.no_grad()
def test_packed_records_have_the_logits_that_they_have_alone() -> None:
    model = miniature("lfm2")
    lengths = (5, 1, 2, 4)
    ids = BATCH[0][:1]
    positions = torch.cat([torch.arange(length) for length in lengths])[None]
    theirs = stock(model)
    alone = torch.cat([theirs(record).logits for record in ids.split(lengths, 1)], 1)
    torch.testing.assert_close(model(ids, position_ids=positions).logits, alone)
    assert not torch.allclose(theirs(ids, position_ids=positions).logits, alone, atol=1e-3)


@pytest.mark.parametrize("pass_tokens", [None, 3], ids=["at once", "token by token"])
@torch.no_grad()
def test_prompts_of_unequal_lengths_share_a_batch_and_a_cache(pass_tokens: int | None) -> None:
    theirs = stock(miniature("lfm2", initializer_range=0.5).double()).eval()
    prompts = [Prompt(ids=tuple(range(20, 20 + length)), max_tokens=4, context=32) for length in (1, 2, 7)]
    expected = [theirs.generate(torch.tensor([each.ids]), max_new_tokens=4)[0, -4:].tolist() for each in prompts]
    assert batches(theirs, prompts, 1000) == [[0, 1, 2]]
    shapes = []
    theirs.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    decoder = Decoder(theirs, dict(enumerate(prompts)), torch.device("cpu"), pass_tokens=pass_tokens)
    answers: list[list[int]] = [[], [], []]
    for _ in range(4):
        for index, token in decoder.next_tokens(dict(enumerate(answers))).items():
            answers[index].append(token)
    assert answers == expected
    assert shapes[-3:] == [(3, 1)] * 3


def test_a_new_model_takes_turns_and_has_the_lean_mlp() -> None:
    model: Any = lfm2(VOCAB, 16, num_hidden_layers=3, **SIZES)
    assert model.config.layer_types == ["conv", "full_attention", "conv"]
    lean.apply(model, fastest=True)
    for layer in model.model.layers:
        assert layer.feed_forward.w1.out_features == SIZES["intermediate_size"]
        assert layer.feed_forward.shoal_activation == "silu"


def test_muon_trains_the_projections_but_not_the_taps() -> None:
    model = lfm2(VOCAB, 16, **SIZES)
    hidden = divide(model).hidden
    assert hidden == {name for name, weight in model.named_parameters() if weight.ndim == 2 and ".layers." in name}
    assert "model.layers.0.conv.in_proj.weight" in hidden
