"""``shoal evaluate`` predicts what transformers does with the export, on held-out data and on other files."""

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
import transformers
from sklearn.metrics import confusion_matrix, f1_score

from chat_styles import save_tokenizer
from cli.test_chat import RUN, generated, load, succeeds
from shoal.inference.local_model import LocalModel
from shoal.runtime.loop.chat_session import Reply
from task_jobs import CASES, FILMS, QUESTIONS, Case, save_model, write_images, write_job, write_records

pytestmark = pytest.mark.system
LEARNS = {"optimizer__lr": 0.02, "run__steps": 12, "run__precision": "float32"}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def evaluated(shoal, *words):
    result = json.loads(succeeds(shoal, "evaluate", RUN, *words, "--json"))
    return result, [json.loads(line) for line in Path(result["predictions"]).read_text().splitlines()]


def train_generator(shoal, **more):
    save_model(Path("model"), "llama", num_hidden_layers=1, max_position_embeddings=80)
    write_records(Path("data.jsonl"), [{**each, "answer": "a cod"} for each in QUESTIONS])
    keys = {"model.pretrained": "model", "data.source": "records", "data.files": ["data.jsonl"], "data.sequence": 32}
    keys |= {"data.held_out": 0.34, "data.system": "swims", "batch.size": 4, "run.threads": 1}
    keys |= {key.replace("__", "."): value for key, value in (LEARNS | more).items()}
    succeeds(shoal, "simulate", write_job(Path(), keys), "--workers", 1)


def test_a_generator_is_scored_on_what_transformers_writes(shoal):
    train_generator(shoal)
    Path("data.jsonl").unlink()
    result, predictions = evaluated(shoal)
    assert (result["samples"], result["step"], len(predictions)) == (2, 12, 2)
    assert [result["scores"][model]["exact match"]["value"] for model in ("base", "trained")] == [0, 1]

    Path("splits").mkdir()
    write_records(Path("splits/train.csv"), QUESTIONS[:1])
    write_records(Path("splits/test.csv"), [{**each, "answer": f"<b> {each['answer']}"} for each in QUESTIONS])
    result, predictions = evaluated(shoal, "splits", "--max-tokens", 12)
    succeeds(shoal, "export", RUN, "--out", "out")
    words = transformers.AutoTokenizer.from_pretrained("model")
    for name, folder in (("base", "model"), ("trained", "out")):
        written = [generated(load(folder), "model", each["question"], system="swims") for each in QUESTIONS]
        texts = [words.decode([token for token in ids if token != words.eos_token_id]) for ids in written]
        assert [prediction[name] for prediction in predictions] == texts
    assert result["data"] == "test.csv" and evaluated(shoal, "splits", "--limit", 4)[0]["samples"] == 4

    printed = succeeds(shoal, "evaluate", RUN)
    assert "step 12, on 2 samples held out" in printed and "100.0% (34.2 to 100.0)" in printed
    succeeds(shoal, "report", RUN)
    page = Path(RUN, "report.html").read_text()
    assert "on 4 of 6 samples of test.csv" in page and "<td>&lt;s&gt; system swims" in page


def test_a_conversation_is_scored_on_every_answer_however_long(shoal):
    train_generator(shoal, run__steps=1)
    turns = [("user", "name a tree"), ("assistant", "Oak"), ("user", "very " * 50), ("assistant", "a cod .")]
    write_records(Path("long.jsonl"), [{"messages": [{"role": role, "content": text} for role, text in turns]}])
    first, last = evaluated(shoal, "long.jsonl", "--max-tokens", 8)[1]
    assert first["reference"] == "Oak" and first["input"].endswith("tree </s> assistant")
    assert last["reference"] == "a cod ." and last["input"].endswith("very </s> assistant")
    assert last["input"].startswith(first["input"])


@pytest.mark.parametrize("name", ["t5", "bart", "dpo"])
def test_other_generators_are_compared_with_the_right_answers(shoal, name):
    succeeds(shoal, "simulate", CASES[name].write(Path(), layers=1), "--workers", 1)
    _, predictions = evaluated(shoal, CASES[name].file, "--max-tokens", 8)
    assert [prediction["reference"] for prediction in predictions] == [each["answer"] for each in QUESTIONS]


