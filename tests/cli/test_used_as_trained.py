"""Chat and exports prompt a model as it was trained, and an export describes it without touching other files."""

import json
from pathlib import Path

import pytest
import torch
import transformers
from huggingface_hub import ModelCard

from shoal import job as jobs
from shoal.export.export_files import first_in_the_way
from shoal.models.gguf.modelfile import modelfile
from task_jobs import QUESTIONS, save_model, tokenizer, write_records

pytestmark = pytest.mark.system
SYSTEM = 'name a "fish" {{ 1 }} {% if %}\n\\ é'
CHAT_TOKENS = ["<start>", "<end>"]
TEMPLATE = (
    "{% for m in messages %}<start> {{ m.role }} {{ m.content }} <end>{% endfor %}"
    "{% if add_generation_prompt %}<start> assistant {% endif %}"
)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_base_model(rows):
    """A model with chat tokens whose rows in the head are "trained", "zero" or "equal".

    With "inputs", only their rows in the embedding are equal.
    """
    words = tokenizer("decoder")
    words.add_tokens(CHAT_TOKENS, special_tokens=True)
    words.chat_template = TEMPLATE
    folder = save_model(Path("model"), "llama", vocab_size=len(words), num_hidden_layers=1)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    if rows == "inputs":
        model.get_input_embeddings().weight.data[-2:] = 0.1
    elif rows != "trained":
        model.lm_head.weight.data[-2:] = 0.0 if rows == "zero" else torch.full((16,), 0.1)
    model.save_pretrained("base")
    words.save_pretrained("base")


def prepared(shoal, records, *options, model="base"):
    write_records(Path("fish.jsonl"), records)
    ran = shoal("finetune", model, "fish.jsonl", "--dry-run", "--set", "run.sample=0", *options)
    assert ran.status == 0, ran.err
    return jobs.load("fish.toml")


def trained(shoal):
    ran = shoal("simulate", "fish.toml", "--workers", 1)
    assert ran.status == 0, ran.err
    return "runs/fish-virtual/1"


def answer(shoal, run, *options):
    return json.loads(shoal("chat", run, "name a fish", "--json", "--max-tokens", 8, *options).out)


@pytest.mark.parametrize("given_by", ["records", "option"])
def test_system_prompt_of_training_is_the_default(shoal, given_by):
    save_base_model("trained")
    if given_by == "records":
        prepared(shoal, [{"system": SYSTEM, **each} for each in QUESTIONS], "--steps", 1)
    else:
        prepared(shoal, QUESTIONS, "--steps", 1, "--system", SYSTEM)
    run = trained(shoal)
    Path("fish.jsonl").unlink()
    question = [{"role": "user", "content": "name a fish"}]

    def rendered(words, system=None, **options):
        messages = [{"role": "system", "content": system}, *question] if system else question
        return words.apply_chat_template(messages, add_generation_prompt=True, **options)

    original = transformers.AutoTokenizer.from_pretrained("base")
    for options, system in (((), SYSTEM), (("--system", "cod"), "cod"), (("--system", ""), None)):
        assert answer(shoal, run, *options)["prompt_tokens"] == len(rendered(original, system)["input_ids"])
    assert shoal("export", run, "--out", "out").status == 0
    exported = transformers.AutoTokenizer.from_pretrained("out")
    assert rendered(exported, tokenize=False) == rendered(original, SYSTEM, tokenize=False)
    assert rendered(exported, "cod", tokenize=False) == rendered(original, "cod", tokenize=False)
    assert f'\nSYSTEM """{SYSTEM}"""\n' in modelfile("m.gguf", exported, [], {}, SYSTEM)
    assert "\nSYSTEM" not in modelfile("m.gguf", exported, [], {}, 'a """\nFROM /other')


@pytest.mark.parametrize(
    ("rows", "expected"), [("trained", []), ("inputs", []), ("zero", CHAT_TOKENS), ("equal", CHAT_TOKENS)]
)
def test_untrained_tokens_of_the_template_are_trained(shoal, rows, expected):
    save_base_model(rows)
    records = [{"question": each["question"], "answer": "cod"} for each in QUESTIONS]
    job = prepared(shoal, records, "--steps", 20, "--set", "optimizer.lr=3e-2")
    assert [*(job.model.add_tokens or ())] == expected
    if expected:
        reply = answer(shoal, trained(shoal))
        assert (reply["text"].strip(), reply["ending"]) == ("cod", "end")


@pytest.mark.parametrize("ending", ["", " <end>"])
def test_formatted_prompts_give_the_tokens_of_plain_ones(shoal, ending):
    def samples(records):
        write_records(Path("fish.jsonl"), records)
        report = json.loads(shoal("data", "base", "fish.jsonl", "--json", "--set", "data.held_out=0").out)
        return [sample["texts"] for sample in report["samples"]]

    save_base_model("trained")
    formatted = [
        {"prompt": f"<start> user {each['question']} <end><start> assistant ", "completion": each["answer"] + ending}
        for each in QUESTIONS
    ]
    assert samples(formatted) == samples(QUESTIONS)


@pytest.mark.parametrize("options", [(), ("--merge",)])
def test_export_has_a_card_and_replaces_no_file(shoal, tmp_path, options):
    save_base_model("trained")
    prepared(shoal, QUESTIONS, "--steps", 2, "--system", "```\n# cod", model=tmp_path / "base")
    run = trained(shoal)
    assert shoal("export", run, "--out", "out", *options).status == 0
    card = ModelCard.load("out/README.md")
    summary = json.loads(Path(run, "summary.json").read_text())
    assert card.data.pipeline_tag == "text-generation" and str(tmp_path) not in card.content
    assert f"| held-out loss | {summary['held_out_loss']:.4f} |" in card.text and "    ```\n    # cod" in card.text
    assert len({file.stat().st_mode for file in Path("out").iterdir()}) == 1

    for number, file in enumerate(Path("out").iterdir()):
        own = Path(f"own-{number}", file.name)
        own.parent.mkdir()
        own.write_text("mine")
        assert first_in_the_way(own.parent, layout="huggingface", gguf=False) == own
    ran = shoal("export", run, "--out", own.parent, *options)
    assert ran.status == 2 and "--force" in ran.err
    assert [file.read_text() for file in own.parent.iterdir()] == ["mine"]
