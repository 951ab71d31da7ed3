"""`shoal.finetune` with objects instead of files: loaded models, reward functions and images."""

import importlib
import sys
import threading
from functools import partial
from pathlib import Path

import datasets
import peft
import pytest
import torch
import transformers
from PIL import Image

import forks
import shoal
from shoal.api import rewards, saved_models
from shoal.errors import UserError
from task_jobs import QUESTIONS, save_model, tokenizer, write_images

pytestmark = pytest.mark.system

IDS = torch.tensor([[6, 7, 20, 21, 22]])


def changed_model():
    """It differs from its files, so a run that read those would be noticed."""
    model = transformers.AutoModelForCausalLM.from_pretrained("model")
    with torch.no_grad():
        model.lm_head.weight.mul_(2)
    return model


def adapted_model(name="default"):
    config = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], init_lora_weights=False)
    return peft.get_peft_model(changed_model(), config, adapter_name=name).eval()


@pytest.mark.parametrize("make", [changed_model, adapted_model, partial(adapted_model, "other")])
def test_a_run_begins_with_the_weights_of_a_loaded_model(home, make):
    model = make()
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    settings = {"optimizer.lr": 1e-12, "run.sample": 0}
    run = shoal.finetune(model, QUESTIONS, steps=1, settings=settings, quiet=True)
    torch.testing.assert_close(run.load()(IDS).logits, model(IDS).logits)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


def test_a_copy_is_named_after_its_contents(home):
    model = adapted_model()
    path = saved_models.path_of(model, None, home)
    assert saved_models.path_of(model, None, home) == path and len([*(home / "models").iterdir()]) == 2
    assert saved_models.path_of(adapted_model(), None, home) != path


def test_models_that_would_be_copied_wrongly_are_refused(home):
    merged = adapted_model()
    merged.merge_adapter()
    injected = changed_model()
    injected.add_adapter(peft.LoraConfig(r=2, target_modules=["q_proj"]))
    resized = changed_model()
    resized.resize_token_embeddings(40, mean_resizing=False)
    unpublished = transformers.LlamaForCausalLM(transformers.LlamaConfig(**resized.config.to_diff_dict()))
    models = {"merged": merged, "PeftModel": injected, "resized": resized, "tokenizer=": unpublished}
    for word, model in (models | {"Linear": torch.nn.Linear(1, 1)}).items():
        with pytest.raises(UserError, match=word):
            saved_models.path_of(model, None, home)
    assert (Path(saved_models.path_of(unpublished, tokenizer("decoder"), home)) / "tokenizer.json").is_file()


def test_a_loaded_classifier_learns_a_dataset_of_images(home):
    save_model(home / "vit", "vit", num_hidden_layers=1)
    paths = write_images(home / "photos", 12)
    images = [Image.open(path).copy() for path in paths]
    features = datasets.Features(image=datasets.Image(), label=datasets.ClassLabel(names=["across", "upright"]))
    dataset = datasets.Dataset.from_dict({"image": images, "label": [0] * 12 + [1] * 12}, features=features)
    model = transformers.AutoModelForImageClassification.from_pretrained("vit")
    splits = dataset.train_test_split(4, seed=0)
    settings = {"optimizer.lr": 0.01}
    run = shoal.finetune(model, splits, validation=splits["test"], steps=60, settings=settings, quiet=True)
    assert run.accuracy == 1
    assert (run.answer(images[0]), run.answer(paths[-1])) == ("across", "upright")


def test_a_function_without_a_file_is_a_reward(home):
    worth = 0.25

    def constant(completions, **_):
        return [worth] * len(completions)

    settings = {"grpo.max_tokens": 3, "grpo.group": 2, "run.sample": 0}
    prompts = [{"prompt": each["question"]} for each in QUESTIONS]
    weights = {constant: 2, (lambda completions: [1.0] * len(completions)): 1}
    run = shoal.finetune("model", prompts, rewards=weights, steps=1, settings=settings)
    assert run.history[-1]["reward"] == 1.5 and "training reward 1.5" in run._repr_html_()


NAMING = """
import sys
from shoal.api.rewards import names_of
from shoal.utils.imports import resolve
from pathlib import Path

LONGEST = int(sys.argv[1])

def is_brief(completions):
    return [len(text) <= LONGEST for text in completions]

(name,) = names_of(is_brief)
print(name, resolve(name, key="", base=Path())(["abc"]))
"""


def test_a_pickled_reward_keeps_its_name_in_a_new_process_unless_it_has_changed(tmp_path):
    programs = [forks.run([sys.executable, "-c", NAMING, longest], cwd=tmp_path) for longest in "332"]
    first, again, changed = (program.stdout.split() for program in programs)
    assert first == again and first[0].endswith(":is_brief") and first[1] == "[True]"
    assert changed[0] != first[0] and changed[1] == "[False]"


@pytest.mark.quick
def test_a_reward_from_a_file_keeps_its_name_and_one_that_cannot_be_pickled_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "scores_of_a_user.py").write_text("def brief(completions): ...\n")
    brief = importlib.import_module("scores_of_a_user").brief
    assert rewards.names_of(["number", brief]) == ("number", "scores_of_a_user:brief")
    lock = threading.Lock()
    with pytest.raises(UserError, match="cannot be pickled"):
        rewards.names_of(lambda completions: lock)