@pytest.mark.parametrize("adapter", ["none", "lora"])
def test_a_classifier_is_scored_with_the_classes_of_training(shoal, adapter):
    job = CASES["texts"].write(
        Path(),
        layers=1,
        **LEARNS | {"optimizer__lr": 0.01, "run__steps": 20, "batch__micro": 6},
        model__adapt__name=adapter,
    )
    succeeds(shoal, "simulate", job, "--workers", 1)
    records = [{**film, "label": "fine"} for film in FILMS]
    write_records(Path("new.jsonl"), records)
    result, predictions = evaluated(shoal, "new.jsonl")
    assert result["overlap"] == 6
    succeeds(shoal, "export", RUN, "--out", "out")
    with torch.no_grad():
        wanted = [
            each["label"] for each in transformers.pipeline("text-classification", "out")([r["text"] for r in records])
        ]
    assert [prediction["trained"] for prediction in predictions] == wanted and {*wanted} == {"dull", "fine"}
    assert result["scores"]["trained"]["macro F1"]["value"] == pytest.approx(
        f1_score(["fine"] * 6, wanted, average="macro")
    )
    assert [*result["confusion"]["fine"].values()] == confusion_matrix(["fine"] * 6, wanted)[1].tolist()
    assert "class \\ predicted  dull  fine" in succeeds(shoal, "evaluate", RUN, "new.jsonl")
    write_records(Path("other.jsonl"), [{"text": "a cod", "label": "odd"}])
    refused = shoal("evaluate", RUN, "other.jsonl")
    assert refused.status == 2 and "odd" in refused.err


def test_images_are_taken_from_the_test_split(shoal):
    succeeds(shoal, "simulate", CASES["images"].write(Path(), layers=1), "--workers", 1)
    write_images(Path("new/train"), 3, seed=1)
    write_images(Path("new/test"), 1, seed=2)
    shutil.copy("images/across/1.png", "new/test/across/0.png")
    result, predictions = evaluated(shoal, "new")
    assert result["overlap"] == 1
    assert [(each["input"], each["reference"]) for each in predictions] == [
        (f"test/{label}/0.png", label) for label in ("across", "upright")
    ]


def test_what_cannot_be_scored_is_refused_in_one_line(shoal):
    def refusal(*words):
        ran = shoal("evaluate", RUN, *words)
        assert ran.status == 2 and ran.err.count("\n") == 1
        return ran.err

    train_generator(shoal, data__held_out=0, run__steps=1)
    assert "has held no data out" in refusal()
    assert "DATA: no file matches" in refusal("absent.jsonl")
    write_records(Path("texts.jsonl"), [{"text": "a cod swims"}])
    assert "bits per byte" in succeeds(shoal, "evaluate", RUN, "texts.jsonl")
    assert "only to text files" in refusal("data.jsonl", "--sequence", 8)
    write_records(Path("pictures.jsonl"), [{**QUESTIONS[0], "image": "a.png"}])
    assert re.search('record 1 has an image in "image".* add --text-only', refusal("pictures.jsonl"))
    assert len(evaluated(shoal, "pictures.jsonl", "--text-only", "--max-tokens", 1)[1]) == 1


@pytest.mark.parametrize("frozen", ["published", "int8"])
def test_the_base_of_a_continued_adapter_includes_that_adapter(shoal, frozen):
    train_generator(shoal, model__adapt__name="lora", model__adapt__frozen=frozen)
    earlier = evaluated(shoal, "--max-tokens", 4)[1]
    succeeds(shoal, "export", RUN, "--out", "first")
    shutil.rmtree("runs")
    write_records(Path("oaks.jsonl"), [{**each, "answer": "oak"} for each in QUESTIONS])
    settings = ("--set=model.adapt.initial=first", "--set=data.files=['oaks.jsonl']", "--set=run.steps=5")
    succeeds(shoal, "simulate", "job.toml", "--workers", 1, *settings)
    later = {each["input"]: each for each in evaluated(shoal, "data.jsonl", "--max-tokens", 4)[1]}
    for each in earlier:
        assert each["base"] != each["trained"] == later[each["input"]]["base"] != later[each["input"]]["trained"]
    answer = succeeds(shoal, "chat", RUN, QUESTIONS[0]["question"], "--base", "--max-tokens", 4)
    assert answer.strip() == next(iter(later.values()))["base"]


