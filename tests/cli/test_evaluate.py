"""``shoal evaluate`` predicts what transformers does with the export, on held-out data and on other files."""

import json
from pathlib import Path

import pytest
import torch
import transformers
from sklearn.metrics import confusion_matrix, f1_score

from cli.test_chat import RUN, generated, load, succeeds
from task_jobs import CASES, FILMS, QUESTIONS, save_model, write_images, write_job, write_records

pytestmark = pytest.mark.system
LEARNS = {"optimizer__lr": 0.02, "run__steps": 12, "run__precision": "float32"}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def evaluated(shoal, *words):
    result = json.loads(succeeds(shoal, "evaluate", RUN, *words, "--json"))
    return result, [json.loads(line) for line in Path(result["predictions"]).read_text().splitlines()]


def train_generator(shoal, **more):
    save_model(Path("model"), "llama", num_hidden_layers=1)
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


def test_a_conversation_is_scored_on_its_last_answer_however_long(shoal):
    train_generator(shoal, run__steps=1)
    turns = [("user", "name a tree"), ("assistant", "oak"), ("user", "very " * 50), ("assistant", "a cod .")]
    write_records(Path("long.jsonl"), [{"messages": [{"role": role, "content": text} for role, text in turns]}])
    (prediction,) = evaluated(shoal, "long.jsonl")[1]
    assert prediction["reference"] == "a cod ." and prediction["input"].endswith("very </s> assistant")
    assert "assistant oak" in prediction["input"]


@pytest.mark.parametrize("name", ["t5", "bart", "dpo"])
def test_other_generators_are_compared_with_the_right_answers(shoal, name):
    succeeds(shoal, "simulate", CASES[name].write(Path(), layers=1), "--workers", 1)
    _, predictions = evaluated(shoal, CASES[name].file)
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
    _, predictions = evaluated(shoal, "new")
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
    assert "has no prompts with answers" in refusal("texts.jsonl")
