"""`shoal.finetune` with objects instead of files: loaded models, reward functions and images."""

import importlib
import shutil
import sys
import threading
from functools import partial
from pathlib import Path

import datasets
import peft
import pytest
import torch
import transformers
from huggingface_hub import constants
from PIL import Image

import forks
import shoal
from shoal import job as jobs
from shoal.api import rewards
from shoal.api.saved_models import saved_model
from shoal.core import loading
from shoal.errors import Notice, UserError
from shoal.job import published
from shoal.utils import toml
from shoal.utils.imports import resolve
from task_jobs import FILMS, QUESTIONS, TEMPLATE, save_model, tokenizer, write_images

pytestmark = pytest.mark.system

IDS = torch.tensor([[6, 7, 20, 21, 22]])


def path_of(model, tokenizer, runs):
    return saved_model(model, tokenizer, runs).path


def job_of(saved, **model):
    """A job on the model that `saved_model` has returned."""
    data = {"source": "records", "files": ["fish.jsonl"], "sequence": 32, "held_out": 0}
    Path("job.toml").write_text(toml.dumps({"model": {"pretrained": saved.path, **model}, "data": data}))
    values = {key: str(value) if isinstance(value, Path) else value for key, value in saved.settings.items()}
    return jobs.load("job.toml", [f"{key}={toml.inline(value)}" for key, value in values.items()])


def trainable(model):
    return {name.replace(".other.", ".default.") for name, each in model.named_parameters() if each.requires_grad}


def stop_at_a_step(run, report):
    if report["kind"] == "step":
        run.stop()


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
    path = path_of(model, None, home)
    assert path_of(model, None, home) == path and len([*(home / "models").glob("*/")]) == 2
    assert path_of(adapted_model(), None, home) != path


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
            path_of(model, None, home)
    assert (Path(path_of(unpublished, tokenizer("decoder"), home)) / "tokenizer.json").is_file()


def test_tokens_that_were_added_to_a_loaded_model_are_learned(home):
    model = changed_model()
    words = tokenizer("decoder")
    words.add_tokens(["<good>", "<bad>"])
    model.resize_token_embeddings(len(words), mean_resizing=False)
    records = [each | {"answer": "<bad>"} for each in QUESTIONS]
    settings = {"optimizer.lr": 0.03, "run.sample": 0, "batch.size": 1}
    run = shoal.finetune(model, records, tokenizer=words, steps=12, settings=settings, quiet=True)
    assert run.answer("name a fish", max_tokens=1).strip() == "<bad>"
    with pytest.warns(Notice, match="the adapter needs .*merge=True"):
        run.export()
    saved = saved_model(model, words, home)
    assert saved.with_settings({"model.add_tokens": ["<bad>", "<ok>"]}) == {
        "model.add_tokens": ["<good>", "<bad>", "<ok>"]
    }
    model.get_input_embeddings().requires_grad_(False)
    with pytest.warns(Notice, match="embedding is frozen"):
        assert saved_model(model, words, home).settings == {"model.freeze": ["model.embed_tokens.*"]}
    with pytest.warns(Notice, match="trainable_token_indices"):
        saved_model(peft.get_peft_model(model, peft.LoraConfig()), words, home)


def test_a_classifier_keeps_its_frozen_encoder_and_resumes_with_a_new_head(home):
    save_model(home / "bert", "bert", num_hidden_layers=1)

    def classifier():
        model = transformers.AutoModelForSequenceClassification.from_pretrained("bert")
        model.bert.requires_grad_(False)
        return model

    model = classifier()
    options = {"validation": FILMS[:5], "settings": {"optimizer.lr": 0.01, "run.eval_every": 10**5}, "quiet": True}
    run = shoal.finetune(model, FILMS, steps=10**6, callback=stop_at_a_step, **options)
    after = run.load().state_dict()
    assert {name for name, each in model.state_dict().items() if not torch.equal(each, after[name])} == trainable(model)
    assert run.accuracy == sum(run.answer(film["text"]) == film["label"] for film in FILMS[:5]) / 5
    data = jobs.load(run.job).data.files
    copy = saved_model(classifier(), None, Path("runs"), resumed_on=data).path
    assert copy == path_of(model, None, Path("runs")) != path_of(classifier(), None, Path("runs"))
    other = classifier()
    other.bert.embeddings.LayerNorm.bias.add_(1)
    assert saved_model(other, None, Path("runs"), resumed_on=data).path != copy


