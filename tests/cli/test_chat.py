"""``shoal chat`` answers as `transformers` does with the export, which holds what training used."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers

import forks
from shoal.data.detokenizer import Detokenizer
from shoal.data.tokenizer import Bytes
from shoal.inference import answer_weights, answering
from task_jobs import CASES, QUESTIONS, save_model, write_job, write_records

Shoal = Callable[..., Any]
RUN = "runs/job-virtual/1"
QUESTION = QUESTIONS[4]["question"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} , {{ m.content }} <stop> {% endfor %}"
    "{% if add_generation_prompt %}assistant ,{% endif %}"
)
LEARNS = {"optimizer.lr": 0.02, "run.steps": 30, "schedule.name": "constant", "run.threads": 1, "batch.size": 2}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def succeeds(shoal: Shoal, *words: object) -> str:
    ran = shoal(*words)
    assert ran.status == 0, ran.err
    return ran.out


def answers(shoal: Shoal, *words: object) -> list[dict[str, Any]]:
    return [json.loads(line) for line in succeeds(shoal, "chat", *words, "--json").splitlines()]


def trained(shoal: Shoal, keys: dict[str, Any], *, dtype: torch.dtype = torch.float32, workers: int = 1) -> None:
    """A miniature Llama that learns one answer."""
    folder = save_model(Path("model"), "llama", tie_word_embeddings=True, num_hidden_layers=2)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
    model.generation_config.update(repetition_penalty=1.1, do_sample=True, top_k=5)
    model.save_pretrained(folder)
    write_records(Path("data.jsonl"), QUESTIONS[4:5])
    data = {"data.source": "records", "data.files": ["data.jsonl"], "data.held_out": 0, "data.sequence": 32}
    job = write_job(Path(), {"model.pretrained": "model", **data, **LEARNS, "run.precision": "float32", **keys})
    succeeds(shoal, "simulate", job, "--workers", workers)


def generated(model: Any, folder: str, *texts: str, system: str = "", **settings: Any) -> list[int]:
    turns = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]
    turns = [{"role": "system", "content": system}] * bool(system) + turns
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    inputs = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_tensors="pt")
    ids = model.generate(**inputs, **{"max_new_tokens": 12, "do_sample": False, **settings})
    return ids[0, inputs["input_ids"].shape[1] :].tolist()


def load(folder: str) -> Any:
    return transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


@pytest.mark.system
def test_an_adapter_with_a_template_file_and_a_new_end_token(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("chat.jinja").write_text(TEMPLATE)
    keys = {"model.adapt.name": "lora", "model.add_tokens": ["<stop>"], "data.template": "chat.jinja"}
    trained(shoal, keys, dtype=torch.bfloat16)
    succeeds(shoal, "export", RUN, "--out", "adapter")
    succeeds(shoal, "export", RUN, "--merge", "--dtype", "float32", "--out", "exact")
    succeeds(shoal, "export", RUN, "--out", "merged")
    succeeds(shoal, "export", RUN, "--merge", "--out", "merged", "--force")

    base, merged = (json.loads(Path(name, "config.json").read_text()) for name in ("model", "merged"))
    stop = base["vocab_size"]
    assert merged == base | {"vocab_size": stop + 1} and merged["use_cache"] and merged["dtype"] == "bfloat16"
    assert Path("merged/model.safetensors").stat().st_size < 1.1 * Path("model/model.safetensors").stat().st_size
    assert not list(Path("merged").glob("adapter*"))
    settings = transformers.GenerationConfig.from_pretrained("merged")
    assert (settings.eos_token_id, settings.repetition_penalty, settings.top_k) == ([stop, 5], 1.1, 5)
    assert all(
        transformers.AutoTokenizer.from_pretrained(name).chat_template == TEMPLATE for name in ("adapter", "merged")
    )

    before, after = answers(shoal, RUN, QUESTION, "--compare", "--max-tokens", 12)
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained("adapter", dtype=torch.float32)
    assert after["tokens"] == generated(load("exact"), "exact", QUESTION) != before["tokens"]
    assert after["tokens"] == generated(adapted, "adapter", QUESTION, eos_token_id=stop)
    assert (after["ending"], after["tokens"][-1], after["step"]) == ("end", stop, 30) and "<stop>" not in after["text"]
    assert succeeds(shoal, "chat", RUN, QUESTION) == after["text"] + "\n"

    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{QUESTION}\r\n".encode("utf-16"))))
    assert answers(shoal, RUN)[0]["tokens"] == after["tokens"]
    drawn = [
        answers(shoal, RUN, "oak", "--base", "--temperature", 2, "--seed", n, "--max-tokens", 9) for n in (1, 1, 2)
    ]
    assert drawn[0][0]["tokens"] == drawn[1][0]["tokens"] != drawn[2][0]["tokens"]
    ran = shoal("chat", RUN, "oak " * 2048)
    assert ran.status == 2 and "the model takes 1 to 2,047" in ran.err

    Path("merged/model.gguf").write_bytes(b"of the earlier export")
    succeeds(shoal, "export", RUN, "--out", "merged", "--merge", "--force")
    assert not Path("merged/model.gguf").exists()
    for folder in ("merged", "model"):  # transformers would apply the adapter to the weights beside it
        succeeds(shoal, "export", RUN, "--out", folder, "--force")
    assert {path.name for path in Path("merged").iterdir()} == {path.name for path in Path("adapter").iterdir()}
    assert Path("model/model.safetensors").exists()


@pytest.mark.system
def test_a_conversation_has_a_history_without_interrupted_answers(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained(shoal, {"data.template": "plain", "run.steps": 2})
    succeeds(shoal, "export", RUN, "--out", "out")
    typed, add = io.StringIO("name a fish\nstop\nname a tree\n/reset\nname a tree\n"), Detokenizer.add
    typed.isatty = lambda: True

    def interrupted(text: Any, token: int) -> str:
        if typed.getvalue()[: typed.tell()].endswith("stop\n"):
            raise KeyboardInterrupt
        return add(text, token)

    monkeypatch.setattr("sys.stdin", typed)
    monkeypatch.setattr(Detokenizer, "add", interrupted)
    first, second, fresh = answers(shoal, RUN, "--system", "the film", "--max-tokens", 12)
    model = load("out")
    assert first["tokens"] == generated(model, "out", "name a fish", system="the film")
    assert second["tokens"] == generated(model, "out", "name a fish", first["text"], "name a tree", system="the film")
    assert fresh["tokens"] == generated(model, "out", "name a tree", system="the film")
    assert second["prompt_tokens"] > fresh["prompt_tokens"]
    (base,) = answers(shoal, RUN, QUESTION, "--base", "--max-tokens", 12)
    assert base["tokens"] == generated(load("model"), "out", QUESTION)


@pytest.mark.system
def test_a_quantised_pipeline_that_does_not_fit_answers_on_its_workers(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = {"model.adapt.name": "lora", "model.adapt.frozen": "nf4", "plan.name": "even", "run.steps": 3}
    trained(shoal, keys, workers=2)
    words = (RUN, QUESTION, "--compare", "--max-tokens", 12)
    here, files = answers(shoal, *words), {path: path.read_bytes() for path in Path(RUN).rglob("*") if path.is_file()}
    start = answering.on_new_workers
    monkeypatch.setattr(answering, "on_new_workers", lambda prepared, _: start(prepared, forks.server()))
    monkeypatch.setattr(answer_weights, "USABLE", 0.0)
    assert "the model takes" in shoal("chat", *words, "--no-stages").err
    there = answers(shoal, *words)
    assert [(a["tokens"], a["step"]) for a in there] == [(a["tokens"], 3) for a in here]
    assert here[0]["tokens"] != here[1]["tokens"] and not Path(RUN, "chat").exists()
    assert all(path.read_bytes() == content for path, content in files.items())


@pytest.mark.system
def test_the_built_in_gpt_continues_a_text_beyond_its_context(shoal: Shoal, tiny_job: Path) -> None:
    from safetensors.torch import load_file

    from plain_generation import sample
    from shoal import job
    from shoal.core import loading

    succeeds(shoal, "simulate", tiny_job, "--workers", 1)
    succeeds(shoal, "export", "runs/tiny-virtual", "--out", "out")
    model = loading.load(job.load(tiny_job)).model
    model.load_state_dict(load_file("out/model.safetensors"))
    (answer,) = answers(shoal, "runs/tiny-virtual", "the quick", "--max-tokens", 20)
    assert [*b"the quick", *answer["tokens"]] == sample(model, b"the quick", tokens=20, context=16, temperature=0)
    assert succeeds(shoal, "chat", "runs/tiny-virtual", "the\x1b[2J", "--max-tokens", 1).startswith("the\x1b[2J")
    for words in (["--base"], ["--system", "a"], ["--stages"], ["--temperature", "inf"], ["--step", "5"]):
        ran = shoal("chat", "runs/tiny-virtual", "the", *words)
        assert ran.status == 2 and words[0] in ran.err and len(ran.err.splitlines()) == 1


@pytest.mark.system
@pytest.mark.parametrize("name", ["t5", pytest.param("bart", marks=pytest.mark.slow)])
def test_an_encoder_decoder_answers_whole_and_in_stages(shoal: Shoal, tmp_path: Path, name: str) -> None:
    job = CASES[name].write(
        tmp_path, plan__name="even", batch__micro=6, run__steps=12, optimizer__lr=0.02, run__sample=4
    )
    succeeds(shoal, "simulate", job, "--workers", 2)
    succeeds(shoal, "export", RUN, "--out", "out")
    inputs = transformers.AutoTokenizer.from_pretrained("out")(QUESTION, return_tensors="pt")
    wanted = transformers.AutoModelForSeq2SeqLM.from_pretrained("out").generate(**inputs, max_new_tokens=20)
    for where in ("--no-stages", "--stages"):
        assert answers(shoal, RUN, QUESTION, "--max-tokens", 20, where)[0]["tokens"] == wanted[0, 1:].tolist()


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "kind", "prompt", "wrong"),
    [
        ("texts for a decoder", "text-classification", "the film was dull", ["a", "--compare"]),
        ("images", "image-classification", "images/across/0.png", ["job.toml"]),
        ("masked", "fill-mask", "the film was [MASK]", ["the film"]),
    ],
)
def test_a_classifier_prints_the_labels_that_both_of_its_exports_give(
    shoal: Shoal, tmp_path: Path, name: str, kind: str, prompt: str, wrong: list[str]
) -> None:
    job = CASES[name].write(tmp_path, layers=1, model__adapt__name="lora", optimizer__lr=0.05, run__steps=2)
    succeeds(shoal, "simulate", job, "--workers", 1)
    succeeds(shoal, "export", RUN, *["--merge"] * (name == "masked"), "--out", "merged")
    succeeds(shoal, "export", RUN, "--no-merge", "--out", "adapter")
    (answer,), merged = answers(shoal, RUN, prompt), transformers.pipeline(kind, "merged")
    config = transformers.AutoConfig.from_pretrained("model" if name == "masked" else "adapter/classifier_config.json")
    base = type(merged.model).from_pretrained("model", config=config, ignore_mismatched_sizes=True)
    adapted = peft.PeftModel.from_pretrained(base, "adapter").merge_and_unload()
    inputs = {"image_processor" if name == "images" else "tokenizer": "adapter"}
    for pipeline in (merged, transformers.pipeline(kind, adapted, **inputs)):
        wanted = pipeline([prompt, prompt], top_k=5, batch_size=2)[0]
        assert [one["label"] for one in answer["labels"]] == [w.get("label", w.get("token_str")) for w in wanted]
        assert [one["score"] for one in answer["labels"]] == pytest.approx([w["score"] for w in wanted], abs=1e-4)
    assert succeeds(shoal, "chat", RUN, prompt).splitlines()[0].endswith(f"%  {answer['labels'][0]['label']}")
    ran = shoal("chat", RUN, *wrong)
    assert ran.status == 2 and len(ran.err.splitlines()) == 1


def test_text_is_streamed_in_whole_characters() -> None:
    text = Detokenizer(Bytes(), b"a ")
    assert [text.add(byte) for byte in "é魚".encode()] == ["", "é", "", "", "魚"]
    assert (text.add(0xC3), text.rest(), text.whole()) == ("", "\ufffd", "é魚\ufffd")
