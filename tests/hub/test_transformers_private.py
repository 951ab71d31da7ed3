"""Each private name of transformers and peft does what Shoal expects."""

import inspect
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import transformers

from miniatures import BATCH, adapted, miniature
from shoal.hub import transformers_private as private
from shoal.models.swapping import swap

pytestmark = pytest.mark.smoke


def test_implementations_are_read_set_and_reset():
    model = miniature("mixtral")
    config = model.config
    model.set_attn_implementation("eager")
    model.set_experts_implementation("batched_mm")
    assert private.attention_implementation(config) == "eager"
    assert private.experts_implementation(config) == "batched_mm"
    private.set_experts_implementation(config, "eager")
    assert private.experts_implementation(config) == "eager"
    private.reset_implementations(config)
    assert private.experts_implementation(config) is None
    assert private.attention_implementation(type(model)(config).config) == "sdpa"


def test_a_model_is_built_from_its_configuration_in_float32():
    config = miniature("llama").config
    config.dtype = torch.bfloat16
    model = private.model_from_config(private.model_classes(transformers.AutoModelForCausalLM)[type(config)], config)
    assert type(model) is transformers.LlamaForCausalLM
    assert model.dtype == torch.float32


def test_unsaved_keys():
    assert private.unsaved_keys(miniature("llama")) == []
    assert "model.encoder.embed_positions.weight" in private.unsaved_keys(transformers.MarianMTModel)


def test_skipped_keys():
    assert private.skipped_keys(miniature("llama")) == []
    assert "^mtp.*" in private.skipped_keys(transformers.Qwen3_5ForCausalLM)


def test_derived_generation_settings_are_marked():
    assert miniature("llama").generation_config.to_dict()[private.FROM_MODEL_CONFIG] is True


@pytest.mark.system
def test_the_trainer():
    assert private.INTERNAL_CALL in inspect.signature(transformers.Trainer.save_model).parameters
    trainer = object.__new__(transformers.Trainer)
    vars(trainer).update(hp_search_backend=None, args=SimpleNamespace(output_dir="out"))
    assert private.output_folder(trainer) == "out"


@pytest.mark.system
def test_the_trainers_losses_are_corrected(tmp_path):
    class Correction(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **parts):
            if state.global_step == 1:
                private.leave_out_of_logged_loss(trainer)
                private.add_to_total_loss(trainer, 10.0)

    arguments = transformers.TrainingArguments(tmp_path, max_steps=2, logging_steps=2, use_cpu=True, save_strategy="no")
    rows = [{"input": torch.ones(1)}]
    trainer = transformers.Trainer(torch.nn.Linear(1, 1), arguments, train_dataset=rows, callbacks=[Correction()])
    trainer.training_step = lambda *_: torch.tensor(1.0)
    assert trainer.train().training_loss == 6.0
    assert trainer.state.log_history[0]["loss"] == 2.0

    prepared = type(trainer.optimizer)(torch.optim.SGD(trainer.model.parameters()), scaler=torch.amp.GradScaler("cpu"))
    prepared.scaler.scale(trainer.model(torch.tensor([torch.inf]))).backward()
    prepared.step()
    assert prepared.step_was_skipped
    private.forget_overflow(prepared)
    assert not prepared.step_was_skipped


def test_an_adapter_is_switched_off_and_on():
    model = adapted("llama")
    base = miniature("llama")(BATCH[0]).logits
    with private.adapter_off(model):
        assert torch.equal(model(BATCH[0]).logits, base)
    assert not torch.equal(model(BATCH[0]).logits, base)


def test_a_mixin_decides_how_a_parameter_is_adapted(monkeypatch):
    model = adapted("mixtral")
    expected = model(BATCH[0]).logits
    for module in model.modules():
        if type(module).__name__ == "ParamWrapper":
            swap(module, private.ParameterAdapter)
    assert torch.equal(model(BATCH[0]).logits, expected)
    monkeypatch.setattr(private.ParameterAdapter, "adapting", lambda *_: nullcontext())
    assert not torch.equal(model(BATCH[0]).logits, expected)