@pytest.mark.parametrize("family", ["t5", "llama"])
def test_references_are_the_records_own_text_and_overlap_is_counted(shoal, family):
    records = [{**each, "answer": f"{{a}} Pike {number}"} for number, each in enumerate(QUESTIONS)]
    job = Case(family, "", None, records).write(Path(), layers=1, data__held_out=0.34)
    succeeds(shoal, "simulate", job, "--workers", 1)
    for data, overlap in (([], 0), (["data.jsonl"], 4)):
        result, predictions = evaluated(shoal, *data, "--max-tokens", 1)
        assert result["overlap"] == overlap
        for each in predictions:
            assert each["reference"] == records[each["input"].count("very") // 2]["answer"]
    assert "the training data has the input of 4 of 6 samples" in result["notes"][0]
    Path("data.jsonl").unlink()
    assert not any("[UNK]" in each["reference"] for each in evaluated(shoal, "--max-tokens", 1)[1])


def scripted(tokenizer, *, base, trained):
    """Stands in for `LocalModel.__call__`, with one reply of each model."""

    def answer(_, prompts):
        for index, prompt in enumerate(prompts):
            tokens = tokenizer.encode((base if prompt.base else trained) + tokenizer.eos_token)[: prompt.max_tokens]
            for count, token in enumerate(tokens, 1):
                yield Reply(index=index, token=token, ending=prompt.ending(tokens[:count]))

    return answer


@pytest.mark.parametrize(
    ("style", "reply", "keys"),
    [
        ("qwen3", "<think>\n{}\n</think>\n\n[1]", {}),
        ("qwen3", "<think>\n{}\n</think>\n\n[1]", {"grpo__rewards": ["json"], "grpo__max_tokens": 16}),
        ("gpt-oss", "<|channel|>analysis<|message|>{}<|end|><|start|>assistant<|channel|>final<|message|>[1]", {}),
    ],
)
def test_answers_are_judged_without_their_reasoning_however_long(shoal, monkeypatch, style, reply, keys):
    records = [{"question": letter, "answer": "[1]"} for letter in "ab"]
    job = Case("llama", "", None, records).write(Path(), model__adapt__name="lora", data__sequence=64, **keys)
    save_model(Path("model"), "llama", num_hidden_layers=1, vocab_size=272, eos_token_id=None)
    tokenizer = save_tokenizer(Path("model"), style)
    succeeds(shoal, "simulate", job, "--workers", 1)
    long = reply.format(" ".join(map(str, range(100))))
    monkeypatch.setattr(LocalModel, "__call__", scripted(tokenizer, base=long, trained=reply.format("Hm")))
    scores = evaluated(shoal, "data.jsonl")[0]["scores"]
    for model in scores.values():
        assert model["exact match"]["value"] == model["valid JSON"]["value"] == 1
    if keys:
        assert [model["reward"]["value"] for model in scores.values()] == [0, 1]
    monkeypatch.setattr(LocalModel, "__call__", scripted(tokenizer, base="no" * 900, trained=""))
    result, predictions = evaluated(shoal, "data.jsonl")
    assert len(predictions[0]["base"]) <= 128
    assert any("repeating itself" in note for note in result["notes"])


CALL = {"role": "assistant", "tool_calls": [{"name": "f", "arguments": {"x": 1}}]}
CALL_TEXT = '<tool_call>\n{"name": "f", "arguments": {"x": 1}}\n</tool_call>'


def train_on_calls(shoal, monkeypatch, records, *, base, **keys):
    """Afterwards, the trained model always makes the call, and the base model always writes `base`."""
    job = Case("llama", "", None, records).write(Path(), model__adapt__name="lora", data__sequence=192, **keys)
    save_model(
        Path("model"), "llama", num_hidden_layers=1, vocab_size=272, eos_token_id=None, max_position_embeddings=512
    )
    tokenizer = save_tokenizer(Path("model"), "qwen3")
    succeeds(shoal, "simulate", job, "--workers", 1)
    monkeypatch.setattr(LocalModel, "__call__", scripted(tokenizer, base=base, trained=CALL_TEXT))


def test_a_call_before_the_last_answer_is_scored(shoal, monkeypatch):
    later = [CALL, {"role": "tool", "content": "9"}, {"role": "assistant", "content": "Yes"}]
    records = [{"messages": [{"role": "user", "content": letter}, *later]} for letter in "ab"]
    train_on_calls(shoal, monkeypatch, records, base="Yes", data__held_out=0.5)
    result, predictions = evaluated(shoal, "data.jsonl")
    assert [each["reference"] for each in predictions] == ['f({"x": 1})', "Yes"] * 2
    assert all(each["input"].endswith("</think>\n\n") for each in predictions)
    assert [model["tool calls"]["value"] for model in result["scores"].values()] == [0, 1]
    assert (result["samples"], result["overlap"]) == (4, 2)


def test_rewards_see_the_calls_of_an_answer_and_of_its_reference(shoal, monkeypatch):
    called = "c[0].get('tool_calls') == [{'type': 'function', 'function': {'name': 'f', 'arguments': {'x': 1}}}]"
    Path("own.py").write_text(f"def calls(completions):\n    return [float({called}) for c in completions]\n")
    records = [{"prompt": [{"role": "user", "content": letter}, CALL]} for letter in "ab"]
    train_on_calls(shoal, monkeypatch, records, base="{}", grpo__rewards=["json", "own:calls"], grpo__max_tokens=40)
    scores = evaluated(shoal, "data.jsonl", "--max-tokens", 64)[0]["scores"]
    for name in ("reward json", "reward own:calls", "tool calls"):
        assert [model[name]["value"] for model in scores.values()] == [0, 1]
