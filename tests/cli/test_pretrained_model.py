"""The model of ``shoal pretrain`` is evaluated, asked, exported and fine-tuned. transformers and llama.cpp agree."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import transformers
from torch.utils.flop_counter import FlopCounterMode

import llama_cpp
import shoal as api
from cli.test_chat import TEMPLATE, answers, succeeds
from cli.test_joining import Machine, machines, until
from cli.test_text_evaluation import evaluated, values
from task_jobs import write_records
from text_models import plain_scores

pytestmark = pytest.mark.system

__all__ = ["machines"]

Shoal = Callable[..., Any]
RUN = "runs/fish/1"
WINDOW = 64
SMALLEST = ("--size=50k", f"--set=data.sequence={WINDOW}", "--set=batch.size=4", "--threads=1")
PROMPT = "Fish 7 swims"
ENDING = " past the café किताबें 🐟."
UNSEEN = "It's 12345.6 °C,\n\n  naïve 魚 🐠 किताबें\tDON'T"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_corpus(tmp_path)
    Path("unseen.txt").write_text(UNSEEN, encoding="utf-8")


def write_corpus(folder: Path) -> None:
    write_records(folder / "fish.jsonl", [{"text": f"Fish {number} swims{ENDING}"} for number in range(400)])


def loaded(folder: str | Path) -> tuple[Any, Any]:
    return transformers.AutoModelForCausalLM.from_pretrained(folder), transformers.AutoTokenizer.from_pretrained(folder)


def continuation(folder: str | Path, text: str, tokens: int) -> list[int]:
    model, tokenizer = loaded(folder)
    inputs = tokenizer(text, return_tensors="pt")
    return model.generate(**inputs, max_new_tokens=tokens)[0, inputs.input_ids.shape[1] :].tolist()


def flops_of_window(model: Any) -> float:
    """torch counts the matrix products. Causal attention has two further ones, with half of the scores each."""
    ids = torch.zeros(1, WINDOW, dtype=torch.int64)
    with FlopCounterMode(display=False) as counter:
        model(ids, labels=ids).loss.backward()
    config = model.config
    attention = 2 * config.layer_types.count("full_attention") * config.hidden_size * WINDOW**2
    return counter.get_flop_counts()["Global"][torch.ops.aten.mm] + 3 * attention


def test_a_new_model_continues_a_text_everywhere_and_becomes_a_chat_model(shoal: Shoal) -> None:
    llama_cpp.program("llama-completion")
    printed = succeeds(shoal, "pretrain", "fish.jsonl", *SMALLEST, "--steps=40")
    summary = json.loads(Path(RUN, "summary.json").read_text())
    assert summary["next"][:3] == [f"shoal {command} {RUN}" for command in ("chat", "export", "evaluate")]
    assert "bits per byte" in printed
    held_out = evaluated(shoal, RUN)["scores"]
    assert [*held_out] == ["trained"]
    assert held_out["trained"]["bits per byte"]["value"] == pytest.approx(summary["held_out_bits_per_byte"], rel=0.02)

    succeeds(shoal, "export", RUN, "--out=base")
    model, tokenizer = loaded("base")
    assert (model.config.eos_token_id, model.config.max_position_embeddings) == (tokenizer.eos_token_id, WINDOW)
    assert json.loads(Path("base/config.json").read_text())["rope_theta"] == model.config.rope_parameters["rope_theta"]
    assert summary["flops"] == pytest.approx(40 * 4 * flops_of_window(model), rel=0.01)
    for source, name in ((RUN, "trained"), ("base", "model")):
        assert values(evaluated(shoal, source, "unseen.txt"), name) == plain_scores(model, tokenizer, [UNSEEN], WINDOW)

    assert succeeds(shoal, "chat", RUN, PROMPT) == f"{PROMPT}{ENDING}\n"
    assert api.open(RUN, quiet=True).answer(PROMPT) == ENDING
    assert tokenizer.decode(continuation("base", PROMPT, 30)) == ENDING + tokenizer.eos_token
    file = Path(json.loads(succeeds(shoal, "export", RUN, "--gguf", "--json"))["gguf"])
    assert llama_cpp.tokenize(file, UNSEEN) == tokenizer.encode(UNSEEN)
    assert llama_cpp.complete(file, PROMPT, 30).rstrip() == f"{ENDING} {llama_cpp.END}"

    question = "Fish 7?"
    answer = "It swims!"
    write_records(Path("chats.jsonl"), [{"question": f"Fish {number}?", "answer": answer} for number in range(120)])
    succeeds(shoal, "finetune", "base", "chats.jsonl", "--threads=1")
    assert tomllib.loads(Path("chats.toml").read_text())["model"]["adapt"]["name"] == "none"
    assert succeeds(shoal, "chat", "runs/chats", question) == f"{answer}\n"
    written = json.loads(succeeds(shoal, "export", "runs/chats", "--gguf", "--json"))
    turns = [{"role": "user", "content": question}]
    prompt = loaded(written["path"])[1].apply_chat_template(turns, add_generation_prompt=True, tokenize=False)
    assert tokenizer.decode(continuation(written["path"], prompt, 30)) == answer + tokenizer.eos_token
    assert llama_cpp.complete(Path(written["gguf"]), question, 30, chat=True).strip() == f"{answer} {llama_cpp.END}"


def test_a_new_model_is_fine_tuned_with_lora_on_packed_records(shoal: Shoal) -> None:
    succeeds(shoal, "pretrain", "fish.jsonl", *SMALLEST, "--steps=8")
    succeeds(shoal, "export", RUN, "--out=base")
    write_records(Path("notes.jsonl"), [{"text": f"Fish {number}"} for number in range(120)])
    settings = ("--set=model.adapt.name=lora", "--set=data.pack=true", "--set=data.sequence=32")
    succeeds(shoal, "finetune", "base", "notes.jsonl", "--threads=1", "--steps=2", *settings)
    assert tomllib.loads(Path("runs/notes/1/job.toml").read_text())["data"]["pack"] is True
    assert "checked it on" in succeeds(shoal, "export", "runs/notes")


def test_a_given_tokenizer_keeps_its_tokens_and_its_template_is_not_applied(shoal: Shoal) -> None:
    bpe = tokenizers.ByteLevelBPETokenizer()
    bpe.train_from_iterator([PROMPT + ENDING] * 2, vocab_size=280, special_tokens=["</s>"], show_progress=False)
    given = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(bpe.to_str()), eos_token="</s>", chat_template=TEMPLATE
    )
    given.save_pretrained("tokenizer")
    succeeds(shoal, "pretrain", "fish.jsonl", *SMALLEST, "--steps=3", "--tokenizer=tokenizer")
    succeeds(shoal, "export", RUN, "--out=base")
    model, tokenizer = loaded("base")
    assert tokenizer.encode(UNSEEN) == given.encode(UNSEEN)
    assert values(evaluated(shoal, RUN, "unseen.txt"), "trained") == plain_scores(model, given, [UNSEEN], WINDOW)
    (reply,) = answers(shoal, RUN, PROMPT, "--max-tokens=4")
    assert (reply["prompt_tokens"], reply["tokens"]) == (len(given.encode(PROMPT)), continuation("base", PROMPT, 4))


@pytest.mark.slow
def test_a_friend_exports_and_evaluates_the_model_of_the_host(machines: Callable[[str], Machine]) -> None:
    host = machines("host")
    friend = machines("friend")
    write_corpus(host.home)
    hosting = host.start("pretrain", "fish.jsonl", *SMALLEST, "--steps=4", "--host", "--serve", "--json")
    try:
        invitation = until(hosting, "invitation")["invitation"]
        assert "bits per byte" in friend.run("join", invitation, "--keep-for=0")
    finally:
        hosting.kill()
    results = []
    for machine in (host, friend):
        machine.run("export", "runs/fish-open", "--out=base", "--gguf")
        model, tokenizer = loaded(machine.home / "base")
        scores = json.loads(machine.run("evaluate", "runs/fish-open", "--json"))["scores"]
        results.append((scores, plain_scores(model, tokenizer, [UNSEEN], WINDOW), model.config.eos_token_id))
    assert results[0] == results[1]
