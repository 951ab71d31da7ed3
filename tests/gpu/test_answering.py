"""How a GPU without bfloat16 answers, tried on the CPU."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from miniatures import adapted
from shoal.errors import Notice
from shoal.job import Job
from shoal.models.compact import compact, half_matrices
from shoal.models.decoding import Prompt
from shoal.runtime.launch import answer_weights, local_model
from shoal.utils import devices


@pytest.fixture
def load(monkeypatch):
    def loaded(*, float16, gain=1.0):
        model = adapted("llama", torch.bfloat16)
        model.get_parameter("base_model.model.model.layers.0.post_attention_layernorm.weight").data.mul_(gain)
        trained = SimpleNamespace(model=compact(model, "published"))
        export = SimpleNamespace(trained=lambda *_: trained, peers_of=lambda *_: (), download=lambda *_: None)
        monkeypatch.setattr(local_model, "export", export)
        choose = answer_weights.choose_placement

        def placement(*arguments):
            chosen, model = choose(*arguments)
            return replace(chosen, in_float16=float16), model

        monkeypatch.setattr(local_model, "choose_placement", placement)
        return local_model.LocalModel(Job.model_validate({"run": {"precision": "auto"}}), SimpleNamespace(step=1))

    return loaded


def answer(model):
    return [reply.token for reply in model([Prompt(ids=(5, 6, 7), max_tokens=4, context=32)])]


def test_weights_are_converted_to_float16_once(load):
    model = load(float16=True)
    assert {weight.dtype for weight in half_matrices([model.model])} == {torch.float16}
    assert answer(model) == answer(load(float16=False))
    with model.computing():
        assert torch.get_autocast_dtype("cpu") == torch.float16


def test_a_model_that_overflows_answers_in_float32(load):
    with pytest.warns(Notice, match="overflows in float16"):
        assert answer(load(float16=True, gain=1e4)) == answer(load(float16=False, gain=1e4))


def test_a_full_gpu_is_reported(load, monkeypatch):
    monkeypatch.setattr(devices, "gpus", lambda: [devices.GpuInfo("full", 1000.0)])
    with pytest.warns(Notice, match="answering on the CPU: no GPU has room.*close other programs"):
        load(float16=False)