def test_a_job_trains_the_tensors_that_the_loaded_model_would(home):
    one_layer = changed_model().requires_grad_(False)
    one_layer.model.layers[1].requires_grad_(True)
    one_layer.model.layers[1].mlp.up_proj.requires_grad_(False)
    adapted = adapted_model("other")
    adapted.get_base_model().model.layers[0].self_attn.q_proj.lora_A.requires_grad_(False)
    for model in (one_layer, adapted):
        assert trainable(loading.skeleton(job_of(saved_model(model, None, home))).model) == trainable(model)
    job = job_of(saved_model(one_layer, None, home), adapt={"name": "lora"})
    names = trainable(loading.skeleton(job).model)
    assert len(names) == 12 and all(".layers.1." in name and "up_proj" not in name for name in names)
    assert not saved_model(adapted_model().merge_and_unload(), None, home).settings
    adapted.get_base_model().model.norm.requires_grad_(True)
    with pytest.raises(UserError, match=r"model\.norm\.weight has requires_grad"):
        saved_model(adapted, None, home)


def test_an_unchanged_model_of_the_hub_keeps_its_name(home, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    commit = "c" * 40
    shutil.copytree("model", home / "hub/models--owner--small/snapshots" / commit)

    def published_model(**changes):
        model = transformers.AutoModelForCausalLM.from_pretrained("model", **changes)
        model.name_or_path = "owner/small"
        return model

    words = tokenizer("decoder")
    words.chat_template = f"the {TEMPLATE}"
    for model in (published_model(dtype=torch.bfloat16), peft.get_peft_model(published_model(), peft.LoraConfig())):
        job = job_of(saved_model(model, words, home))
        assert published.origin(job) == ("owner/small", commit)
        assert transformers.AutoTokenizer.from_pretrained(job.data.tokenizer).chat_template == words.chat_template
    assert not [*home.glob("models/*/model.safetensors")]
    changed = changed_model()
    changed.name_or_path = "owner/small"
    for model in (changed, published_model(rms_norm_eps=0.5)):
        assert published.origin(job_of(saved_model(model, words, home))) is None


def test_a_stopped_run_has_a_loss_resumes_with_a_new_adapter_and_passes_its_template_on(home):
    def new_adapter():
        return peft.get_peft_model(changed_model(), peft.LoraConfig(r=2))

    (home / "own.jinja").write_text(f"oak {TEMPLATE}")
    settings = {"data.template": "own.jinja", "run.eval_every": 10**5, "run.sample": 0, "schedule.warmup": 0}
    options = {"validation": QUESTIONS[:3], "system": "a tree", "quiet": True}
    run = shoal.finetune(new_adapter(), QUESTIONS, steps=10**6, settings=settings, callback=stop_at_a_step, **options)
    assert run.status == "stopped" and run.loss < run.loss_before
    second = shoal.finetune(run.load(), QUESTIONS, validation=QUESTIONS[:3], steps=1, runs="others", quiet=True)
    assert second.loss_before == pytest.approx(run.loss, abs=1e-5)
    words = transformers.AutoTokenizer.from_pretrained(second.export(merge=True))
    text = words.apply_chat_template([{"role": "user", "content": "cod"}], tokenize=False)
    assert text.split() == ["oak", "<s>", "system", "a", "tree", "</s>", "user", "cod", "</s>"]
    resumed = shoal.finetune(new_adapter(), QUESTIONS, steps=run.steps + 1, settings=settings, resume=True, **options)
    assert (resumed.folder, resumed.status, resumed.steps) == (run.folder, "done", run.steps + 1)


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
import shutil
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
def test_a_later_reward_never_replaces_the_file_of_an_earlier_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def accepting(answers):
        return lambda completions: [text in answers for text in completions]

    names = [rewards.names_of(accepting([answer]))[0] for answer in ("Yes", "No")]
    again = accepting(["Yes"])
    again.__code__ = again.__code__.replace(co_filename="the cell of another kernel")
    assert rewards.names_of(again) == (names[0],)
    assert [resolve(name, key="", base=tmp_path)(["Yes"]) for name in names] == [[True], [False]]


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
